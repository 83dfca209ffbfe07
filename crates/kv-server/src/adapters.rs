//! Implements the traits through which `storage` reaches Raft, PD and other stores, on which it does not depend.

pub mod backups;
pub mod feed;
pub mod flashback;
pub mod write_limits;
