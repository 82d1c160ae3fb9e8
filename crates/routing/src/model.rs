//! The learned model of an engine. `docs/model.md` describes it.
//!
//! [`step`] learns the costs of a scheduler step from all workers of a role in a pool, and [`pace`] the factor by which
//! one worker differs. [`speeds`] is the result. [`lengths`] and [`slack`] describe responses, and the probability of
//! missing a TPOT SLO. [`transfer`] learns the usual time of a KV transfer, and [`paths`] the pairs of workers with
//! slow or failing transfers. [`loads`] learns the time of a load from shared storage.

pub(crate) mod accuracy;

pub(crate) mod lengths;
pub(crate) mod loads;
pub(crate) mod media_sizes;
pub(crate) mod pace;
pub(crate) mod paths;

pub(crate) mod slack;
pub(crate) mod speeds;

pub(crate) mod step;
pub(crate) mod transfer;
