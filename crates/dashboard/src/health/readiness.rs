//! The part of the health model that a process knows by itself: whether it is ready, and whether it keeps crashing.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use proto::pdpb::StoreLink;
use serde::{Deserialize, Serialize};

use super::lag::Lag;
use super::writes::WriteState;

/// This many crashes within `CRASH_LOOP_WINDOW_MS` are a crash loop.
pub const CRASH_LOOP_CRASHES: usize = 3;
const CRASH_LOOP_WINDOW_MS: u64 = 10 * 60 * 1000;
const STABLE_MS_MIN: u64 = 60 * 1000;

/// A reason why a process is not ready.
///
/// A full or hung disk and lagging replicas are not among them. The process still serves requests then, and a supervisor that
/// waits for readiness would hold back the restart that repairs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Obstacle {
    #[error("the process is shutting down")]
    ShuttingDown,
    #[error("the process is waiting for its master key")]
    WithoutMasterKey,
    #[error("the {0} is starting")]
    Starting(&'static str),
    #[error("its directory is a copy, so it waits for the nodes that its log names")]
    Copy,
    #[error("the PD member has no leader")]
    MemberWithoutLeader,
    #[error("the store reaches no PD leader")]
    StoreWithoutPd,
    #[error("the entry port is cut off from the cluster")]
    EntryCutOff,
}

/// The process is ready while it has no obstacle.
#[derive(Default)]
pub struct Readiness(Mutex<BTreeSet<Obstacle>>);

impl Readiness {
    /// Adds or removes an obstacle. Returns true if that is a change.
    pub fn set(&self, obstacle: Obstacle, is_present: bool) -> bool {
        let mut obstacles = self.0.lock();
        if is_present {
            obstacles.insert(obstacle)
        } else {
            obstacles.remove(&obstacle)
        }
    }

    pub fn is_ready(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Describes the obstacles.
    pub fn obstacles(&self) -> Vec<String> {
        self.0.lock().iter().map(Obstacle::to_string).collect()
    }
}

/// The present state of a process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeState {
    /// Random. It shows which stores and PD members share a process.
    pub process: u64,
    /// Why the process is not ready.
    pub obstacles: Vec<String>,
    /// The previous run did not shut down gracefully.
    pub has_crashed: bool,
    pub is_crash_looping: bool,
    /// Idle regions that wait for their turn to elect a leader or to catch up.
    pub queued_regions: u64,
    /// The stores whose voters are behind the leaders of this process, by their IDs.
    pub lags: BTreeMap<u64, Lag>,
    /// By the address of the store or PD member.
    pub writes: BTreeMap<String, WriteState>,
    /// How far the clock is ahead of the time that PD acts on. `None` without a PD member.
    pub clock_error_ms: Option<i64>,
    pub are_requests_failing: bool,
    pub are_requests_slow: bool,
    /// The process could not start again.
    pub is_master_key_lost: bool,
    /// For each store of the process: the other stores, and whether the links from and to each are broken. A collector's poll
    /// leaves this out.
    pub links: BTreeMap<u64, Vec<(u64, bool, bool)>>,
}

impl NodeState {
    pub fn set_links(&mut self, store: u64, links: &[StoreLink]) {
        let fields = |link: &StoreLink| (link.store_id, link.is_inbound_broken, link.is_outbound_broken);
        self.links.insert(store, links.iter().map(fields).collect());
    }

    /// Returns the links of a store as its heartbeat has them.
    pub fn links_of(&self, store: u64) -> Vec<StoreLink> {
        let link = |&(store_id, is_inbound_broken, is_outbound_broken)| StoreLink {
            store_id,
            is_inbound_broken,
            is_outbound_broken,
        };
        self.links.get(&store).into_iter().flatten().map(link).collect()
    }
}

/// Decides from the ascending times of a node's crashes. The loop has ended once the node has run for as long as its last
/// crashes took together, and for at least a minute.
pub fn is_crash_loop(crashes_ms: &[u64], now_ms: u64) -> bool {
    crashes_ms
        .last_chunk::<CRASH_LOOP_CRASHES>()
        .is_some_and(|[first, .., last]| {
            let span_ms = last.saturating_sub(*first);
            span_ms <= CRASH_LOOP_WINDOW_MS && now_ms.abs_diff(*last) < span_ms.max(STABLE_MS_MIN)
        })
}
