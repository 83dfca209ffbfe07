//! The data directory: its lock, permissions, free space and format, and what it keeps of PD's state.

pub mod data_dir;
pub mod disk_space;
pub mod fingerprint;
pub mod migrate;
pub mod pd_copy;
pub mod private_dir;
