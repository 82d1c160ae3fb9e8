//! The agents' settings for engines: from the options, and from `[[engine]]` in the routers' settings.

use anyhow::ensure;
use cairn_cli::http::without_path;
use cairn_cli::output;
use cairn_router::EngineConfig;
use toml::{Table, Value};

use super::UpArgs;
use super::router_settings::RouterSettings;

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
        if let Some(file) = routers
            .config
            .security
            .tls_ca_file
            .as_ref()
            .filter(|_| url.starts_with("https:"))
        {
            engine.insert("ca_file".into(), Value::try_from(file)?);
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
        let is_written = |(key, _): &(String, Value)| given.get(key).is_some();
        engines[at].extend(for_agent(config)?.into_iter().filter(is_written));
    }
    let is_prefill = |engine: &Table| role(engine) == Some("prefill");
    ensure!(
        !engines.iter().all(is_prefill) || !routers.config.engine.is_empty(),
        "all engines have the role prefill, so none would answer; give --role once for each engine, in their order"
    );
    Ok(engines)
}

/// An `[[engine]]` of the routers as the agent's keys, which have the same names. Routers take a registered engine from the index, so
/// they lose each key that the agent doesn't get. The pattern names every field, so that a new one can't be forgotten.
fn for_agent(engine: &EngineConfig) -> anyhow::Result<Table> {
    let EngineConfig {
        url: _,
        role,
        ranks,
        lockstep,
        stages,
        bootstrap,
        revision,
        transfer_domain,
        pool,
        allow_link_local,
        // The plan chooses among this file, that of all engines, and the option.
        api_key_file: _,
    } = engine;
    let keys = [
        ("role", Some(role.as_str().into())),
        ("ranks", Some((*ranks).into())),
        ("lockstep", Some(Value::try_from(lockstep)?)),
        ("stages", stages.map(Value::from)),
        // Only routers write an empty text for none.
        ("bootstrap", (!bootstrap.is_empty()).then(|| bootstrap.as_str().into())),
        ("revision", (!revision.is_empty()).then(|| revision.as_str().into())),
        ("transfer_domain", Some(transfer_domain.as_str().into())),
        ("pool", Some(pool.as_str().into())),
        ("allow_link_local", Some((*allow_link_local).into())),
    ];
    Ok(keys
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect())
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
