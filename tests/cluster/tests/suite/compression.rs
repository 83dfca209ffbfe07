//! [`Compression`]: what a store's metrics show that it has compressed since its start.

use std::net::SocketAddr;

#[derive(Debug)]
pub struct Compression {
    /// A log counts as compressed if it has received fewer bytes than the keys and values in it have.
    pub is_in_raft_log: bool,
    pub is_in_wal: bool,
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
        let compressed = 1.0..0.9 * metric("ferrite_engine_write_bytes_total");
        Some(Compression {
            is_in_raft_log: compressed.contains(&metric("ferrite_raftstore_log_written_bytes_total")),
            is_in_wal: compressed.contains(&metric("ferrite_engine_wal_written_bytes_total")),
            dictionaries: metric("ferrite_engine_dictionaries_total"),
        })
    }

    pub fn is_everywhere(&self) -> bool {
        self.is_in_raft_log && self.is_in_wal && self.dictionaries > 0.0
    }
}
