//! Reads hand-written configuration files, and explains errors.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow};
use cairn_telemetry::config_text::{decode, explain};
use serde::de::DeserializeOwned;

/// The text of a configuration file; `-` is standard input. Windows PowerShell writes UTF-16.
pub fn text(path: &Path) -> anyhow::Result<String> {
    let failed = || format!("cannot read the configuration {}", path.display());
    let bytes = if path.as_os_str() == "-" {
        let mut bytes = Vec::new();
        std::io::stdin().lock().read_to_end(&mut bytes).with_context(failed)?;
        bytes
    } else {
        std::fs::read(path).with_context(failed)?
    };
    decode(&bytes).map_err(anyhow::Error::msg).with_context(failed)
}

/// Parses a configuration. `default` is the commented default configuration of the role, which has all keys.
pub fn parse<T: DeserializeOwned>(text: &str, default: &str) -> anyhow::Result<T> {
    toml::from_str(text).map_err(|error| {
        let message = error.message();
        match explain(&error, text, default) {
            Some(better) => anyhow!("{}", error.to_string().replace(message, &better)),
            None => error.into(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code)]
    struct Example {
        listen: Option<String>,
        index: Option<Vec<String>>,
        size: Option<usize>,
        #[serde(default)]
        engine: Vec<toml::Table>,
        security: Option<Security>,
        metrics: Option<std::net::SocketAddr>,
    }

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code)]
    struct Security {
        token_file: Option<String>,
    }

    const DEFAULT: &str = "listen = \"127.0.0.1:1\"\nsize = 1\nindex = []\n\n# [[engine]]\n# url = \"http://x\"\n\n[security]\n# Files.\n# token_file = \"/t\"\n";

    fn problem(text: &str) -> String {
        format!("{:#}", parse::<Example>(text, DEFAULT).unwrap_err())
    }

    #[test]
    fn error_names_line_and_remedy() {
        for (text, line, remedy) in [
            ("size = 1\nlistn = \"x\"\n", "line 2", "did you mean `listen`?"),
            (
                "size = 1\n[security]\nlisten = \"x\"\n",
                "line 3",
                "above the first [section]",
            ),
            ("token_file = \"x\"\n", "line 1", "under [security]"),
            ("[engine]\nurl = \"x\"\n", "line 1", "write [[engine]]"),
            (
                "[engine]\nurl = \"x\"\n[engine]\nurl = \"y\"\n",
                "line 3",
                "write [[engine]]",
            ),
            ("[security]\n[security]\n", "line 2", "[security] is there twice"),
            ("size = 1\nsize = 2\n", "line 2", "there twice"),
            ("metrics = \"localhost:1\"\n", "line 1", "IP address and a port"),
            ("index = \"a:1\"\n", "line 1", "write [\"a:1\"]"),
            ("size = \"64MB\"\n", "line 1", "expected a whole number"),
            ("listen = 127.0.0.1:80\n", "line 1", "text needs quotes"),
            ("zzz = 1\n", "line 1", "no key `zzz` here"),
            ("listen = “x”\n", "line 1", "U+201C"),
            ("size\u{a0}= 1\n", "line 1", "U+00A0"),
        ] {
            let problem = problem(text);
            assert!(
                problem.contains(line) && problem.contains(remedy),
                "{text:?}: {problem}"
            );
        }
    }
}
