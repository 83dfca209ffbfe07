//! Store heartbeats, which report liveness, the usage and health of the disks, the links, and an imminent shutdown to PD.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::{ByteSize, MonoTime, Timings, WallTime};
use engine::disk::Disk;
use pd::stores::{SCORE_HEALTHY, SCORE_HUNG, SCORE_SLOW};
use prometheus::{IntGauge, IntGaugeVec};
use proto::pdpb::{StoreStats, TimeInterval};
use raftstore::disk_health::{DiskHealth, DiskState, StoreDisks};
use raftstore::shell::RaftStore;
use raftstore::space::DiskSpace;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tracing::{info, warn};

use crate::disk::disk_space::{Usage, usage};
use crate::pd_client::PdLink;
use crate::pd_client::deadline;
use crate::tasks::marks::Marks;

/// The timeout of the final heartbeat. It is short because it delays the shutdown.
const FINAL_TIMEOUT: Duration = Duration::from_millis(700);
/// The time between two checks of the disks and the links. A change is reported at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A store that gets no response for this long is cut off from PD. An election takes up to three seconds.
const PD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a regular heartbeat waits for the disk usage, which a hung disk may never return.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);

static CAPACITY: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_disk_capacity_bytes",
        "Bytes that the store uses plus bytes available to it. A store with less than 10% free receives no new replicas.",
    )
});

static DISK_STATE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    base::metrics::gauges(
        "ferrite_server_disk_state",
        "State of the disk of the Raft log or of the engine: 0 healthy, 1 slow, 2 hung or failing",
        &["disk"],
    )
});

/// The last known disk usage, and the measurement that has not returned yet.
#[derive(Default)]
struct UsageMeter {
    last: Usage,
    in_flight: Option<JoinHandle<std::io::Result<Usage>>>,
}

/// Sends a store's heartbeats.
#[derive(Clone)]
pub struct StoreHeartbeat {
    pub link: Arc<dyn PdLink>,
    pub raft: RaftStore,
    pub disk: Disk,
    /// `server.capacity`.
    pub capacity: ByteSize,
    /// `server.disk-reserve`.
    pub reserve: ByteSize,
    pub started: WallTime,
    pub marks: Marks,
    pub timings: Timings,
    /// Gets the store limits of each response.
    pub limits: watch::Sender<pd::StoreLimits>,
}

impl StoreHeartbeat {
    /// Sends heartbeats until aborted. A store whose Raft threads are stuck sends none, so that PD reports it as down.
    pub async fn run(self) {
        let changed = Notify::new();
        let heartbeats = async {
            let mut meter = UsageMeter::default();
            loop {
                while self.raft.is_stuck() {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
                let due = MonoTime::now() + self.timings.store_heartbeat;
                let usage = self.measure(&mut meter, USAGE_TIMEOUT).await;
                self.send(usage, false, deadline()).await;
                let _elapsed = tokio::time::timeout(due.since(MonoTime::now()), changed.notified()).await;
            }
        };
        let failover = super::failover::wake_wanted_regions(&*self.link, &self.raft);
        futures::future::join4(heartbeats, failover, self.watch_disks(&changed), self.watch_links(&changed)).await;
    }

    /// Reports that the store is shutting down. PD moves no leaders to it until its next heartbeat.
    pub async fn send_final(&self) {
        let mut meter = UsageMeter::default();
        let usage = self.measure(&mut meter, FINAL_TIMEOUT).await;
        self.send(usage, true, MonoTime::now() + FINAL_TIMEOUT).await;
    }

    /// Notifies `changed` when the state of a disk changes. A store with a hung disk gives up its leaders without PD, which may
    /// share the disk. PD decides about a slow store, because that depends on the other stores.
    async fn watch_disks(&self, changed: &Notify) {
        let (mut disks, mut space) = (StoreDisks::default(), DiskSpace::Enough);
        loop {
            let (new_disks, new_space) = (self.raft.disk_health(), self.raft.disk_space());
            publish("log", disks.log.state, new_disks.log);
            publish("engine", disks.engine.state, new_disks.engine);
            let state = new_disks.worst().state;
            if (state, new_space) != (disks.worst().state, space) {
                self.raft.set_disk_hung(state == DiskState::Hung);
                self.raft.set_disk_slow(state == DiskState::Slow);
                changed.notify_one();
            }
            (disks, space) = (new_disks, new_space);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Notifies `changed` when a link breaks or recovers. A store that reaches no member of PD gives up its leaders.
    async fn watch_links(&self, changed: &Notify) {
        let mut reported = (Vec::new(), false);
        loop {
            self.raft.set_lacks_pd(self.link.unanswered_for() >= PD_TIMEOUT);
            let mut broken = self.raft.links();
            broken.retain(|link| link.is_inbound_broken || link.is_outbound_broken);
            if std::mem::replace(&mut reported, (broken, self.link.is_relayed())) != reported {
                changed.notify_one();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the disk usage, or the last known one if the disk does not answer in time. At most one thread waits for the disk.
    async fn measure<'a>(&self, meter: &'a mut UsageMeter, timeout: Duration) -> &'a Usage {
        let in_flight = meter.in_flight.get_or_insert_with(|| {
            let (raft, disk, capacity) = (self.raft.clone(), self.disk.clone(), self.capacity);
            tokio::task::spawn_blocking(move || usage(&raft, &disk, capacity))
        });
        let outcome = tokio::time::timeout(timeout, in_flight).await;
        if let Ok(measured) = outcome {
            meter.in_flight = None;
            if let Ok(Ok(usage)) = measured {
                meter.last = usage;
            }
        }
        &meter.last
    }

    /// Returns the heartbeat interval, unless it is the default, which PD assumes.
    fn announced_interval(&self) -> Option<TimeInterval> {
        let (interval, now) = (self.timings.store_heartbeat, WallTime::now().seconds());
        (interval != Timings::DEFAULT.store_heartbeat).then(|| TimeInterval {
            start_timestamp: now.saturating_sub(interval.as_secs()),
            end_timestamp: now,
        })
    }

    async fn send(&self, usage: &Usage, is_stopping: bool, deadline: MonoTime) {
        let (regions, _) = self.raft.counts();
        let (used, available) = (usage.used.0, usage.free.0);
        let capacity = used + available;
        CAPACITY.set(i64::try_from(capacity).unwrap_or(i64::MAX));
        let stats = StoreStats {
            store_id: self.raft.store_id().0,
            capacity,
            available,
            used_size: used,
            region_count: regions as u32,
            start_time: self.started.seconds() as u32,
            is_busy: is_stopping || self.raft.disk_space() != DiskSpace::Enough,
            is_stopping,
            interval: self.announced_interval(),
            ferrite_log_mark: Some(self.marks.latest()),
            ferrite_reserve: self.reserve.0,
            ferrite_links: self.raft.links(),
            ferrite_is_relayed: self.link.is_relayed(),
            slow_score: match self.raft.disk_health().worst().state {
                DiskState::Healthy => SCORE_HEALTHY,
                DiskState::Slow => SCORE_SLOW,
                DiskState::Hung => SCORE_HUNG,
            },
            ..StoreStats::default()
        };
        match self.link.store_heartbeat(stats, deadline).await {
            Ok(limits) => self.limits.send_modify(|known| *known = limits),
            Err(error) => warn!(error = %base::log::chain(&error), "store heartbeat to PD failed"),
        }
    }
}

/// Exports the state of a disk, and logs it if it has changed.
fn publish(disk: &str, before: DiskState, health: DiskHealth) {
    DISK_STATE.with_label_values(&[disk]).set(health.state as i64);
    let latency = health.latency;
    match health.state {
        state if state == before => {}
        DiskState::Healthy => info!(disk, "disk is healthy again"),
        DiskState::Slow => warn!(disk, ?latency, "disk is slow: leaders move to faster stores"),
        DiskState::Hung => warn!(
            disk,
            ?latency,
            "disk cannot commit writes or serve reads: giving up leaderships"
        ),
    }
}

#[cfg(test)]
mod tests;
