//! Tasks that keep the process's readiness current by watching its contact with the cluster.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use dashboard::{Obstacle, Readiness};
use kv_server::pd_client::PdLink;
use tokio::sync::watch;
use tracing::{info, warn};

/// How long PD may have no leader before a process stops being ready. An election takes one to two seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const MEMBER_INTERVAL: Duration = Duration::from_millis(250);
/// Longer, because each probe is a request to the PD leader.
const STORE_INTERVAL: Duration = Duration::from_secs(2);

/// Watches a PD member until aborted.
pub async fn watch_member(readiness: Arc<Readiness>, pd: pd::Handle) {
    let mut last_contact = MonoTime::now();
    loop {
        let (status, now) = (pd.status(), MonoTime::now());
        // A removed member receives no messages from the leader.
        if status.leader.is_some() || status.removed {
            last_contact = now;
        }
        update(
            &readiness,
            Obstacle::MemberWithoutLeader,
            now.since(last_contact) >= LEADER_TIMEOUT,
        );
        tokio::time::sleep(MEMBER_INTERVAL).await;
    }
}

/// Watches a store until aborted.
pub async fn watch_store(readiness: Arc<Readiness>, link: Arc<dyn PdLink>) {
    loop {
        // Only a leader with a valid lease responds to this. The link retries until the deadline.
        let has_failed = link.is_bootstrapped(MonoTime::now() + LEADER_TIMEOUT).await.is_err();
        update(&readiness, Obstacle::StoreWithoutPd, has_failed);
        tokio::time::sleep(if has_failed { MEMBER_INTERVAL } else { STORE_INTERVAL }).await;
    }
}

/// Watches an entry port until it stops, so that load balancers avoid it while it is cut off.
pub async fn watch_entry(readiness: Arc<Readiness>, mut is_cut_off: watch::Receiver<bool>) {
    while is_cut_off.changed().await.is_ok() {
        readiness.set(Obstacle::EntryCutOff, *is_cut_off.borrow_and_update());
    }
}

fn update(readiness: &Readiness, obstacle: Obstacle, is_present: bool) {
    if !readiness.set(obstacle, is_present) {
        return;
    }
    if is_present {
        warn!(reason = %obstacle, "the process is not ready");
    } else {
        info!(ready = readiness.is_ready(), "restored contact with the PD leader");
    }
}
