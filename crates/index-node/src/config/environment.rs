//! Settings that differ between nodes with one configuration file: from the environment or the host name.

use std::fmt;

use cairn_blocks::ClusterSeed;
use cairn_telemetry::ConfigWarning;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Config, ConfigError, check_address, invalid};

/// Seed of the block keys, written as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeySeed(pub ClusterSeed);

impl fmt::Debug for KeySeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeySeed(..)")
    }
}

impl Serialize for KeySeed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:016x}", self.0.0))
    }
}

impl<'de> Deserialize<'de> for KeySeed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let is_hex = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        let seed = u64::from_str_radix(&text, 16).ok().filter(|_| is_hex);
        let seed = seed.ok_or_else(|| serde::de::Error::custom("`key_seed` must have 16 hexadecimal digits"))?;
        Ok(Self(ClusterSeed(seed)))
    }
}

impl Config {
    /// Applies the settings of this process: `CAIRN_NODE_ID`, `CAIRN_LISTEN`, `CAIRN_ADVERTISE`, and the host name if
    /// `node_id_from_hostname` is set.
    ///
    /// # Errors
    /// The host name has no number. An invalid variable is ignored with a warning.
    pub fn apply_environment(&mut self) -> Result<(), ConfigError> {
        let hostname = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        self.apply(|name| std::env::var(name).ok(), hostname)
    }

    fn apply(
        &mut self,
        variable: impl Fn(&str) -> Option<String>,
        hostname: impl Fn() -> String,
    ) -> Result<(), ConfigError> {
        let id = |text: &str| text.parse().ok().filter(|id| *id > 0);
        if let Some(id) = parsed(&variable, "CAIRN_NODE_ID", "a number from 1", id) {
            self.node_id = id;
        } else if self.node_id_from_hostname {
            self.node_id = node_id(&hostname())?;
        }
        if let Some(address) = parsed(&variable, "CAIRN_LISTEN", "IP:PORT", |text| text.parse().ok()) {
            self.listen = address;
        }
        let address =
            |text: &str| (text.is_empty() || check_address("advertise", text).is_ok()).then(|| text.to_owned());
        if let Some(address) = parsed(&variable, "CAIRN_ADVERTISE", "HOST:PORT", address) {
            self.advertise = address;
        }
        Ok(())
    }
}

/// The value of a variable, if set and valid.
fn parsed<T>(
    variable: impl Fn(&str) -> Option<String>,
    name: &str,
    form: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Option<T> {
    let text = variable(name)?;
    let value = parse(text.trim());
    if value.is_none() {
        let problem = format!("`{text}` is invalid, so the configuration file decides");
        ConfigWarning::new(name, problem, format!("write {form}")).report();
    }
    value
}

/// The number at the end of the first part of a host name, plus 1.
fn node_id(hostname: &str) -> Result<u64, ConfigError> {
    let name = hostname.split('.').next().unwrap_or_default();
    let digits = name.rsplit(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    let id = digits.parse::<u64>().ok().and_then(|number| number.checked_add(1));
    id.ok_or_else(|| {
        let problem =
            format!("the host name `{hostname}` doesn't end in a number; set node_id or CAIRN_NODE_ID instead");
        invalid("node_id_from_hostname", problem)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_follows_the_ordinal_in_the_host_name() {
        let check = |hostname: &str| node_id(hostname).ok();
        assert_eq!(check("cairn-index-0"), Some(1));
        assert_eq!(check("cairn-index-2.cairn-index.default.svc"), Some(3));
        assert_eq!(check("node17"), Some(18));
        assert_eq!(check("index"), None);
        assert_eq!(check("node-99999999999999999999"), None);
    }

    #[test]
    fn environment_overrides_the_file_and_the_host_name() {
        let mut config = Config {
            node_id_from_hostname: true,
            ..Config::default()
        };
        config.apply(|_| None, || "a-4".to_owned()).unwrap();
        assert_eq!(config.node_id, 5);
        let set = |name: &str| {
            let value = match name {
                "CAIRN_NODE_ID" => "7",
                "CAIRN_LISTEN" => "127.0.0.1:99",
                "CAIRN_ADVERTISE" => "me:99",
                _ => return None,
            };
            Some(value.to_owned())
        };
        config.apply(set, || "a-4".to_owned()).unwrap();
        assert_eq!(
            (config.node_id, config.listen.port(), config.advertise.as_str()),
            (7, 99, "me:99")
        );
        config.apply(|_| Some("x".to_owned()), || "a-4".to_owned()).unwrap();
        assert_eq!(
            (config.node_id, config.listen.port(), &*config.advertise),
            (5, 99, "me:99")
        );
    }

    #[test]
    fn key_seed_is_written_as_hexadecimal_digits() {
        let text = "key_seed = \"00c0ffee00c0ffee\"";
        let config: Config = toml::from_str(text).unwrap();
        assert_eq!(config.key_seed.unwrap().0, ClusterSeed(0x00c0_ffee_00c0_ffee));
        assert!(toml::to_string(&config).unwrap().contains(text));
        assert!(toml::from_str::<Config>("key_seed = \"c0ffee\"").is_err());
        assert!(!format!("{config:?}").contains("c0ffee"));
    }
}
