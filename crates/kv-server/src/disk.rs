//! The data directory: its lock, permissions, free space and format.

pub mod data_dir;
pub mod disk_space;
pub mod migrate;
pub mod private_dir;
