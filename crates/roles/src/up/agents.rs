//! The agents' settings for engines: from the options, and from `[[engine]]` in the routers' settings.

use anyhow::ensure;
use cairn_cli::http::without_path;
use cairn_cli::output;
use toml::{Table, Value};

use super::UpArgs;
use super::router_settings::RouterSettings;

/// The keys that routers take from the index for a registered engine. So the agent has to get these keys.
const REGISTERED_KEYS: [&str; 6] = ["role", "lockstep", "stages", "bootstrap", "pool", "ranks"];

/// The `[[engine]]` table of each URL. Tables in the `routers`' settings override the options.
pub fn engines(args: &UpArgs, urls: &[String], routers: &RouterSettings) -> anyhow::Result<Vec<Table>> {
    let mut engines = Vec::new();
    for (at, url) in urls.iter().enumerate() {
        let mut engine = Table::from_iter([("url".to_owned(), Value::from(url.as_str()))]);
        if let Some(role) = of_engine("--role", &args.role, at, urls.len())? {
            engine.insert("role".into(), role.as_str().into());
        }
        if let Some(setting) = of_engine("--lockstep", &args.lockstep, at, urls.len())? {
            engine.insert("lockstep".into(), Value::try_from(setting)?);
        }
        engines.push(engine);
    }
    for (config, given) in routers.engines() {
        let url = &config.url;
        let Some(at) = urls.iter().position(|own| own == without_path(url)) else {
            output::note(format!(
                "warning: --router-config lists {url}, which is no --engine. Routers use it as a further engine, whose cache they don't know. \
                 To give an --engine a role, write its URL there, or use --role"
            ));
            continue;
        };
        for key in REGISTERED_KEYS {
            engines[at].extend(given.get(key).map(|value| (key.to_owned(), value.clone())));
        }
        // Only routers have this way to say that there is none.
        engines[at].retain(|key, value| key != "bootstrap" || value.as_str() != Some(""));
    }
    let is_prefill = |engine: &Table| role(engine) == Some("prefill");
    ensure!(
        !engines.iter().all(is_prefill) || !routers.config.engine.is_empty(),
        "all engines have the role prefill, so none would answer; give --role once for each engine, in their order"
    );
    Ok(engines)
}

/// The role that the user has given an engine.
pub fn role(engine: &Table) -> Option<&str> {
    engine.get("role")?.as_str().filter(|role| *role != "auto")
}

/// The value of an option that is given once for all `engines`, or once for each.
fn of_engine<'a, T>(option: &str, values: &'a [T], at: usize, engines: usize) -> anyhow::Result<Option<&'a T>> {
    let given = values.len();
    ensure!(
        given < 2 || given == engines,
        "{option} is given {given} times; give it once, or once for each --engine"
    );
    Ok(values.get(at).or(values.first()))
}
