//! Tells metrics how the whole cluster is: on every member of the placement driver whether one leads, on that one what `ferrite ctl rule check`
//! would find.

use std::time::Duration;

use bytes::Bytes;
use pd::{ClusterRequest, Fault, Handle, Liveness, Reply, StoreView, metrics};
use proto::metapb::StoreState;

use crate::service::ask;

/// Often enough for alerts that wait a minute, seldom enough to look at every region.
const EVERY: Duration = Duration::from_secs(10);
/// Regions that are looked at together: whoever wants a timestamp waits meanwhile.
const LOOK: usize = 200;

/// How many there are of each; none on a member that does not lead.
#[derive(Default)]
struct Troubles {
    silent_stores: i64,
    regions_down: i64,
    regions_lacking: i64,
}

/// Looks around until aborted.
pub async fn watch(handle: Handle) {
    let mut rounds = tokio::time::interval(EVERY);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let status = handle.status();
        // One that was taken out hears of no leader.
        metrics::LEADER_KNOWN.set(i64::from(status.leader.is_some() || status.removed));
        let found = match status.leads() {
            true => look(&handle).await.unwrap_or_default(),
            false => Troubles::default(),
        };
        metrics::SILENT_STORES.set(found.silent_stores);
        metrics::REGIONS_DOWN.set(found.regions_down);
        metrics::REGIONS_LACKING.set(found.regions_lacking);
    }
}

/// Errors while the cluster is not bootstrapped, or when another member comes to lead.
async fn look(handle: &Handle) -> Result<Troubles, pd::Error> {
    let is_silent = |view: &&StoreView| view.liveness != Liveness::Up && view.store.state() != StoreState::Tombstone;
    let mut found = match ask(handle, ClusterRequest::AllStores).await? {
        Reply::Stores(stores) => Troubles {
            silent_stores: stores.iter().filter(is_silent).count() as i64,
            ..Troubles::default()
        },
        other => unreachable!("unexpected reply type: {other:?}"),
    };
    let mut next = Some(Bytes::new());
    while let Some(start) = next {
        let report = match ask(handle, ClusterRequest::CheckRules { start, limit: LOOK }).await? {
            Reply::RulesChecked(report) => report,
            other => unreachable!("unexpected reply type: {other:?}"),
        };
        for (_, fault) in &report.faults {
            match fault {
                Fault::NoMajority | Fault::Untold { .. } => found.regions_down += 1,
                Fault::LacksPeer { .. } | Fault::Lags { .. } => found.regions_lacking += 1,
                // Such regions serve, and have all their copies.
                Fault::Borders | Fault::SparePeer { .. } | Fault::Learner | Fault::Leader { .. } => {}
            }
        }
        next = report.next;
    }
    Ok(found)
}
