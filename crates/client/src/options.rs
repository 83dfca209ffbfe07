//! Client options.

use std::time::Duration;

use proto::kvrpcpb;
use tls::ClientOptions as TlsOptions;

/// The API version, which determines how keys are encoded. It must match the stores' configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Api {
    /// Keys are sent unchanged. Also use this with V1TTL stores.
    #[default]
    V1,
    /// Keys belong to a keyspace.
    V2(Keyspace),
}

/// A keyspace of API V2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keyspace {
    /// Below 2^24. 0 is the one named `DEFAULT`.
    Id(u32),
    /// A name that PD resolves to an ID when the client connects.
    Name(String),
}

/// What concurrent writers can do to the reads of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Isolation {
    /// The transaction reads one snapshot. Others may change what it has read before it commits, unless it writes or locks that.
    Snapshot,
    /// The transaction behaves as if it ran at its commit timestamp. Its commit repeats its reads, including scans and absent
    /// keys, with a deadline for each page. It fails with [`crate::Error::WriteConflict`] if a result has changed.
    ///
    /// A transaction needs no such check if it only reads, or if it is optimistic and writes all that it has read. Any other
    /// fails on TiKV.
    #[default]
    Serializable,
}

/// Client settings. The defaults suit an application in the same data center as its cluster.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The API version. Default V1.
    pub api: Api,
    /// The time limit for one call, including retries. It starts again while a large transfer makes progress. Default 5 s.
    pub deadline: Duration,
    /// The isolation of transactions. Default serializable.
    pub isolation: Isolation,
    /// Multiplexes requests over one `BatchCommands` stream per connection, which raises throughput under concurrency. If
    /// false, each request is a unary RPC. Default true.
    pub batch_commands: bool,
    /// Connections to each store. Large writes get as many of their own. Default 1.
    pub connections: usize,
    /// Repeats a raw put or delete whose outcome is unknown, instead of returning [`crate::Error::Undetermined`]. The write can
    /// then take effect twice, and overwrite another client's write in between. Default false.
    pub retry_undetermined: bool,
    /// TLS settings for PD and the stores. Default none, which means plaintext. Changed certificate files apply to new
    /// connections.
    pub tls: Option<TlsOptions>,
    /// The maximum response size in bytes. Default 2 GiB, which is more than a store sends.
    pub answer_bytes_max: usize,
}

impl Default for ClientOptions {
    fn default() -> ClientOptions {
        ClientOptions {
            api: Api::V1,
            deadline: Duration::from_secs(5),
            isolation: Isolation::Serializable,
            batch_commands: true,
            connections: 1,
            retry_undetermined: false,
            tls: None,
            answer_bytes_max: 2 << 30,
        }
    }
}

/// Which replicas serve reads. A read that a follower cannot serve falls back to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadFrom {
    /// The region's leader.
    #[default]
    Leader,
    /// Follower read: replicas take turns. The result is as fresh as a leader read, at the cost of a round trip to the
    /// leader.
    Replica,
    /// Stale read: any replica serves the read locally if the snapshot is at or below its resolved timestamp. Use it for
    /// snapshots a few seconds old. Locks of running transactions hold the resolved timestamp back.
    Stale,
}

impl ReadFrom {
    pub(crate) fn context(self) -> kvrpcpb::Context {
        kvrpcpb::Context {
            replica_read: self == ReadFrom::Replica,
            stale_read: self == ReadFrom::Stale,
            ..kvrpcpb::Context::default()
        }
    }
}
