//! Image operations, one module each.

pub mod color;
pub mod filter;
pub mod resize;
pub mod shrink;
pub mod smart;
pub mod trim;
pub mod watermark;
