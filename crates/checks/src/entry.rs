//! What the table says about a check, and the macro that reads the table.

use crate::table::Check;

/// The description of a check, in Markdown. Links are relative to `docs`.
pub struct Entry {
    /// What is wrong, and what that costs.
    pub meaning: String,
    /// From when the fault is reported; `None` if it is always reported.
    pub threshold: Option<String>,
    /// What to change. A finding has its own remedy, which names the flags and values for its place.
    pub remedy: String,
}

/// The checks of one topic.
pub struct Group {
    /// Who runs the checks.
    pub reporter: Reporter,
    /// The topic.
    pub title: &'static str,
    /// The checks, in the order of the manual.
    pub checks: &'static [Check],
}

/// Who runs a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reporter {
    /// `cairn doctor`, when it is called.
    Doctor,
    /// Each router, all the time. `cairn doctor` repeats these findings.
    Router,
}

/// Defines `Check` and `GROUPS`. Each check has its released name, and the severities that its findings can have.
macro_rules! checks {
    ($($reporter:ident $title:literal {$(
        $check:ident = $name:literal [$($severity:ident),+] {
            meaning: $meaning:expr,
            $(threshold: $threshold:expr,)?
            remedy: $remedy:expr,
        }
    )+})+) => {
        /// A kind of fault that `cairn doctor` or a router looks for.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Check {
            $($(#[doc = concat!("`", $name, "`")] $check,)+)+
        }

        /// All checks, by topic.
        pub const GROUPS: &[$crate::entry::Group] = &[$($crate::entry::Group {
            reporter: $crate::entry::Reporter::$reporter,
            title: $title,
            checks: &[$(Check::$check),+],
        }),+];

        impl Check {
            /// The name in output, JSON and metrics. Scripts rely on it.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$check => $name,)+)+
                }
            }

            /// The severities that its findings can have, the worst first.
            #[must_use]
            pub fn severities(self) -> &'static [$crate::severity::Severity] {
                match self {
                    $($(Self::$check => &[$($crate::severity::Severity::$severity),+],)+)+
                }
            }

            /// The description for the manual.
            #[must_use]
            pub fn entry(self) -> $crate::entry::Entry {
                match self {
                    $($(Self::$check => $crate::entry::Entry {
                        meaning: $meaning.into(),
                        threshold: [$($threshold.into())?].into_iter().next(),
                        remedy: $remedy.into(),
                    },)+)+
                }
            }
        }
    };
}

pub(crate) use checks;
