//! Runs the background tasks of a store.

use std::sync::Arc;
use std::time::Duration;

use backup::store::BackupService;
use base::WallTime;
use kv_server::disk::disk_space;
use kv_server::stats::load;
use kv_server::tasks::heartbeat::StoreHeartbeat;
use kv_server::tasks::marks::Witnesses;
use kv_server::tasks::tenants::Enforcer;
use storage::feed::Feeds;
use storage::raw::expiry;
use storage::txn::{gc, sweep};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Base;
use super::adapters::{hot_region_limits, split_hot_region};
use super::backups::Backups;
use super::replication::Replication;
use super::requests::Requests;
use super::rollback;
use crate::status::probes;

/// How long a shutdown waits for its last mark to be synced.
const LAST_MARK_TIMEOUT: Duration = Duration::from_millis(300);

pub struct Tasks {
    heartbeat: StoreHeartbeat,
    heartbeats: JoinHandle<()>,
    others: Vec<JoinHandle<()>>,
}

impl Tasks {
    pub(super) fn spawn(
        base: &Base<'_>,
        replication: &Replication,
        requests: &Requests,
        enforcer: Enforcer,
        feeds: &Arc<Feeds>,
        backups: Backups,
    ) -> Tasks {
        let link = &base.pd.link;
        let heartbeat = StoreHeartbeat {
            link: link.clone(),
            raft: replication.raft.clone(),
            disk: base.disk.files.clone(),
            capacity: base.config.server.capacity,
            reserve: base.config.server.disk_reserve,
            started: WallTime::now(),
            timings: base.config.timings,
            marks: base.registration.marks.clone(),
            limits: watch::Sender::default(),
        };
        let others = vec![
            tokio::spawn(backups.service.clone().sweep_journals()),
            follow_rate_limits(base, replication, backups.service, heartbeat.limits.subscribe()),
            tokio::spawn(probes::watch_store(base.status.readiness.clone(), link.clone())),
            tokio::spawn(gc::run(requests.txn.clone(), requests.cluster.clone())),
            sweep_expired(base, requests),
            sweep_expired_txn_keys(base, requests, feeds),
            split_hot_regions(base, replication),
            watch_disk_space(base, replication),
            tokio::spawn(base.registration.marks.clone().run()),
            tokio::spawn(base.registration.reconcile(link.clone(), base.config.timings.store_heartbeat)),
            watch_for_rollback(base),
            tokio::spawn(replication.old_stores.clone().recheck(link.clone())),
            tokio::spawn(feeds.clone().run()),
            tokio::spawn(base.fingerprint.clone().keep_renewed()),
            tokio::spawn(base.level.clone().run()),
            tokio::spawn(base.clock.clone().run()),
            tokio::spawn(base.disk.encrypted.clone().maintain(base.status.clone())),
            tokio::spawn(backups.imports.sweep()),
            tokio::spawn(enforcer.run(requests.txn.clone(), replication.raft.clone())),
        ];
        Tasks {
            heartbeats: tokio::spawn(heartbeat.clone().run()),
            heartbeat,
            others,
        }
    }

    /// Sends the last heartbeat. Call it before transferring leaders away, or PD would transfer them back.
    pub async fn end_heartbeats(&self) {
        self.heartbeats.abort();
        // PD then notices every copy that was taken while the store ran.
        let _is_late = tokio::time::timeout(LAST_MARK_TIMEOUT, self.heartbeat.marks.advance()).await;
        self.heartbeat.send_final().await;
    }

    pub fn abort(&self) {
        self.heartbeats.abort();
        self.others.iter().for_each(JoinHandle::abort);
    }
}

/// Applies the rate limits of the configuration and PD's store limits whenever they change.
fn follow_rate_limits(
    base: &Base<'_>,
    replication: &Replication,
    backups: BackupService,
    mut store_limits: watch::Receiver<pd::StoreLimits>,
) -> JoinHandle<()> {
    let (outgoing, incoming) = (replication.network.clone(), replication.receiver.clone());
    let (raft, mut changes) = (replication.raft.clone(), base.status.config());
    tokio::spawn(async move {
        changes.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = changes.changed() => backups.set_rate_limit(changes.borrow().backup.rate_limit),
                Ok(()) = store_limits.changed() => {}
                else => return,
            }
            let (config, limits) = (changes.borrow(), *store_limits.borrow());
            raft.set_snapshot_slots(outgoing.set_snapshot_limits(&config.transport, limits.max as usize));
            incoming.set_snapshot_limits(&config.transport, limits.own as usize);
        }
    })
}

fn watch_for_rollback(base: &Base<'_>) -> JoinHandle<()> {
    let (own, link) = (&base.registration, base.pd.link.clone());
    let witnesses = Witnesses::new(link.cluster(), own.id, base.security.dialer.clone());
    tokio::spawn(rollback::watch(own.marks.clone(), link, witnesses, own.stores.clone()))
}

fn sweep_expired(base: &Base<'_>, requests: &Requests) -> JoinHandle<()> {
    let led = requests.cluster.clone();
    let (timestamps, clock) = (base.clock.timestamps(), requests.txn.expiry_clock().clone());
    let time_of = move |ts| clock.time_of(ts);
    let interval = base.config.server.expired_sweep.0;
    tokio::spawn(expiry::run(requests.raw.clone(), led, timestamps, time_of, interval))
}

/// Watches depend on these deletes, so the configuration can only make them more frequent.
fn sweep_expired_txn_keys(base: &Base<'_>, requests: &Requests, feeds: &Feeds) -> JoinHandle<()> {
    let configured = Some(base.config.server.expired_sweep.0).filter(|interval| !interval.is_zero());
    let interval = configured.unwrap_or(Duration::MAX).min(sweep::INTERVAL_MAX);
    tokio::spawn(feeds.sweep().run(requests.cluster.clone(), interval))
}

fn split_hot_regions(base: &Base<'_>, replication: &Replication) -> JoinHandle<()> {
    let current = base.status.config();
    tokio::spawn(load::split_hot_regions(
        replication.loads.clone(),
        move || hot_region_limits(&current.borrow()),
        split_hot_region(replication.raft.clone(), base.pd.splits.clone()),
    ))
}

fn watch_disk_space(base: &Base<'_>, replication: &Replication) -> JoinHandle<()> {
    let watcher = disk_space::Watcher {
        raft: replication.raft.clone(),
        disk: base.disk.files.clone(),
        guard: base.disk.guard.clone(),
        reserve: base.config.server.disk_reserve,
        capacity: base.config.server.capacity,
    };
    tokio::spawn(watcher.run())
}
