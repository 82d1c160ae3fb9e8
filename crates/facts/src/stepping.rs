//! Which data-parallel ranks of an engine make each step together.

use cairn_index::Lockstep;

/// What an engine says about the steps of its ranks.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum Stepping {
    /// It doesn't say.
    #[default]
    Unknown,
    /// Each so many successive ranks step together. 1: all are independent.
    Together(u32),
    /// All its ranks step together. They may be behind several API servers.
    All {
        /// Their number.
        ranks: u32,
        /// Address of their coordinator; `None` if it is on the engine's own host.
        host: Option<String>,
        /// Port of their coordinator.
        port: u32,
    },
}

/// An API server, as routers know it.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// Its URL.
    pub url: &'a str,
    /// The host in that URL.
    pub host: &'a str,
    /// The name of its Pod's group; empty if it has none.
    pub group: &'a str,
    /// The number of its ranks.
    pub ranks: u32,
    /// The engine's number for the first of them.
    pub first_rank: u32,
    /// Whether the engine has reported that number.
    pub is_numbered: bool,
}

impl Stepping {
    /// What this means for one rank at `place`, as requests number it.
    #[must_use]
    pub fn lockstep(&self, place: Place<'_>, rank: u32) -> Lockstep {
        let together = |together| Lockstep::of_rank(place.url, rank, place.ranks, together);
        let found = match self {
            Self::Unknown => Lockstep {
                group: place.group.to_owned(),
                ..Lockstep::default()
            },
            // A later replica with a port of its own.
            Self::Together(1) if place.first_rank > 0 => Lockstep {
                is_on: Some(false),
                ..Lockstep::default()
            },
            Self::Together(ranks) => together(*ranks),
            Self::All { ranks, .. } if *ranks <= place.ranks => together(place.ranks),
            Self::All { host, port, .. } => Lockstep {
                is_on: Some(true),
                group: match place.group {
                    "" => format!("{}:{port}", host.as_deref().unwrap_or(place.host)),
                    name => name.to_owned(),
                },
                ..Lockstep::default()
            },
        };
        Lockstep {
            first_rank: place.first_rank,
            is_numbered: place.is_numbered,
            ..found
        }
    }
}
