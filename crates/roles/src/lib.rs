//! The commands that run Cairn's services as processes.
//!
//! - `role` runs one service in this process: configuration, ready line and shutdown.
//! - `up` runs a whole cluster on this machine, with a child process for each role.
//! - `signals` turns signals into shutdown requests for both.
//! - `file_kind` checks and describes their files, without running anything.

mod chart_values;
mod file_kind;
mod role;
mod signals;
mod up;

pub use chart_values::check_chart_values;
pub use file_kind::{FileKind, read_fleet};
pub use role::lenient::index_paths;
pub use role::{RoleArgs, RouterArgs, read_index_config, run_agent, run_engine, run_index, run_router, run_tier};
pub use up::{UpArgs, run as up};
