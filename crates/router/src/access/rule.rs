//! Decides whom a router serves, from its host's settings and from whether it has tenants. All other code reads the result.

use crate::config::Config;

/// What the source of a router's sections says about tenants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Listed {
    /// The router hasn't read that source yet.
    Unread,
    Never,
    /// The cluster has had tenants, and has none now.
    Earlier,
    /// Whether or not they have keys.
    Now,
}

/// Whom a router serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Clients {
    /// It has no tenants, so all its clients share their caches.
    #[default]
    Any,
    /// Only tenants, even if there is none.
    Tenants,
    /// Nobody, because it doesn't know its tenants yet.
    Unknown,
}

/// The credentials that a router asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Access {
    pub clients: Clients,
    /// Stays set until the router stops, so that no edit opens it.
    pub has_had_tenants: bool,
    /// Clients must send the engines' key, unless another router approves them.
    pub needs_engine_key: bool,
    /// Only the engines can tell whether a client's key is valid.
    pub engines_check_keys: bool,
    /// The router at `pass_through_url` gets the clients' keys, and decides by them.
    pub other_router_checks_keys: bool,
    /// Clients on the router's host are operators.
    pub trusts_loopback: bool,
}

impl Access {
    /// The access after a change. `is_marked`: an earlier run of the router has had tenants, and the router isn't `open`.
    pub(crate) fn next(self, host: &Config, listed: Listed, is_marked: bool) -> Self {
        let has_had_tenants = match listed {
            Listed::Unread => false,
            Listed::Never => self.has_had_tenants || is_marked,
            Listed::Earlier => self.has_had_tenants || !host.open,
            Listed::Now => true,
        };
        let clients = if listed == Listed::Unread {
            Clients::Unknown
        } else if has_had_tenants || host.is_exposed() {
            Clients::Tenants
        } else {
            Clients::Any
        };

        let serves_any = clients == Clients::Any;
        Self {
            clients,
            has_had_tenants,
            needs_engine_key: serves_any && host.checks_engine_keys(),
            engines_check_keys: serves_any && host.engines_check_keys,
            other_router_checks_keys: host.other_router_checks_keys(!serves_any),
            trusts_loopback: serves_any && !host.has_credentials(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Listed::{Earlier, Never, Now, Unread};
    use super::*;

    const REMOTE: &str = "listen = '0.0.0.0:1'\n";
    const KEY: &str = "engine_api_key_file = 'k'\n";
    const OTHER: &str = "pass_through_url = 'http://a'\n";

    /// The host's settings, what its source says in turn, whether it is marked, and whom it then serves.
    #[rustfmt::skip]
    const TABLE: &[(&[&str], &[Listed], bool, &str)] = &[
        (&[], &[Never], false, "everybody, and loopback operates"),
        (&[], &[Never], true, "tenants"),
        (&[], &[Unread], false, "nobody"),
        (&[], &[Unread, Never], false, "everybody, and loopback operates"),
        (&[], &[Unread, Never], true, "tenants"),
        (&[], &[Unread, Earlier], false, "tenants"),
        (&[], &[Never, Now], false, "tenants"),
        (&[], &[Now, Never], false, "tenants"),
        (&["open = true"], &[Unread, Earlier], false, "everybody, and loopback operates"),
        (&["open = true"], &[Now], false, "tenants"),
        (&["open = true"], &[Now, Earlier], false, "tenants"),
        (&[REMOTE], &[Unread, Never], false, "tenants"),
        (&[REMOTE, "open = true"], &[Never], false, "everybody, and loopback operates"),
        (&[REMOTE, KEY], &[Never], false, "the engines' key"),
        (&[REMOTE, KEY], &[Now], false, "tenants"),
        (&[REMOTE, KEY], &[Now, Never], false, "tenants"),
        (&[REMOTE, KEY, "engines_check_keys = true"], &[Never], false, "whom the engines admit"),
        (&[KEY, "training.enabled = true"], &[Never], false, "everybody"),
        (&[REMOTE, "security.tls_client_ca_file = 'a'"], &[Never], false, "everybody"),
        (&[OTHER], &[Never], false, "everybody, if the other router agrees"),
        (&[OTHER], &[Now], false, "tenants"),
        (&[OTHER, "pass_through_checks_keys = true"], &[Now], false, "tenants, if the other router agrees"),
        (&[OTHER, "pass_through_checks_keys = false"], &[Never], false, "everybody, and loopback operates"),
        (&[REMOTE, OTHER], &[Unread, Never], false, "tenants"),
    ];

    #[test]
    fn settings_and_tenants_decide_who_is_served() {
        for (settings, turns, is_marked, expected) in TABLE {
            let host: Config = toml::from_str(&settings.concat()).unwrap();
            let next = |access: Access, listed: &Listed| access.next(&host, *listed, *is_marked);
            let access = turns.iter().fold(Access::default(), next);

            let mut served = String::from(match access.clients {
                Clients::Unknown => "nobody",
                Clients::Tenants => "tenants",
                Clients::Any if access.needs_engine_key => "the engines' key",
                Clients::Any if access.engines_check_keys => "whom the engines admit",
                Clients::Any => "everybody",
            });
            if access.other_router_checks_keys && settings.contains(&OTHER) {
                served += ", if the other router agrees";
            }
            if access.trusts_loopback {
                served += ", and loopback operates";
            }
            assert_eq!(served, *expected, "{settings:?} {turns:?} {is_marked}");
        }
    }
}
