//! `cairn members`: lists and changes the nodes that replicate the index.

use anyhow::bail;
use cairn_cli::{block_on, output};
use cairn_proto::v1::{
    AddMemberRequest, MembersReply, MembersRequest, RemoveMemberRequest, ReplaceMemberRequest, UpdateMemberRequest,
};
use clap::{Args, Subcommand};
use serde_json::json;

use super::{IndexAccess, status};
use crate::author::Author;

/// Arguments of `cairn members`.
#[derive(Args, Debug)]
pub struct MembersArgs {
    #[command(subcommand)]
    change: Option<Change>,
    #[command(flatten)]
    access: IndexAccess,
    /// File with the cluster token. After the first `cairn apply`, `add`, `replace` and `update` need it.
    #[arg(long, global = true, value_name = "FILE", env = "CAIRN_APPLY_TOKEN_FILE")]
    token_file: Option<std::path::PathBuf>,
    #[command(flatten)]
    author: Author,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand, Clone, Debug)]
enum Change {
    /// Add a node as a voter. Start it with `join = true` in its configuration first. A node that is listed in
    /// `initial_members` joins by itself.
    Add {
        /// Id of the node.
        id: u64,
        /// Address that the node advertises, as HOST:PORT.
        address: String,
    },
    /// Change the address at which the others reach a node. Nodes do this by themselves when they start at a new address.
    Update {
        /// Id of the node.
        id: u64,
        /// New address, as HOST:PORT.
        address: String,
    },
    /// Remove a node. A majority of the remaining nodes must be up.
    Remove {
        /// Id of the node.
        id: u64,
    },
    /// Replace a node with a new one in a single step.
    Replace {
        /// Id of the node to remove.
        old_id: u64,
        /// Id of the new node; it must never have been used before.
        new_id: u64,
        /// Address that the new node advertises, as HOST:PORT.
        new_address: String,
    },
    /// Recover after the permanent loss of a majority: make one stopped node, with its data, the only member.
    ForceNewCluster {
        /// Configuration file of the stopped node.
        #[arg(long, value_name = "FILE")]
        config: std::path::PathBuf,
    },
}

/// Runs the command.
pub fn run(args: MembersArgs) -> anyhow::Result<()> {
    if let Some(Change::ForceNewCluster { config }) = &args.change {
        return force_new_cluster(config, args.json);
    }
    if let Some(Change::Add { id, address }) = &args.change {
        check_id_is_free(&args.access, *id, address)?;
    }
    let author = &args.author;
    let names_address = matches!(
        args.change,
        Some(Change::Add { .. } | Change::Update { .. } | Change::Replace { .. })
    );
    let index = (args.access).with_cluster_token(args.token_file.as_ref().filter(|_| names_address));
    let reply: MembersReply = block_on(index.call(|mut admin| {
        let change = args.change.clone();
        async move {
            match change {
                None | Some(Change::ForceNewCluster { .. }) => admin.members(MembersRequest {}).await,
                Some(Change::Add { id, address }) => {
                    admin.add_member(author.request(AddMemberRequest { id, address })).await
                }
                Some(Change::Update { id, address }) => {
                    admin
                        .update_member(author.request(UpdateMemberRequest { id, address }))
                        .await
                }
                Some(Change::Remove { id }) => admin.remove_member(author.request(RemoveMemberRequest { id })).await,
                Some(Change::Replace {
                    old_id,
                    new_id,
                    new_address,
                }) => {
                    let request = ReplaceMemberRequest {
                        old_id,
                        new_id,
                        new_address,
                    };
                    admin.replace_member(author.request(request)).await
                }
            }
        }
    }))?;
    if args.json {
        output::line(serde_json::to_string(&status::members_json(&reply.members))?);
    } else {
        status::print_members(&reply.members);
    }
    Ok(())
}

/// Fails if `id` belongs to a member at another address: an id is never reused. Adding the same member again is allowed.
fn check_id_is_free(access: &IndexAccess, id: u64, address: &str) -> anyhow::Result<()> {
    let without_scheme = |address: &str| {
        let (_, rest) = address.split_once("://").unwrap_or(("", address));
        rest.trim_end_matches('/').to_owned()
    };
    let current: MembersReply =
        block_on(access.call(|mut admin| async move { admin.members(MembersRequest {}).await }))?;
    if let Some(member) = current
        .members
        .iter()
        .find(|member| member.id == id && without_scheme(&member.address) != without_scheme(address))
    {
        bail!(
            "node {id} is already a member, at {}; give the new node another id, or use `cairn members update` if the node moved",
            member.address
        );
    }
    Ok(())
}

fn force_new_cluster(path: &std::path::Path, as_json: bool) -> anyhow::Result<()> {
    let config = cairn_roles::read_index_config(path)?;
    let node = config.node_id;
    block_on(async { Ok(cairn_index_node::recover(config).await?) })?;
    if as_json {
        output::line(json!({"recovered": true, "node": node}).to_string());
        return Ok(());
    }
    output::line(format!(
        "node {node} is now the only member. Start it, then the others with empty data directories: they join by themselves"
    ));
    Ok(())
}
