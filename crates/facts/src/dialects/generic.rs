//! Servers that have OpenAI's API, and show no sign of a known family.
//!
//! Cairn treats such a server as a vLLM that may lack any other route. It assumes nothing about the server's cache.

use super::vllm;
use crate::dialect::{Dialect, Members, Names, SaltRules};
use crate::outputs::Outputs;

pub(super) use vllm::{read_activity, read_loads, read_settings, read_tasks};

pub(super) const DIALECT: Dialect = Dialect {
    title: "an OpenAI-compatible server",
    owners: &[],
    metric_names: None,
    accepts: Members {
        token_prompts: false,
        ..vllm::DIALECT.accepts
    },
    outputs: Outputs::PLAIN,
    salt: SaltRules {
        obeyed: &[],
        ..vllm::DIALECT.salt
    },
    names: Names {
        may_be_several: true,
        ..vllm::DIALECT.names
    },
    files: None,
    advice: None,
    ..vllm::DIALECT
};
