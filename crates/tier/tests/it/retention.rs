//! Which values a tier keeps: invariants, small streams, and exact replays of public traces.

mod invariants;
mod replay;
mod streams;
mod traces;
