//! How far each store's replicas are behind their leaders. The leaders' stores report that, so it is known for a dead store too.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{ByteSize, TimeSpan};
use raftstore::store::catch_up::StoreLag;
use serde::{Deserialize, Serialize};

use super::{Condition, Finding};
use crate::collector::Cluster;

/// A lag counts as growing after this time.
const GROWING_SECONDS_MIN: u64 = 60;
/// The status does not mention less.
const REPORTED_BYTES_MIN: u64 = 1 << 20;

/// The lag of one store, behind the leaders of one or more others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lag {
    pub replicas: u64,
    pub bytes: u64,
    /// The part of `bytes` whose leaders' stores have seen it grow for a minute.
    pub growing_bytes: u64,
    /// `None` if the store is not gaining on some leaders.
    pub seconds_left: Option<u64>,
    /// The bytes per second to which writes are slowed for it, or zero.
    pub write_limit: u64,
}

impl Lag {
    /// Adds up the lags of each store.
    pub(crate) fn by_store(lags: impl Iterator<Item = StoreLag>) -> BTreeMap<u64, Lag> {
        let mut sums = BTreeMap::<u64, Lag>::new();
        for of_store in lags {
            let lag = Lag {
                replicas: of_store.replicas,
                bytes: of_store.bytes,
                growing_bytes: of_store.bytes * u64::from(of_store.growing_seconds >= GROWING_SECONDS_MIN),
                seconds_left: of_store.seconds_left,
                write_limit: of_store.write_limit.unwrap_or(0),
            };
            sums.entry(of_store.store.0)
                .and_modify(|sum| *sum = sum.plus(lag))
                .or_insert(lag);
        }
        sums
    }

    fn plus(self, other: Lag) -> Lag {
        Lag {
            replicas: self.replicas + other.replicas,
            bytes: self.bytes + other.bytes,
            growing_bytes: self.growing_bytes + other.growing_bytes,
            seconds_left: self.seconds_left.zip(other.seconds_left).map(|(one, other)| one.max(other)),
            write_limit: self.write_limit + other.write_limit,
        }
    }
}

impl Cluster {
    pub fn lag(&self, store: u64) -> Option<Lag> {
        let lags = self.processes().filter_map(|(.., report)| report.state.lags.get(&store));
        lags.copied().reduce(Lag::plus)
    }
}

pub(super) fn check(cluster: &Cluster, found: &mut Vec<Finding>) {
    let mib = |bytes: u64| ByteSize::mib(bytes.div_ceil(1 << 20));
    for store in cluster.topology.stores.iter().filter(|store| cluster.is_up(store)) {
        let Some(lag) = cluster.lag(store.id).filter(|lag| lag.bytes >= REPORTED_BYTES_MIN) else {
            continue;
        };
        let mut text = format!("{}, which is {} behind", store.label(), mib(lag.bytes));
        if let Some(seconds) = lag.seconds_left {
            text += &format!(" and needs about {}", TimeSpan(Duration::from_secs(seconds)));
        }
        if lag.write_limit > 0 {
            text += &format!(", so writes are slowed to {}/s", mib(lag.write_limit));
        }
        let is_growing = 2 * lag.growing_bytes > lag.bytes;
        let condition = if is_growing {
            Condition::LagGrowing
        } else {
            Condition::StoreCatchingUp
        };
        found.push(Finding::on_node(condition, &store.address, text));
    }
}
