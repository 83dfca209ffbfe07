//! Tests the engines through their public interface, on real files.

mod bad_files;
mod bulk;
mod common;
mod conformance;
mod corruption;
mod crash;
mod encryption;
mod external;
mod filter;
mod ingest;
mod levels;
mod open;
mod parallel_writer;
mod power;
mod prefixes;
mod shortage;
mod wal;
mod writer;
