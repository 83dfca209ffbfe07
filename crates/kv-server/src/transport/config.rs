//! The `[transport]` section of the configuration.

use base::{ByteSize, section};

section! { "transport",
    /// Messages and raft snapshots between stores.
    pub struct TransportConfig {
        /// Raft messages queued for one other store. When the queue is full, new messages are dropped and Raft resends them. From
        /// 128 to 1048576.
        pub queue_max: usize = 8_192,
        /// Compressed bytes per second of Raft snapshots that a store sends, and separately receives. Reduced while snapshots slow
        /// down Raft log writes. At least 1MiB, or 0 for 32MiB times the store limit, from 128MiB to 2GiB.
        pub snapshot_rate: ByteSize = ByteSize(0),
        /// Raft snapshots sent, and separately received, at once. Others wait. At most 64, or 0 for the store limit, from 4 to 64.
        pub snapshots_max: usize = 0,
    }
}
