//! Tests the `raft` crate against the Raft paper, section by section. The crate is configured as in `raftstore`: with pre-vote,
//! check-quorum, asynchronous persistence and our own election timeouts.
//!
//! These tests pin the behavior that `raftstore` relies on, so that a new version of the crate cannot change it unnoticed.
//! "Section" refers to Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm (Extended Version)", 2014.
//! "Thesis" refers to Ongaro, "Consensus: Bridging Theory and Practice", 2014.
//!
//! Pre-vote (thesis 9.6) adds a round before each election, and check-quorum makes voters ignore candidates while their leader is
//! active. A test notes where this differs from the paper.

mod harness;

mod election;
mod election_network;
mod log_matching;
mod membership;
mod persistence;
mod rawnode;
mod reads;
mod replication;
mod replication_network;
mod snapshots;
mod transfer;
