//! Wrong settings with which the agent runs.

use std::path::Path;

use cairn_net::security::{Secret, read_text_file};
use cairn_telemetry::ConfigWarning;

use super::{Config, EngineConfig};

impl Config {
    /// Warns of wrong settings with which the agent runs, and corrects the settings where possible.
    pub fn tolerate(&mut self) {
        warn_of_empty_key("engine_api_key_file", self.engine_api_key_file.as_deref());
        if let Some(kubernetes) = &self.kubernetes {
            warn_of_empty_files("kubernetes.engine", &kubernetes.engine);
        }
        let listed = std::mem::take(&mut self.engines);
        for (i, mut engine) in listed.iter().cloned().enumerate() {
            warn_of_empty_files(&format!("engine[{i}]"), &engine);
            if let Some(base) = engine.url_before_v1().map(str::to_owned) {
                let problem = "ends with /v1, which is a part of the engine's API and is ignored";
                ConfigWarning::new(format!("engine[{i}].url"), problem, "remove /v1").report();
                if listed.iter().any(|other| other.url.trim_end_matches('/') == base) {
                    continue;
                }
                engine.url = base;
            }
            self.engines.push(engine);
        }
    }
}

impl EngineConfig {
    fn url_before_v1(&self) -> Option<&str> {
        let base = self.url.trim_end_matches('/').strip_suffix("/v1")?;
        // In `http://v1`, `v1` is the host.
        (!base.ends_with(":/")).then_some(base)
    }
}

fn warn_of_empty_files(section: &str, engine: &EngineConfig) {
    warn_of_empty_key(&format!("{section}.api_key_file"), engine.api_key_file.as_deref());
    if text(engine.ca_file.as_deref()).is_some_and(|pem| !pem.contains("-----BEGIN CERTIFICATE-----")) {
        let problem = "has no certificate at start, so no https engine is trusted until it has one";
        let remedy = "write the CA certificate into it as PEM, or remove the setting";
        ConfigWarning::new(format!("{section}.ca_file"), problem, remedy).report();
    }
}

fn warn_of_empty_key(setting: &str, file: Option<&Path>) {
    if text(file).is_some_and(|key| Secret::first_to_send(key.as_bytes()) == Ok(None)) {
        let problem = "is empty at start, so no key is sent until it has one";
        ConfigWarning::new(
            setting,
            problem,
            "write the engine's --api-key into it, or remove the setting",
        )
        .report();
    }
}

/// `None` for a pipe, which can be read only once, and for an unreadable file, which is an error at the point of use.
fn text(file: Option<&Path>) -> Option<String> {
    let content = read_text_file(file.filter(|file| file.is_file())?).ok()?;
    Some(String::from_utf8_lossy(&content).into_owned())
}
