//! The names that engines get in place of a tenant's. No name of one tenant equals a name of another.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// Hexadecimal digits in each half of a name. The first half stands for the tenant, and the second for the client's name.
/// Names have no other characters, because connectors read them as numbers or use them as file names.
const HALF_DIGITS: usize = 32;

/// Turns the names that one tenant chooses into names that only this tenant can use. All routers get the same results.
#[derive(Clone)]
pub(crate) struct NameScope {
    key: [u8; 32],
}

impl NameScope {
    /// `secret` is a text that follows from the tenant's secret. Tenants with one secret still get different names,
    /// because equal names don't imply equal content.
    pub(crate) fn new(secret: &str, tenant: &str) -> Self {
        Self {
            key: hmac(secret.as_bytes(), &[tenant.as_bytes()]),
        }
    }

    /// The text that stands for the tenant.
    fn mark(&self) -> String {
        self.half(&[b"mark"])
    }

    /// The engines' name for a client's name. A name that this scope has made stays, because engines return some names
    /// to the client, which may send them again.
    pub(crate) fn own(&self, name: &[u8]) -> String {
        let mark = self.mark();
        let is_half = |rest: &[u8]| rest.len() == HALF_DIGITS && rest.iter().all(u8::is_ascii_hexdigit);
        if name.strip_prefix(mark.as_bytes()).is_some_and(is_half) {
            return String::from_utf8_lossy(name).into_owned();
        }
        mark + &self.half(&[b"name", name])
    }

    fn half(&self, parts: &[&[u8]]) -> String {
        let digest = hmac(&self.key, parts);
        let number = digest[..HALF_DIGITS / 2]
            .iter()
            .fold(0, |number: u128, byte| (number << 8) | u128::from(*byte));
        format!("{number:0HALF_DIGITS$x}")
    }
}

impl fmt::Debug for NameScope {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NameScope").finish_non_exhaustive()
    }
}

fn hmac(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(key).expect("HMAC accepts keys of any length");
    for part in parts {
        mac.update(part);
    }
    mac.finalize().into_bytes().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_depends_on_secret_tenant_and_text() {
        let own = |secret, tenant, name: &str| NameScope::new(secret, tenant).own(name.as_bytes());
        let name = own("s", "a", "x");
        // Routers of different releases must agree on this value.
        assert_eq!(name, "d7f4ce4994ca9f45462c89a0532cc46ce143a3770aa6b5aa8ab11bad997da766");
        for other in [own("t", "a", "x"), own("s", "b", "x"), own("s", "a", "y")] {
            assert_ne!(name, other);
        }
    }

    #[test]
    fn only_a_whole_name_of_the_same_scope_stays() {
        let scope = NameScope::new("s", "a");
        let name = scope.own(b"x");
        assert_eq!(scope.own(name.as_bytes()), name);
        assert_ne!(NameScope::new("s", "b").own(name.as_bytes()), name);
        let path = format!("{}/../{}", scope.mark(), "0".repeat(28));
        assert_ne!(scope.own(path.as_bytes()), path);
    }
}
