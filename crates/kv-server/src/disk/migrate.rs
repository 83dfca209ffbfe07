//! Brings the directory of a store that an earlier release has left up to date.

mod below_floor;
mod format_1;

pub use below_floor::{knows_safe_point, record_lost_history};
pub use format_1::{Staged, engine_dir, run, stage, upgrade};
