//! [`Transport`], through which the shell reaches other stores.

use base::StoreId;

use crate::{RaftMessage, snapshot};

/// Sends messages to other stores. It never blocks, and may lose or reorder messages, which Raft tolerates.
pub trait Transport: Send + Sync {
    /// Sends each Raft message to the store in its `to.store_id`.
    fn send(&self, messages: Vec<RaftMessage>);

    /// Streams a Raft snapshot: first `message`, then the parts from [`snapshot::Snapshots`]. Calls `done` once, with whether the
    /// receiver has the complete snapshot. One that `is_balancing` yields its bandwidth to the others.
    fn send_snapshot(&self, message: RaftMessage, key: snapshot::Key, is_balancing: bool, done: Box<dyn FnOnce(bool) + Send>);

    /// Ends the transfers of Raft snapshots to `store` as failed.
    fn cancel_snapshots(&self, store: StoreId);
}
