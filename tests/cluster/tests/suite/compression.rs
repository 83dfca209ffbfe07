//! [`Compression`]: what a store's metrics show that it has compressed since its start.

use std::net::SocketAddr;

#[derive(Debug)]
pub struct Compression {
    /// The keys and values that the engine has received.
    plain_bytes: f64,
    /// Includes the zeros that prepare a new file, and the entries that a key rotation copies.
    raft_log_bytes: f64,
    wal_bytes: f64,
    /// The SSTs that were written with a dictionary.
    pub dictionaries: f64,
}

impl Compression {
    /// Returns `None` if the status port does not respond.
    pub fn of(status: SocketAddr) -> Option<Compression> {
        let (_, page) = test_cluster::get(status, "/metrics", &[])?;
        let metric = |name: &str| {
            let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            value.map_or(0.0, |value| value.parse::<f64>().expect("a number"))
        };
        Some(Compression {
            plain_bytes: metric("ferrite_engine_write_bytes_total"),
            raft_log_bytes: metric("ferrite_raftstore_log_written_bytes_total"),
            wal_bytes: metric("ferrite_engine_wal_written_bytes_total"),
            dictionaries: metric("ferrite_engine_dictionaries_total"),
        })
    }

    /// Counts the bytes only from `earlier` on.
    pub fn with_bytes_since(self, earlier: &Compression) -> Compression {
        Compression {
            plain_bytes: self.plain_bytes - earlier.plain_bytes,
            raft_log_bytes: self.raft_log_bytes - earlier.raft_log_bytes,
            wal_bytes: self.wal_bytes - earlier.wal_bytes,
            ..self
        }
    }

    pub fn is_in_wal(&self) -> bool {
        self.is_compressed(self.wal_bytes)
    }

    pub fn is_everywhere(&self) -> bool {
        self.is_compressed(self.raft_log_bytes) && self.is_in_wal() && self.dictionaries > 0.0
    }

    fn is_compressed(&self, log_bytes: f64) -> bool {
        (1.0..0.9 * self.plain_bytes).contains(&log_bytes)
    }
}
