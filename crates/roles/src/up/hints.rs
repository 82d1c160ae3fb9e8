//! The commands that `cairn up` suggests. Each works as printed, so it has the keys and tokens that the routers require.

use std::path::Path;

use anyhow::Context;
use cairn_cli::output::shell_word;
use cairn_net::security::read_valid_secret;
use serde_json::json;
use tempfile::NamedTempFile;

use super::plan::Plan;
use super::secret_copy;

/// The suggestions for one cluster. They work as long as this value lives.
pub struct Hints {
    pub text: String,
    _header: Option<NamedTempFile>,
}

impl Hints {
    /// `hit` is the story of a hit from the tier, if there was one.
    pub fn new(plan: &Plan, model: &str, hit: Option<&str>) -> anyhow::Result<Self> {
        let key_file = plan.tenant_key_file(model);
        let key = client_key(plan, key_file)?;
        let header = key.map(|key| write_header(plan, &key)).transpose()?;
        let cairn = program();
        let routers = plan.router_urls();
        let router = &routers[0];
        let token = option("--operator-token-file ", plan.operator_token_file.as_deref());
        let explain = format!("{cairn} explain --router {router}{token}");

        let mut lines = vec![String::new()];
        if let Some(hit) = hit {
            lines.push(format!("{hit} See them as shared tokens:"));
            lines.push(format!("  {explain} --last\n  {router}/cairn/console#decisions\n"));
        }
        lines.push("Try next:".to_owned());
        if !plan.has_tenants || key_file.is_some() {
            let model = json!(model);
            let body = format!(r#"{{"model":{model},"messages":[{{"role":"user","content":"What is a cairn?"}}]}}"#);
            let body = shell_word(&body);
            let header = option("-H @", header.as_ref().map(NamedTempFile::path));
            let key = option("--api-key-file ", key_file);
            lines.push(format!(
                "  curl {router}/v1/chat/completions{header} -H 'content-type: application/json' -d {body}"
            ));
            lines.push(format!("  echo {body} | {explain}{key} --body -"));
            lines.push(format!("  {explain} --last"));
        }
        lines.push(format!("  {cairn} status --index 127.0.0.1:{}{token}", plan.index[0]));
        if plan.has_tenants && key_file.is_none() {
            lines.push(format!(
                "The routers serve only tenants, and no tenant with a readable key may use {model}. Add one, or send a key whose hash is listed.\n\
                 To serve everybody, remove all tenants, and set open = true."
            ));
        }
        if let Some(file) = plan.tokens.made_for_operators() {
            lines.push("Commands and the console need the operators' token, which is new at each start:".to_owned());
            lines.push(format!("  export{}", option("CAIRN_OPERATOR_TOKEN_FILE=", Some(file))));
        }
        if let Some(file) = &plan.applied {
            let words = Vec::from_iter(file.arguments(plan).iter().map(|word| shell_word(word)));
            lines.push(
                "Change a tenant, pool or SLO in the applied file, and put it into effect on all routers:".to_owned(),
            );
            lines.push(format!("  {cairn} {}", words.join(" ")));
        }
        if let Some(load) = &plan.load {
            lines.push("Compare Cairn with round-robin on this load:".to_owned());
            lines.push(format!("  {cairn} {}{token}", load.trial(&routers)));
        }
        let config = option("--config.file=", Some(&plan.monitoring.config));
        lines.push("Scrape this cluster, with Cairn's alert rules:".to_owned());
        lines.push(format!("  prometheus{config} --web.listen-address=127.0.0.1:9090"));
        if plan.simulated && plan.load.is_none() {
            lines.push(format!(
                "With steady traffic, which fills the console's charts:\n  {cairn} up --load"
            ));
        }
        if plan.simulated {
            lines.push("With your own engines:".to_owned());
            lines.push(format!(
                "  {cairn} up --engine http://HOST:8000 --engine http://HOST:8001"
            ));
        }
        lines.push("Press Ctrl-C to stop the cluster.".to_owned());
        Ok(Self {
            text: lines.join("\n"),
            _header: header,
        })
    }
}

/// The key that a client must send: that in a tenant's file, or else that of the first engine that has one.
fn client_key(plan: &Plan, of_tenant: Option<&Path>) -> anyhow::Result<Option<String>> {
    if let Some(file) = of_tenant {
        return read_valid_secret(file).with_context(|| format!("cannot read {}", file.display()));
    }
    if plan.has_tenants {
        return Ok(None);
    }
    Ok(plan.engine_keys.iter().flatten().next().cloned())
}

/// Writes the header with a key for curl, so that the key is neither on the screen nor in the shell's history.
fn write_header(plan: &Plan, key: &str) -> anyhow::Result<NamedTempFile> {
    secret_copy::write(&plan.data, "tenant-header", &format!("authorization: Bearer {key}\n"))
}

/// An option that names a file, after a space; empty without a file.
fn option(prefix: &str, file: Option<&Path>) -> String {
    let word = file.map(|file| shell_word(&file.display().to_string()));
    word.map_or_else(String::new, |word| format!(" {prefix}{word}"))
}

/// This program's path, as short as a shell in the current directory accepts.
fn program() -> String {
    let Ok(path) = std::env::current_exe() else {
        return "cairn".to_owned();
    };
    let below = std::env::current_dir()
        .ok()
        .and_then(|here| Some(path.strip_prefix(here).ok()?.to_owned()));
    shell_word(&match below {
        Some(below) if below.components().count() == 1 => format!("./{}", below.display()),
        Some(below) => below.display().to_string(),
        None => path.display().to_string(),
    })
}
