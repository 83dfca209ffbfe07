//! Shares a store's disk, network and CPU among the Raft snapshots of one direction.
//!
//! PD's store limit is the one setting for the speed of moves, so the slots and the rates derive from it. The default limit of 4
//! gives four slots, guarantees repairs 32 MiB/s, and allows 128 MiB/s. A limit of 16 gives four times each. The settings of
//! `[transport]` override the slots and the maximum.

use std::sync::atomic::{AtomicUsize, Ordering};

use proto::ferrite_raft::snapshot_part::Part as WirePart;
use raftstore::snapshot::CHUNK_BYTES_MAX;

use super::TransportConfig;
use super::rate_limiter::{RateLimiter, Rates};
use super::slots::Priority;

/// PD's default, which also applies while PD has not sent a limit.
const STORE_LIMIT_DEFAULT: usize = 4;
/// Each slot takes a thread and a few MiB of buffers.
const SLOTS_MAX: usize = 64;
/// Bytes per second for each unit of the store limit. By default, repairs thus get at least a quarter of a common cloud volume.
const GUARANTEED_RATE_PER_MOVE: u64 = 8 << 20;
const RATE_MAX_PER_MOVE: u64 = 32 << 20;
/// A chunk counts as if it were compressed by at most this factor, because its CPU cost follows its uncompressed size.
const COMPRESSION_RATIO_MAX: u64 = 4;
/// On a busy core, the thread of a snapshot gets a third of the time of one that serves requests.
const NICENESS: i32 = 5;
/// A thread keeps its priority for this many parts, so that small regions move without scheduling delays.
const PROMPT_PARTS: usize = 8;

pub struct Pacing {
    limiter: RateLimiter,
    store_limit: AtomicUsize,
}

#[derive(Debug, PartialEq, Eq)]
struct Limits {
    slots: usize,
    rates: Rates,
}

impl Pacing {
    pub fn new(config: &TransportConfig) -> Pacing {
        Pacing {
            limiter: RateLimiter::new(Limits::of(config, 0).rates),
            store_limit: AtomicUsize::new(0),
        }
    }

    /// Applies to the transfers in progress too. A `store_limit` of zero is unknown. Returns the number of slots.
    pub fn set_limits(&self, config: &TransportConfig, store_limit: usize) -> usize {
        let limits = Limits::of(config, store_limit);
        self.store_limit.store(store_limit, Ordering::Relaxed);
        self.limiter.set_rates(limits.rates);
        limits.slots
    }

    pub fn store_limit(&self) -> usize {
        self.store_limit.load(Ordering::Relaxed)
    }

    /// Waits until `part` may be transferred.
    pub async fn admit(&self, priority: Priority, part: &WirePart) {
        if let WirePart::Chunk(chunk) = part
            && !chunk.pairs.is_empty()
        {
            let bytes_min = u64::from(chunk.uncompressed_bytes).min(CHUNK_BYTES_MAX as u64) / COMPRESSION_RATIO_MAX;
            self.limiter.acquire(priority, bytes_min.max(chunk.pairs.len() as u64)).await;
        }
    }
}

impl Limits {
    fn of(config: &TransportConfig, store_limit: usize) -> Limits {
        let moves = if store_limit == 0 {
            STORE_LIMIT_DEFAULT
        } else {
            store_limit.min(SLOTS_MAX)
        };
        // Lagging followers need snapshots too, however few moves PD allows.
        let slots = moves.max(STORE_LIMIT_DEFAULT);
        let explicit_rate = Some(config.snapshot_rate.0).filter(|rate| *rate > 0);
        let max = explicit_rate.unwrap_or(slots as u64 * RATE_MAX_PER_MOVE);
        let guaranteed = max.min(moves as u64 * GUARANTEED_RATE_PER_MOVE);
        Limits {
            slots: if config.snapshots_max == 0 {
                slots
            } else {
                config.snapshots_max
            },
            rates: Rates { guaranteed, max },
        }
    }
}

/// Lets a large snapshot yield the CPU to requests. Its own thread calls this with the number of each part.
pub fn maybe_lower_thread_priority(part_number: usize) {
    if part_number == PROMPT_PARTS {
        platform::process::lower_thread_priority(NICENESS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_limit_decides_what_the_configuration_leaves_open() {
        let limits = |config: &TransportConfig, store_limit| {
            let Limits { slots, rates } = Limits::of(config, store_limit);
            (slots, rates.guaranteed >> 20, rates.max >> 20)
        };
        let mut config = TransportConfig::default();
        assert_eq!(
            [0, 1, 16, 1000].map(|store_limit| limits(&config, store_limit)),
            [(4, 32, 128), (4, 8, 128), (16, 128, 512), (64, 512, 2048)]
        );
        (config.snapshots_max, config.snapshot_rate) = (2, base::ByteSize::mib(20));
        assert_eq!(limits(&config, 16), (2, 20, 20));
    }
}
