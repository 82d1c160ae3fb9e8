//! The families of inference engines that Cairn supports. `docs/contributing.md` has the steps to add one.

/// Defines [`EngineType`] from a list of variants, each with its name and its [`Loading`].
macro_rules! engine_types {
    ($($(#[$doc:meta])* $variant:ident = ($name:literal, $loading:ident),)+) => {
        /// The family of an inference engine. `cairn_facts::Dialect` says what its engines can do.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum EngineType {
            $($(#[$doc])* $variant,)+
        }

        impl EngineType {
            /// All types.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$variant),+];

            /// The name in configuration files and for operators.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            pub(crate) fn loading(self) -> Loading {
                match self {
                    $(Self::$variant => Loading::$loading,)+
                }
            }
        }
    };
}

engine_types! {
    /// vLLM, and every engine with compatible protocols.
    Vllm = ("vllm", Chunks),
    /// SGLang.
    Sglang = ("sglang", Pages),
    /// TensorRT-LLM.
    Trtllm = ("trtllm", Chunks),
    /// A server that has OpenAI's API, and shows no sign of another family.
    Generic = ("openai-compatible", Chunks),
}

/// How an engine loads a hit from the caches outside of its GPU.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Loading {
    /// As vLLM's offloading connector: never less than one chunk, up to the end of the prompt.
    Chunks,
    /// As SGLang's HiCache: whole pages, and files only above a minimum length.
    Pages,
}

impl EngineType {
    /// The type of an engine whose family is unknown, such as one that a later release has registered.
    pub const FALLBACK: Self = Self::Vllm;

    /// The type with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.as_str() == name)
    }

    /// The type whose name begins the registration, and whose protocols are used. It differs only for a generic server.
    #[must_use]
    pub fn registered_as(self) -> Self {
        if self == Self::Generic { Self::FALLBACK } else { self }
    }

    /// The types that a configuration can name.
    pub fn configurable() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|known| *known != Self::Generic)
    }
}
