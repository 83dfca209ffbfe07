//! [`Transport`], through which the shell reaches other stores.

use base::StoreId;

use crate::{RaftMessage, snapshot};

/// Sends messages to other stores. It never blocks, and may lose or reorder messages, which Raft tolerates.
pub trait Transport: Send + Sync {
    /// Sends each Raft message to the store in its `to.store_id`.
    fn send(&self, messages: Vec<RaftMessage>);

    /// Streams a Raft snapshot: first `message`, then the parts from [`snapshot::Snapshots`]. Calls `done` once, with whether the
    /// receiver has the complete snapshot.
    fn send_snapshot(&self, message: RaftMessage, key: snapshot::Key, done: Box<dyn FnOnce(bool) + Send>);

    /// Hints that the connection to `store` has failed or recovered. The default does nothing.
    fn forget(&self, _store: StoreId) {}
}
