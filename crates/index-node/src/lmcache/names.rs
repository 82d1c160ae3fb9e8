//! Names of LMCache's caches as sources of the index.

use super::messages::CacheTier;

/// Id of the agent that owns these sources: all index nodes together.
pub(super) const AGENT: &str = "lmcache-coordinator";
const SCHEME: &str = "lmcache://";

/// A cache of an instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Cache {
    /// CPU memory of the instance. The L1 is empty after a restart, so the name has the instance's incarnation.
    L1 {
        /// The instance's incarnation.
        run: u64,
    },
    /// A store that only this instance uses, and that outlives restarts.
    L2,
    /// A store that several instances use.
    SharedL2,
}

impl Cache {
    pub(super) fn new(tier: CacheTier, shared: bool, run: u64) -> Self {
        match (tier, shared) {
            (CacheTier::L1, _) => Self::L1 { run },
            (CacheTier::L2, false) => Self::L2,
            (CacheTier::L2, true) => Self::SharedL2,
        }
    }

    /// The part of a URL that names the cache.
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::L1 { .. } => "l1",
            Self::L2 => "l2",
            Self::SharedL2 => "l2-shared",
        }
    }

    /// Name of the source that has the cache's chunks of one pool.
    pub(super) fn source(self, instance: &str, pool: &str) -> String {
        match self {
            Self::L1 { run } => format!("{SCHEME}{instance}/l1/{run}#{pool}"),
            Self::L2 | Self::SharedL2 => format!("{SCHEME}{instance}/{}#{pool}", self.path()),
        }
    }
}

/// Instance and cache of a source; `None` for a source that isn't LMCache's.
pub(super) fn parse(source: &str) -> Option<(&str, Cache)> {
    let (instance, rest) = source.strip_prefix(SCHEME)?.split_once('/')?;
    let (cache, _) = rest.split_once('#')?;
    let cache = match cache.split_once('/') {
        Some(("l1", run)) => Cache::L1 { run: run.parse().ok()? },
        None if cache == Cache::L2.path() => Cache::L2,
        None if cache == Cache::SharedL2.path() => Cache::SharedL2,
        Some(_) | None => return None,
    };
    Some((instance, cache))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_were_written() {
        for cache in [Cache::L1 { run: 1_766_325_600 }, Cache::L2, Cache::SharedL2] {
            let name = cache.source("mp-1", "org/model#1");
            assert_eq!(parse(&name), Some(("mp-1", cache)), "{name}");
        }
        for name in [
            "http://10.0.0.5:8000#0",
            "lmcache://a",
            "lmcache://a/l3#p",
            "lmcache://a/l1/x#p",
        ] {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
