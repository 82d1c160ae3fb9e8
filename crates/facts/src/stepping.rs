//! Which data-parallel ranks of an engine make each step together.

use cairn_index::Lockstep;

/// What an engine says about the steps of its ranks.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum Stepping {
    /// The engine doesn't say.
    #[default]
    Unknown,
    /// Consecutive ranks step together in groups of this size. 1: all ranks are independent.
    Together(u32),
    /// All ranks of the engine step together, possibly behind several API servers.
    All {
        /// Number of ranks.
        ranks: u32,
        /// Address of the DP coordinator; `None` if the coordinator is on the engine's own host.
        host: Option<String>,
        /// Port of the DP coordinator.
        port: u32,
    },
}

/// An API server, as known to routers.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The server's URL.
    pub url: &'a str,
    /// The host in that URL.
    pub host: &'a str,
    /// Name of the group of the server's Pod; empty without a group.
    pub group: &'a str,
    /// Number of ranks behind the server.
    pub ranks: u32,
    /// The engine's number for the server's first rank.
    pub first_rank: u32,
    /// Whether the engine has reported that number.
    pub is_numbered: bool,
}

impl Stepping {
    /// The lockstep facts of one rank at `place`. `rank` is numbered as in requests.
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
