//! The types of inference engine that Cairn supports. `docs/contributing.md` has the steps to add a type.

/// Defines [`EngineType`] from a list of variants with names.
macro_rules! engine_types {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        /// Type of an inference engine. Each crate that treats engines differently has a trait for this purpose, with
        /// one implementation per type.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum EngineType {
            $($(#[$doc])* $variant,)+
        }

        impl EngineType {
            /// All types.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$variant),+];

            /// The name in registrations and configuration files.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }
    };
}

engine_types! {
    /// vLLM, and every engine with compatible protocols.
    Vllm = "vllm",
    /// SGLang.
    Sglang = "sglang",
}

impl EngineType {
    /// Returns the type with this name, which parameters may follow ([`crate::ReuseRule`]). Engines with an unknown name are
    /// expected to be compatible with vLLM.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let name = name.split(';').next().unwrap_or(name);
        Self::ALL
            .into_iter()
            .find(|known| known.as_str() == name)
            .unwrap_or(Self::Vllm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_found_by_name() {
        for known in EngineType::ALL {
            assert_eq!(EngineType::from_name(known.as_str()), known);
        }
        assert_eq!(EngineType::from_name("tgi"), EngineType::Vllm);
    }
}
