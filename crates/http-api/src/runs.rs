//! Keeps the runs that have a turn or a hold, or that have had a conflict, between their requests. All others cost nothing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{CommitToken, KeyRange, RemoteRun};
use net::limits::Reservation;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::call::Call;
use crate::failure::Failure;
use crate::request::RunId;
use crate::response::Reply;

/// A run ends after this time without a request. No turn lasts longer.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The runs of a session.
#[derive(Default)]
pub struct Runs(Mutex<HashMap<RunId, Kept>>);

struct Kept {
    run: RemoteRun,
    _admission: Reservation,
    _expiry: AbortOnDropHandle<()>,
}

/// What the first request of an attempt reads.
#[derive(Clone, Copy)]
pub enum FirstRead<'a> {
    Keys(&'a [Bytes]),
    /// True for a reverse scan.
    Scan(&'a KeyRange, bool),
}

impl Runs {
    /// Ends the run that holds locks for `token`.
    pub fn end_hold(&self, token: &CommitToken) {
        self.0.lock().retain(|_, kept| kept.run.hold() != Some(token));
    }

    fn take(&self, id: RunId) -> Option<RemoteRun> {
        self.0.lock().remove(&id).map(|kept| kept.run)
    }
}

/// Returns the run for the time of one request. It is a new one if the node does not have it.
pub fn take(call: &Call, id: RunId) -> RemoteRun {
    call.session.runs.take(id).unwrap_or_else(|| RemoteRun::new(&call.client()))
}

/// Returns false if the run was dropped, because it has no state or the caller has too many.
pub fn keep(call: &Call, id: RunId, run: RemoteRun) -> bool {
    let Some(_admission) = run.has_state().then(|| call.session.shares.waits.try_take(1)).flatten() else {
        return false;
    };
    let session = Arc::clone(&call.session);
    let _expiry = AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::time::sleep(IDLE_MAX).await;
        session.runs.take(id);
    }));
    call.session.runs.0.lock().insert(
        id,
        Kept {
            run,
            _admission,
            _expiry,
        },
    );
    true
}

/// Returns true if the node keeps the run.
pub async fn before_first_read(call: &Call, id: RunId, read: FirstRead<'_>) -> bool {
    let run = take(call, id);
    match read {
        FirstRead::Keys(keys) => run.before_get(keys, call.left()).await,
        FirstRead::Scan(range, is_reverse) => run.before_scan(range, is_reverse, call.left()).await,
    }
    keep(call, id, run)
}

pub async fn end(call: &Call, id: RunId) -> Result<Reply, Failure> {
    if let Some(run) = call.session.runs.take(id) {
        run.end().await;
    }
    Ok(call.format.small(&serde_json::json!({})))
}
