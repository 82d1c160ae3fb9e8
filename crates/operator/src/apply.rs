//! `cairn apply`: stores the tenants, pools and queue of all routers in the index.
//!
//! - `version` makes a version from a file, or from an earlier version.
//! - `revocations` keeps revoked keys out of it.
//! - `difference` says what it changes.
//! - `rollout` waits until the routers serve with it.

mod difference;
mod revocations;
mod rollout;
mod version;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use cairn_cli::block_on;
use cairn_cli::output::{self, counted};
use cairn_fleet::engine_model::Micros;
use cairn_index::{CONFIGURATION_BYTES_MAX, Change, FeatureLevel};
use cairn_proto::v1::configure_client::ConfigureClient;
use cairn_proto::v1::{self, ApplyRequest, StatusRequest};
use clap::Args;
use serde_json::json;

use crate::author::Author;
use crate::history::made_by;
use crate::inspect::IndexAccess;
use rollout::Rollout;
pub(crate) use version::Stored;
use version::{Content, File};

/// Maximum number of changes that are printed as text.
const CHANGES_SHOWN: usize = 100;

/// A longer note is cut, so that the history's entry has room for the changes.
const NOTE_CHARS_MAX: usize = 100;

/// Arguments of `cairn apply`.
#[derive(Args, Debug)]
pub struct ApplyArgs {
    /// TOML file with the sections `[[tenant]]`, `[[pool]]` and `[queue]`. It replaces the whole configuration.
    #[arg(required_unless_present = "rollback", conflicts_with = "rollback")]
    file: Option<PathBuf>,
    /// Apply the settings of an earlier version again. The present keys stay.
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    rollback: Option<u64>,
    /// Admit this tenant's keys although they were revoked; repeat for more.
    #[arg(long, value_name = "TENANT", conflicts_with = "rollback")]
    readmit: Vec<String>,
    /// With --rollback after a restore: admit the backup's keys, although some may have been revoked since.
    #[arg(long, requires = "rollback", conflicts_with = "file")]
    accept_backup_keys: bool,
    /// URL of a silent router that is gone for good, and so can't admit a revoked key; repeat for more.
    #[arg(long, value_name = "URL")]
    forget_router: Vec<String>,
    /// A note for `cairn history`, such as a commit.
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Validate and show the difference, but change nothing. Without any cluster, only validate the file's text.
    #[arg(long)]
    dry_run: bool,
    /// Fail unless this is the present version. Required if another author has made that version.
    #[arg(long, value_name = "VERSION")]
    replaces: Option<u64>,
    /// Longest wait for the routers.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = cairn_cli::time)]
    timeout: Micros,
    /// File with the cluster token, without which nothing is stored.
    #[arg(long, value_name = "FILE", env = "CAIRN_APPLY_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Base URL of a router that must follow, in addition to those that the index knows; repeat for more.
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    #[command(flatten)]
    author: Author,
    #[command(flatten)]
    access: IndexAccess,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: &ApplyArgs) -> anyhow::Result<()> {
    let file = args.file.as_deref().map(File::read).transpose()?;
    block_on(async {
        if let Some(path) = args.file.as_deref().filter(|_| args.dry_run)
            && !args.access.finds_cluster().await
        {
            print_valid(args, path);
            return Ok(());
        }
        apply(args, file).await
    })
}

fn print_valid(args: &ApplyArgs, path: &Path) {
    if args.json {
        output::line(json!({"valid": true, "compared": false}).to_string());
    } else {
        output::line(format!("{} is valid", path.display()));
    }
    output::note(
        "No cluster was found, so no key or template was read, and nothing was compared. Name one with --index.",
    );
}

async fn apply(args: &ApplyArgs, file: Option<File>) -> anyhow::Result<()> {
    // Those who only look need no cluster token, though their environment may name its file.
    let token = args.token_file.as_ref().filter(|file| !args.dry_run || file.exists());
    let index = args.access.with_cluster_token(token).through_elections();
    let stored = Stored::fetch(&index, 0).await?;
    let rollout = Rollout::new(&index, &args.access.access, &args.router)?;
    let lost = rollout.lost_keys(&stored).await?;
    let is_restored = lost.is_some() && stored.version.is_some();
    let next = revocations::next_version(args, &index, file, &stored, lost).await?;
    note_unknown_pools(&index, &next).await;

    let (present, before) = (stored.version, stored.content);
    let changes = difference::between(&before, &next);
    if !args.json {
        print_changes(present.as_ref(), &changes);
    }

    let number = present.as_ref().map_or(0, |present| present.number);
    let unchanged = present.clone().filter(|_| next == before && !is_restored);
    let conflict = conflict(args, present.as_ref(), unchanged.is_some());
    if args.dry_run {
        if args.json {
            let result =
                json!({"valid": true, "compared": true, "version": number, "changes": changes, "conflict": conflict});
            output::line(result.to_string());
        }
        output::note(conflict.unwrap_or_else(|| "Nothing was changed.".to_owned()));
        return Ok(());
    }
    if let Some(conflict) = conflict {
        bail!("nothing was changed. {conflict}");
    }

    rollout.forget(&args.forget_router, &args.author).await?;
    let is_new = unchanged.is_none();
    let version = match unchanged {
        Some(present) => present,
        None => store(args, &index, number, &next, &changes).await?,
    };
    let timeout = Duration::from_micros(args.timeout.0);
    let routers = (rollout.wait(&version, next.keys.revocations(), is_new, timeout)).await?;
    let failures = Vec::from_iter(
        routers
            .iter()
            .filter_map(|router| Some((&router.place, router.problem.as_ref()?))),
    );
    if args.json {
        let result = json!({"version": version.number, "is_new": is_new, "changes": changes, "routers": routers});
        output::line(result.to_string());
    } else if routers.is_empty() {
        output::line(format!("version {} is stored; no router runs yet", version.number));
    } else {
        let (serving, all) = (routers.len() - failures.len(), counted(routers.len() as u64, "router"));
        output::line(format!("version {} is in force at {serving} of {all}", version.number));
    }
    if args.router.is_empty() {
        output::note("These are the routers that the index knows. To check for others, name all with --router.");
    }
    for (place, problem) in &failures {
        output::note(format!("router {place}: {problem}"));
    }
    ensure!(
        failures.is_empty(),
        "version {} is stored, but not every router is known to serve with it. A revoked key may still work there. Correct that, and \
         run this command again",
        version.number
    );
    Ok(())
}

/// Names the pools that no engine has, since such a name may be misspelt. A section may also precede its engines.
async fn note_unknown_pools(index: &IndexAccess, next: &Content) {
    let sections = next.settings.sections["pool"].as_array().into_iter().flatten();
    let named = BTreeSet::from_iter(sections.filter_map(|pool| pool["name"].as_str()));
    if named.is_empty() {
        return;
    }
    let status = index.call(|mut admin| async move { admin.status(StatusRequest {}).await });
    let Ok(status) = status.await else { return };

    let of_routers = status
        .pools
        .iter()
        .filter(|pool| pool.engines > 0)
        .map(|pool| pool.pool.as_str());
    let known = BTreeSet::from_iter(
        status
            .workers
            .iter()
            .map(|worker| worker.pool.as_str())
            .chain(of_routers),
    );
    let others = Change::plain(&Vec::from_iter(known.iter().copied()).join(", "));
    for name in named.difference(&known).filter(|_| !known.is_empty()) {
        output::note(format!(
            "warning: no engine has a pool with the name {name}; the pools are {others}"
        ));
    }
}

/// Why this author must not replace the present version.
fn conflict(args: &ApplyArgs, present: Option<&v1::Version>, is_unchanged: bool) -> Option<String> {
    let Some(present) = present else {
        return args
            .replaces
            .filter(|named| *named != 0)
            .map(|named| format!("There is no version {named}, nor any other."));
    };
    let is_seen = args
        .replaces
        .map_or(present.author == args.author.name(), |named| named == present.number);
    (!is_seen && !is_unchanged).then(|| {
        format!(
            "The present version is {}. Check that the changes above undo nothing of it (`cairn history --show`), and add --replaces {}",
            made_by(present),
            present.number
        )
    })
}

async fn store(
    args: &ApplyArgs,
    index: &IndexAccess,
    replaces: u64,
    next: &Content,
    changes: &[String],
) -> anyhow::Result<v1::Version> {
    let rollback = args.rollback.map(|number| format!("rollback to version {number}"));
    let note = args
        .note
        .as_deref()
        .map(|note| note.chars().take(NOTE_CHARS_MAX).collect::<String>());
    let request = ApplyRequest {
        replaces,
        feature_level: FeatureLevel::LATEST.0,
        settings: next.settings.encode().into(),
        keys: next.keys.encode().into(),
        detail: difference::summary(
            note.into_iter()
                .chain(rollback)
                .reduce(|one, other| format!("{one}; {other}")),
            changes,
        ),
    };
    let bytes = request.settings.len() + request.keys.len();
    ensure!(
        bytes <= CONFIGURATION_BYTES_MAX,
        "the configuration has {bytes} bytes, but at most {CONFIGURATION_BYTES_MAX} are allowed; use fewer tenants or smaller templates"
    );
    let call = index.call_on(|channel| {
        let request = args.author.request(request.clone());
        async move { ConfigureClient::new(channel).apply(request).await.map_err(explained) }
    });
    Ok(call.await?.version.unwrap_or_default())
}

/// An index node's error, in the words of this command.
fn explained(status: tonic::Status) -> tonic::Status {
    match status.code() {
        tonic::Code::PermissionDenied => tonic::Status::permission_denied(
            "only the cluster token may change the configuration; name its file with --token-file",
        ),
        _ => status,
    }
}

fn print_changes(present: Option<&v1::Version>, changes: &[String]) {
    match (present, changes) {
        (None, _) => output::line("the cluster has no configuration yet"),
        (Some(present), []) => output::line(format!("no difference from version {}", made_by(present))),
        (Some(present), _) => output::line(format!("differences from version {}:", made_by(present))),
    }
    for change in changes.iter().take(CHANGES_SHOWN) {
        output::line(format!("  {change}"));
    }
    if let Some(more @ 1..) = changes.len().checked_sub(CHANGES_SHOWN) {
        output::line(format!("  and {more} more, which --json lists"));
    }
}
