//! What a store keeps in its engine, read and written without a peer: its own records, and the data of its regions.

pub mod digest;
pub(crate) mod records;
pub mod size;

pub use records::read_region_states;
