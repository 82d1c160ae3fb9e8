//! The families of engines: their dialects and readers, and how to tell them apart.

mod generic;
mod sglang;
mod trtllm;
mod vllm;

use cairn_index::EngineType;

use crate::api::{Api, ReadError};
use crate::{Activity, Dialect, EngineMetrics, Loads, Settings, Tasks};

/// Defines the only matches over families. Each module has a `DIALECT` and the four readers.
macro_rules! dialects {
    ($($variant:ident => $module:ident,)+) => {
        /// What the engines of a family can do.
        #[must_use]
        #[inline]
        pub const fn dialect(engine_type: EngineType) -> &'static Dialect {
            match engine_type {
                $(EngineType::$variant => &$module::DIALECT,)+
            }
        }

        pub(crate) async fn read_settings<A: Api>(
            api: &A,
            engine_type: EngineType,
            metrics: &EngineMetrics,
            before: Option<&Settings>,
        ) -> Result<Settings, ReadError<A::Error>> {
            match engine_type {
                $(EngineType::$variant => $module::read_settings(api, metrics, before).await,)+
            }
        }

        pub(crate) async fn read_loads<A: Api>(api: &A, engine_type: EngineType) -> Result<Loads, ReadError<A::Error>> {
            match engine_type {
                $(EngineType::$variant => $module::read_loads(api).await,)+
            }
        }

        pub(crate) async fn read_activity<A: Api>(api: &A, engine_type: EngineType) -> Option<Activity> {
            match engine_type {
                $(EngineType::$variant => $module::read_activity(api).await,)+
            }
        }

        pub(crate) async fn read_tasks<A: Api>(api: &A, engine_type: EngineType) -> Tasks {
            match engine_type {
                $(EngineType::$variant => $module::read_tasks(api).await,)+
            }
        }
    };
}

/// The peer fetch for commands that suggest flags before any engine is known: that of the fallback family.
#[must_use]
pub fn usual_peer_fetch() -> &'static crate::PeerFetch {
    &vllm::PEER_FETCH
}

dialects! {
    Vllm => vllm,
    Sglang => sglang,
    Trtllm => trtllm,
    Generic => generic,
}

/// The family of an engine with these signs, the most trusted first. Other engines often imitate vLLM, so any sign of another
/// family wins. An engine without signs is generic.
#[must_use]
pub fn recognize(signs: impl IntoIterator<Item = Option<EngineType>>) -> EngineType {
    let mut found = EngineType::Generic;
    for sign in signs.into_iter().flatten() {
        if sign.registered_as() != EngineType::FALLBACK {
            return sign;
        }
        if sign == EngineType::FALLBACK {
            found = sign;
        }
    }
    found
}

/// The titles of all families that Cairn recognizes, joined by `word`.
#[must_use]
pub fn titles(word: &str) -> String {
    let titles = EngineType::configurable().map(|known| dialect(known).title);
    Vec::from_iter(titles).join(&format!(" {word} "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sign_of_another_family_wins_over_vllm() {
        use EngineType::{Generic, Sglang, Vllm};
        for (signs, expected) in [
            ([None, None], Generic),
            ([Some(Generic), None], Generic),
            ([Some(Generic), Some(Vllm)], Vllm),
            ([Some(Vllm), None], Vllm),
            ([Some(Vllm), Some(Sglang)], Sglang),
            ([Some(Sglang), Some(Vllm)], Sglang),
        ] {
            assert_eq!(recognize(signs), expected, "{signs:?}");
        }
    }
}
