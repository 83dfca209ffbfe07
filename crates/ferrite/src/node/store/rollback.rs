//! Notices that a store runs on an old copy of its disk, or that a copy has replaced it. RFC 21 has the design.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use kv_server::disk::fingerprint::Fingerprint;
use kv_server::pd_client::{PdLink, deadline};
use kv_server::tasks::marks::{Marks, Witnesses};
use pd::stores::has_address;
use proto::metapb::Store;
use raftstore::region::quarantine::Quarantine;
use raftstore::store::write_quarantine;
use tracing::error;

use super::copy::Waiter;
use super::disk::Disk;
use crate::failure::Failure;
use crate::node::{STORE, blocking, exit_on_fatal_error};

/// How long a start waits for the other stores. One that is starting too accepts the connection, but does not respond.
const ASK_TIMEOUT: Duration = Duration::from_millis(300);

/// Starts a run of the store, and quarantines its peers if it is behind. Call it before the store registers, which
/// replaces PD's record. `stores` is PD's list.
pub async fn check(waiter: &Waiter<'_>, stores: &[Store], disk: &Disk) -> anyhow::Result<Marks> {
    let Waiter { id, store, link, .. } = *waiter;
    let mut witnesses = Witnesses::new(link.cluster(), id, waiter.security.dialer.clone());
    let (mut ledger, fingerprint) = (disk.log_files.read_ledger()?, Fingerprint::of(&store.dir));
    let ledgers = match store.identity {
        Some(_) if fingerprint.is_copy()? => waiter.ask_all(&ledger, &mut witnesses, stores).await?,
        Some(_) => witnesses.ask(stores, ASK_TIMEOUT).await,
        None => Vec::new(),
    };
    let now = link.timestamp(deadline()).await.context("get a timestamp")?;
    if ledger.start_run(now.0, &witnesses.records(stores, &ledgers)) {
        // The original may only be restarting, and has the better data.
        let is_elsewhere = |other: &&Store| other.id == id.0 && has_address(other) && other.address != store.address;
        if let Some(original) = stores.iter().find(is_elsewhere) {
            let (dir, address) = (store.dir.clone(), original.address.clone());
            return Err(Failure::OutdatedCopy { dir, address }.into());
        }
        let quarantine = Quarantine(link.alloc_ids(1, deadline()).await.context("allocate an id")?);
        let engine = disk.engine.clone();
        blocking(move || write_quarantine(&*engine, quarantine).context("record that the disk was rolled back")).await?;
        error!(
            store_id = id.0,
            "the store's disk was rolled back, so its replicas do not vote until they are rebuilt; see `ferrite ctl status`"
        );
    }
    ledgers.iter().for_each(|(other, theirs)| ledger.observe(*other, theirs));
    let log = disk.log_files.clone();
    let start = move || {
        let marks = Marks::start(log, ledger)?;
        fingerprint.renew();
        Ok(marks)
    };
    blocking(start).await
}

/// Ends the process if a record appears that the store lacks. Its peers are running, so only a new start can quarantine them.
pub async fn watch(marks: Marks, link: Arc<dyn PdLink>, witnesses: Witnesses, stores: Vec<Store>) {
    let record = marks.watch(&*link, witnesses, stores).await;
    let failure = if record.run > marks.latest().run {
        Failure::ReplacedByCopy
    } else {
        Failure::StoreRolledBack
    };
    // If the disk hangs, the store must still stop voting.
    let noted = tokio::task::spawn_blocking(move || marks.set_behind());
    drop(tokio::time::timeout(Duration::from_secs(2), noted).await);
    exit_on_fatal_error(STORE, &failure);
}
