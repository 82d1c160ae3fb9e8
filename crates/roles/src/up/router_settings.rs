//! The file of `cairn up --router-config`.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{bail, ensure};
use cairn_cli::config_file;
use cairn_cli::http::without_path;
use cairn_cli::settings::commented;
use cairn_net::security::Security;
use cairn_router::{Config, EngineConfig, Follow};
use toml::{Table, Value};

/// The name of the cluster.
pub const CLUSTER: &str = "cairn-up";

/// The settings that all routers get from a file.
#[derive(Default)]
pub struct RouterSettings {
    /// The file as a router understands it.
    pub config: Config,
    /// The keys that the file sets. Only these override the options.
    written: Table,
}

impl RouterSettings {
    pub fn read(file: &Path) -> anyhow::Result<Self> {
        let text = config_file::text(file)?;
        let config: Config = config_file::parse(&text, &commented::<Config>())?;
        let mut written: Table = text.parse()?;
        let own = ["listen", "name", "index", "data_dir"].map(|key| (key, written.contains_key(key)));
        let cluster = ("cluster", !["", CLUSTER].contains(&config.cluster.as_str()));
        if let Some((key, _)) = own.into_iter().chain([cluster]).find(|(_, is_set)| *is_set) {
            bail!("`cairn up` sets `{key}` itself; remove it from {}", file.display());
        }
        ensure!(
            config.security.tls_cert_file.is_none(),
            "the routers of `cairn up` listen on loopback without TLS; remove tls_cert_file from {}, or run `cairn router`",
            file.display()
        );
        // Routers get a copy of the settings, but follow the user's file. A path in /dev is this process's own.
        if file.is_file()
            && !file.starts_with("/dev")
            && let Some(path) = std::path::absolute(file)?.to_str()
        {
            written.insert("source_file".into(), path.into());
        }
        Ok(Self { config, written })
    }

    /// The keys that the file sets, but that don't have their usual effect in this cluster.
    pub fn warnings(&self, has_tokens: bool) -> Vec<String> {
        // The pattern names every field, so that a new one can't be forgotten.
        let Security {
            cluster_token_file,
            agent_token_file,
            router_token_file,
            // Routers follow these, or name them in an error at their start.
            operator_token_file: _,
            metrics_token_file: _,
            tls_cert_file: _,
            tls_key_file: _,
            tls_require_client_cert: _,
            tls_client_ca_file: _,
            // Agents get this too.
            tls_ca_file: _,
        } = &self.config.security;
        let between_roles = [
            ("cluster_token_file", cluster_token_file),
            ("agent_token_file", agent_token_file),
            ("router_token_file", router_token_file),
        ];
        let given = between_roles
            .into_iter()
            .filter(|(_, file)| file.is_some() && !has_tokens);
        let mut warnings = Vec::from_iter(given.map(|(key, _)| {
            format!(
                "only the routers get security.{key}. While clients need no credential, the index nodes of `cairn up` accept \
                 everybody on this host"
            )
        }));
        let followed = self.written.get("source_file").and_then(Value::as_str);
        if !["", followed.unwrap_or_default()].contains(&self.config.source_file.as_str()) {
            warnings.push("source_file is ignored, because the routers follow this file itself. Remove the key".into());
        }
        warnings
    }

    /// Lets the routers follow the cluster or their file. They have one source at a time.
    pub fn follow(&mut self, source: Follow) -> anyhow::Result<()> {
        ensure!(
            !self.written.contains_key("follow") || self.config.follow == source,
            "`cairn up` sets `follow` itself; remove it. With --apply FILE, the routers follow the cluster"
        );
        self.config.follow = source;
        self.written.insert("follow".into(), Value::try_from(source)?);
        Ok(())
    }

    /// Rejects an address that several routers would have to share.
    pub fn check_addresses(&self, routers: u32) -> anyhow::Result<()> {
        let config = &self.config;
        for (key, address) in [
            ("metrics_listen", &config.metrics_listen),
            ("picker.listen", &config.picker.listen),
            ("picker.health_listen", &config.picker.health_listen),
        ] {
            let has_port = address.parse::<SocketAddr>().is_ok_and(|address| address.port() != 0);
            ensure!(
                routers == 1 || !has_port,
                "{routers} routers can't all listen on the port of `{key}`; add --routers 1, or remove the key"
            );
        }
        Ok(())
    }

    /// Gives each `[[engine]]` its URL among `urls`, if it has a path such as `/v1`. Routers would take it for another engine.
    pub fn use_urls(&mut self, urls: &[String]) {
        let engines = self.written.get_mut("engine").and_then(Value::as_array_mut);
        for url in engines.into_iter().flatten().filter_map(|engine| engine.get_mut("url")) {
            if let Some(own) = urls
                .iter()
                .find(|own| url.as_str().map(without_path) == Some(own.as_str()))
            {
                *url = own.as_str().into();
            }
        }
    }

    /// Each `[[engine]]`, with the keys that it sets.
    pub fn engines(&self) -> impl Iterator<Item = (&EngineConfig, &Value)> {
        let written = self.written.get("engine").and_then(Value::as_array);
        self.config.engine.iter().zip(written.into_iter().flatten())
    }

    /// The file with the key that routers send to the engine at `url`.
    pub fn engine_key_file(&self, url: &str) -> Option<&Path> {
        let engines = self.config.engine.iter();
        let own = engines.filter(|engine| without_path(&engine.url) == url);
        let mut files = own
            .map(|engine| &engine.api_key_file)
            .chain([&self.config.engine_api_key_file]);
        files.find(|file| !file.is_empty()).map(Path::new)
    }

    /// The file's settings, with the options that decide who may use the routers. The file overrides the options.
    pub fn with_options(&self, pass_through: Option<&str>, engine_key_file: Option<&Path>, data_dir: &Path) -> Config {
        let mut config = self.config.clone();
        if let Some(url) = pass_through.filter(|_| !self.written.contains_key("pass_through_url")) {
            config.pass_through_url = url.to_owned();
        }
        if let Some(file) = engine_key_file.filter(|_| !self.written.contains_key("engine_api_key_file")) {
            config.engine_api_key_file = file.display().to_string();
        }
        if let Some(file) = self.written.get("source_file").and_then(Value::as_str) {
            config.source_file = file.to_owned();
        }
        config.data_dir = data_dir.display().to_string();
        config
    }

    /// Sets the SLOs that the file doesn't set. Returns the TTFT and TPOT SLOs in ms.
    pub fn default_slos(&mut self, ttft_ms: u32, tpot_ms: u32) -> [u64; 2] {
        let queue = &mut self.config.queue;
        let written = self.written.entry("queue").or_insert_with(|| Table::new().into());
        for (key, slo, default) in [
            ("target_ttft_ms", &mut queue.target_ttft_ms, ttft_ms),
            ("target_tpot_ms", &mut queue.target_tpot_ms, tpot_ms),
        ] {
            if let Some(written) = written.as_table_mut().filter(|written| !written.contains_key(key)) {
                written.insert(key.into(), default.into());
                *slo = default.into();
            }
        }
        [queue.target_ttft_ms, queue.target_tpot_ms]
    }

    /// A router's file: the `generated` settings, overridden key by key, also within a section.
    pub fn added_to(&self, generated: &str) -> anyhow::Result<String> {
        let mut all: Table = generated.parse()?;
        for (key, value) in self.written.clone() {
            match (all.get_mut(&key), value) {
                (Some(Value::Table(section)), Value::Table(written)) => section.extend(written),
                (_, value) => drop(all.insert(key, value)),
            }
        }
        Ok(all.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> anyhow::Result<RouterSettings> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), text)?;
        RouterSettings::read(file.path())
    }

    #[test]
    fn file_overrides_only_the_keys_that_it_sets() -> anyhow::Result<()> {
        let mut settings = read("telemetry.log = 'warn'\nqueue.target_ttft_ms = 0")?;
        assert_eq!(settings.default_slos(1, 2), [0, 2]);
        let text = settings.added_to("policy = 'random'\n[telemetry]\nlog = 'info'\notlp_endpoint = 'a'")?;
        let config: Config = toml::from_str(&text)?;
        assert_eq!(
            (&*config.telemetry.log, &*config.telemetry.otlp_endpoint),
            ("warn", "a")
        );
        assert_eq!((&*config.policy, config.queue.target_tpot_ms), ("random", 2));
        Ok(())
    }

    #[test]
    fn engine_has_its_own_key_or_that_of_all() -> anyhow::Result<()> {
        let settings = read("engine_api_key_file = 'all'\n[[engine]]\nurl = 'http://a:1/'\napi_key_file = 'own'")?;
        assert_eq!(settings.engine_key_file("http://a:1"), Some(Path::new("own")));
        assert_eq!(settings.engine_key_file("http://b:1"), Some(Path::new("all")));
        Ok(())
    }

    #[test]
    fn settings_that_can_never_work_are_rejected_at_once() {
        for text in ["cluster = 'other'", "security.tls_cert_file = 'c'", "name = 'n'"] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
