//! Command-line support that the `cairn` binary and its benchmarks share: terminal output, progress and interruption of long
//! commands, configuration files, Cairn roles as child processes, JSON requests, random prompts, and traces by name.

pub mod config_file;
pub mod http;
pub mod interrupt;
pub mod output;
pub mod progress;
mod random_prompt;
pub mod role_process;
pub mod settings;
mod time;
mod tokenizer;
mod trace;

pub use random_prompt::{RandomPrompts, TOKEN_IDS};
pub use time::time;
pub use trace::{TraceOptions, open_trace};
