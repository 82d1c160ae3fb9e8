//! Command-line support that all commands share: terminal output and output files, progress and interruption of long commands,
//! configuration files, Cairn roles as child processes, JSON requests, random prompts, traces by name, the help page, and man pages.

pub mod config_file;
pub mod help;
pub mod http;
pub mod interrupt;
pub mod manual;
pub mod open_files;
pub mod output;
pub mod output_file;
mod price;
pub mod progress;
mod random_prompt;
pub mod role_process;
mod runtime;
pub mod settings;
mod share;
mod time;
mod tokenizer;
mod trace;

pub use price::Price;
pub use random_prompt::{RandomPrompts, TOKEN_IDS};
pub use runtime::block_on;
pub use share::share;
pub use time::time;
pub use trace::{TraceOptions, open_trace};
