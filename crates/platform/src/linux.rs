//! The Linux path. Its comments state the contract of both paths.

pub mod events;
pub mod file;
mod memory;
pub mod process;
pub mod system;
