//! [`Holders`]: keeps a restore's runs on their stores, and notices those that are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::runtime;
use futures::future::join_all;
use parking_lot::Mutex;
use proto::ferrite_backup::RunIds;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;

use crate::Connections;

/// The sum of both is well below the minute for which a store keeps a run.
const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(15);
/// A store that fails for this long has lost its runs. Sorting again takes longer than a short outage.
const OUTAGE_MAX: Duration = Duration::from_secs(20);

/// The runs of each store.
type Held = Mutex<BTreeMap<u64, BTreeSet<u64>>>;

#[derive(Clone, Copy)]
pub struct Holder {
    pub store_id: u64,
    pub run: u64,
}

/// The runs expire once this is dropped, or the command is killed.
pub struct Holders {
    held: Arc<Held>,
    _renewal: runtime::Task<()>,
}

impl Holders {
    pub fn start(cluster: &Connections) -> Holders {
        let held = Arc::<Held>::default();
        Holders {
            _renewal: runtime::task(keep_renewing(Connections::new(cluster.pd()), held.clone())),
            held,
        }
    }

    pub fn insert(&self, holder: Holder) {
        self.held.lock().entry(holder.store_id).or_default().insert(holder.run);
    }

    pub fn contains(&self, holder: Holder) -> bool {
        self.held
            .lock()
            .get(&holder.store_id)
            .is_some_and(|runs| runs.contains(&holder.run))
    }
}

async fn keep_renewing(cluster: Connections, held: Arc<Held>) {
    let mut failing_since = BTreeMap::new();
    loop {
        runtime::sleep(INTERVAL).await;
        let (stores, mut renewals) = (held.lock().clone(), Vec::new());
        for (store, runs) in stores.into_iter().filter(|(_, runs)| !runs.is_empty()) {
            renewals.push(renew(&cluster, &held, store, runs));
        }
        let started = runtime::now();
        for (store, has_responded) in join_all(renewals).await {
            if has_responded {
                failing_since.remove(&store);
            } else if runtime::now().since(*failing_since.entry(store).or_insert(started)) >= OUTAGE_MAX {
                failing_since.remove(&store);
                held.lock().remove(&store);
            }
        }
    }
}

/// Forgets the runs that the store no longer has. Returns the store, and whether it has responded.
async fn renew(cluster: &Connections, held: &Held, store: u64, runs: BTreeSet<u64>) -> (u64, bool) {
    let request = RunIds {
        runs: runs.iter().copied().collect(),
    };
    let call = move |channel: tls::Channel| async move { BackupStoreClient::new(channel).keep_runs(request).await };
    let kept = runtime::timeout(TIMEOUT, cluster.call_store(store, call)).await;
    let Ok(Ok(kept)) = kept else { return (store, false) };
    let kept = BTreeSet::from_iter(kept.runs);
    held.lock()
        .entry(store)
        .or_default()
        .retain(|run| kept.contains(run) || !runs.contains(run));
    (store, true)
}
