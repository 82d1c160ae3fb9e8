//! `cairn retire`: has the routers forget a model that has no engines.

use anyhow::bail;
use bytes::Bytes;
use cairn_cli::{block_on, output};
use cairn_router::pages::retire::Retired;
use clap::Args;
use http::Method;

use super::access::AccessArgs;
use crate::author::Author;

/// Arguments of `cairn retire`.
#[derive(Args, Debug)]
pub struct RetireArgs {
    /// Any name of the model.
    model: String,
    /// Base URL of a router; routers with an index inform each other [default: that of --config, or of `cairn up`].
    #[arg(long, value_name = "URL", env = "CAIRN_ROUTER", value_delimiter = ',')]
    router: Vec<String>,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    author: Author,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: &RetireArgs) -> anyhow::Result<()> {
    let retired = block_on(retire(args))?;
    if args.json {
        output::line(serde_json::to_string(&retired)?);
    } else {
        let names = retired.names.join(", ");
        output::line(format!("retired {names}; requests now get status 404"));
    }
    Ok(())
}

/// The first response of a router that has known the model. A router that has started lately may not.
async fn retire(args: &RetireArgs) -> anyhow::Result<Retired> {
    let query = url::form_urlencoded::Serializer::new(String::new())
        .append_pair("model", &args.model)
        .append_pair("author", &args.author.name())
        .finish();
    let mut retired = None;
    let mut unknown = Vec::new();
    for router in args.access.live_routers(&args.router).await?.up {
        let url = format!("{router}/cairn/retire?{query}");
        match args.access.request(Method::POST, &url, Bytes::new()).await {
            Ok(response) => retired = retired.or(Some(response)),
            Err(error) if error.to_string().contains("returned 404") => unknown.push(format!("{error:#}")),
            Err(error) => return Err(error),
        }
    }
    match retired {
        Some(response) => Ok(response),
        None => bail!("{}", unknown.join("; ")),
    }
}
