//! An HTTP service that fetches an image and returns it in the size and format that the URL specifies, using imgproxy's URL
//! syntax.
//!
//! [`serve`] accepts requests, and [`service`] takes each one through the other modules. [`url`] parses and verifies the path,
//! [`source`] fetches the image, and [`cache`] stores results. [`pool`] runs the [`pipeline`] on dedicated threads: it reads the
//! [`header`], checks the [`limits`], plans the [`geometry`], decodes and encodes ([`codec`]), and applies operations ([`ops`]).
//!
//! Invariants:
//!
//! - No image is decoded before its header is checked against the limits.
//! - Image processing never runs on tokio's threads.
//! - Jobs are admitted by their estimated memory, and a job that can never fit is rejected early.
//! - The service connects to an origin only at an address that was checked.
//! - Every wait has a timeout.

pub mod bytes;
pub mod cache;
pub mod cli;
pub mod cluster;
pub mod codec;
pub mod config;
pub mod error;
pub mod exif;
pub mod flight;
pub mod format;
#[doc(hidden)]
pub mod fuzz;
pub mod geometry;
pub mod header;
pub mod iptc;
pub mod limits;
pub mod metrics;
mod migrate;
pub mod ops;
pub mod picture;
pub mod pipeline;
pub mod pool;
pub mod rate;
pub mod serve;
pub mod service;
pub mod source;
pub mod truncated;
pub mod url;
pub mod xmp;
