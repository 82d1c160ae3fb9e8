//! The paths at which engines ignore `cache_salt`. Such a request uses the unsalted blocks and files, which all clients share.

use cairn_index::EngineType;

use crate::dialects::dialect;

/// Major, minor and patch number.
pub type ReleaseNumber = [u32; 3];

/// The first release that obeys the salt, if no known release does.
pub(crate) const NEVER: ReleaseNumber = [u32::MAX; 3];

/// Stands for that release in a row that holds only for some models.
const BY_MODEL: ReleaseNumber = [u32::MAX, 0, 0];

/// A family, the first release that obeys the salt, and the paths at which earlier releases ignore it.
type Row = (EngineType, ReleaseNumber, &'static [&'static str]);

const ROWS: usize = {
    let (mut rows, mut at) = (0, 0);
    while at < EngineType::ALL.len() {
        rows += dialect(EngineType::ALL[at]).salt.gaps.len();
        rows += !dialect(EngineType::ALL[at]).salt.gaps_of_some_models.is_empty() as usize;
        at += 1;
    }
    rows
};

/// The rows of all dialects.
const GAPS: [Row; ROWS] = {
    let mut all: [Row; ROWS] = [(EngineType::FALLBACK, NEVER, &[]); ROWS];
    let (mut row, mut at) = (0, 0);
    while at < EngineType::ALL.len() {
        let mut gaps = dialect(EngineType::ALL[at]).salt.gaps;
        while let [(obeyed_since, paths), rest @ ..] = gaps {
            all[row] = (EngineType::ALL[at], *obeyed_since, *paths);
            gaps = rest;
            row += 1;
        }
        if let paths @ [_, ..] = dialect(EngineType::ALL[at]).salt.gaps_of_some_models {
            all[row] = (EngineType::ALL[at], BY_MODEL, paths);
            row += 1;
        }
        at += 1;
    }
    all
};

const _: () = assert!(ROWS <= u32::BITS as usize, "each row needs a bit");

/// A set of paths at which the salt is ignored. Each bit stands for a row of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SaltGaps(u32);

impl SaltGaps {
    /// The gaps of an engine that reports this `version`. Without a release's number, the oldest tested release is assumed.
    #[must_use]
    pub fn of(engine_type: EngineType, version: Option<&str>) -> Self {
        let release = version
            .and_then(release_number)
            .unwrap_or(dialect(engine_type).salt.assumed_release);
        let rows = GAPS.iter().enumerate();
        let own = rows.filter(|(_, (of, obeyed_since, _))| *of == engine_type && release < *obeyed_since);
        Self(own.map(|(row, _)| 1 << row).sum())
    }

    /// The gaps that remain for a [model that obeys the salt](crate::Settings::model_obeys_salt).
    #[must_use]
    pub fn of_all_models(self) -> Self {
        let rows = GAPS.iter().enumerate();
        let by_model = rows.filter(|(_, (_, obeyed_since, _))| *obeyed_since == BY_MODEL);
        Self(by_model.fold(self.0, |gaps, (row, _)| gaps & !(1 << row)))
    }

    /// The gaps of both.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether the salt is ignored at a path.
    #[must_use]
    #[inline]
    pub fn has(self, gap: SaltGap) -> bool {
        self.0 & gap.rows != 0
    }

    /// The same for a path that must be searched first.
    #[must_use]
    pub fn contains(self, path: &str) -> bool {
        SaltGap::at(path).is_some_and(|gap| self.has(gap))
    }
}

/// A path at which some engine ignores the salt.
#[derive(Clone, Copy, Debug)]
pub struct SaltGap {
    /// The path on the engine.
    pub path: &'static str,
    /// The bits of the rows that have the path.
    rows: u32,
}

impl SaltGap {
    /// `None` if all engines obey the salt at `path`.
    #[must_use]
    pub fn at(path: &str) -> Option<Self> {
        let rows = GAPS.iter().enumerate();
        let found = rows.filter_map(|(row, (_, _, paths))| {
            let path = paths.iter().find(|gap| **gap == path)?;
            Some(Self { path, rows: 1 << row })
        });
        found.reduce(|all, one| Self {
            rows: all.rows | one.rows,
            ..all
        })
    }
}

/// Reads `0.27.0`, `0.5.10.post1` or `0.26.1rc1.dev7+g1a2b`. A build without git's tags has no number: `0.1.dev7`, `0.0.0.dev1`.
pub(crate) fn release_number(version: &str) -> Option<ReleaseNumber> {
    let mut parts = version.split('.').map(|part| {
        let digits = part.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse::<u32>().ok()
    });
    let number = [parts.next()??, parts.next()??, parts.next()??];
    (number != [0; 3]).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_ends_with_the_release_that_obeys_the_salt() {
        use EngineType::{Sglang, Vllm};
        let cases = [
            (Sglang, "0.5.23", "/v1/messages", true),
            (Sglang, "1.0.1", "/v1/messages", false),
            (Sglang, "0.5.23", "/v1/chat/completions", false),
            (Sglang, "0.5.10.post1", "/v1/chat/completions", true),
            (Sglang, "0.5.9", "/generate", true),
            (Sglang, "7.0.0", "/v1/embeddings", true),
            (Sglang, "0.0.0.dev1+g1a2b", "/v1/messages", true),
            (Sglang, "0.0.0.dev1+g1a2b", "/generate", false),
            (Vllm, "0.26.1rc1.dev7+g1a2b", "/v1/messages", true),
            (Vllm, "0.27.0+cpu", "/v1/messages", false),
            (Vllm, "0.1.dev7+g1a2b", "/v1/completions", false),
            (Vllm, "0.9.2", "/v1/completions", true),
            (Vllm, "0.35.0", "/v2/embed", true),
            (Vllm, "0.36.0", "/v2/embed", false),
            (Vllm, "0.36.0", "/cohere/v2/chat", true),
            (Vllm, "0.36.0", "/v1/embeddings", false),
            (Vllm, "99999999999.1.1", "/v1/messages", false),
            (Vllm, "", "/tokenize", false),
        ];
        for (engine_type, version, path, is_ignored) in cases {
            let gaps = SaltGaps::of(engine_type, Some(version));
            assert_eq!(gaps.contains(path), is_ignored, "{engine_type:?} {version} {path}");
        }
    }
}
