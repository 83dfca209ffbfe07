//! A store's codec for `BatchCommands`, which carries nearly all requests. The wire format is plain protobuf.
//!
//! [`Decoder`] reads the frequent commands faster than prost does, and gives the same result. [`Responses`] and [`Pairs`] encode
//! each response and each scanned pair as soon as it exists.

mod decode;
mod encode;
#[doc(hidden)]
pub mod fuzz;
#[cfg(test)]
mod tests;

pub use decode::{Command, Decoder};
pub use encode::{Pairs, Responses};
