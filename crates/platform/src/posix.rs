//! The POSIX path. The items of the Linux path state the contracts, and the comments here say what differs.

pub mod events;
pub mod file;
pub mod process;
pub mod system;
