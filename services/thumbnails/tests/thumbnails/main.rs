//! Integration tests of the binary and the library: HTTP behaviour, golden images and malicious files. The tests generate their
//! images.

mod animation;
mod bursts;
mod color;
mod common;
mod crafted;
mod ferrite;
mod formats;
mod golden;
mod hostile;
mod http;
mod imgproxy;
mod model;
mod origin;
mod privacy;
#[path = "../../../chassis/tests/purge_model/mod.rs"]
mod purge_model;
mod removal;
mod sources;
mod status;
mod svg;
mod upgrade;
