//! A single-threaded harness: a disk that loses unsynced writes, a node that handles `Ready`, and a network that can be
//! partitioned.

mod disk;
mod message;
mod network;
mod node;

pub use disk::{Disk, FIRST, Log};
pub use message::{
    append, append_response, change, change_now, conf_change, entry, entry_with, heartbeat, is_rejected, kinds, message,
    vote_request, vote_response,
};
pub use network::Network;
pub use node::{ELECTION_TICKS, HEARTBEAT_TICKS, Node, draw_election_ticks};
