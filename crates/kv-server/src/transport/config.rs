//! The `[transport]` section of the configuration.

use base::{ByteSize, section};

section! { "transport",
    /// Messages and raft snapshots between stores.
    pub struct TransportConfig {
        /// Raft messages queued for one other store. When the queue is full, new messages are dropped and Raft resends them. From
        /// 128 to 1048576.
        pub queue_max: usize = 8_192,
        /// Bytes per second of Raft snapshots that a store sends, and separately receives. Reduced while snapshots slow down Raft
        /// log writes. At least 1MiB.
        pub snapshot_rate: ByteSize = ByteSize::mib(128),
        /// Raft snapshots sent, and separately received, at once. From 1 to 64.
        pub snapshots_max: usize = 4,
    }
}
