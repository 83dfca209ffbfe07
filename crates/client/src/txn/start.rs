//! Takes a transaction's start timestamp lazily.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::{MonoTime, Ts, runtime};

use super::reads::Reads;
use super::{Core, Snapshot};
use crate::Error;
use crate::call::Call;
use crate::keys::Pair;
use crate::scan::{Cursor, Pages};

/// The start timestamp, which the first read, lock or commit takes. Clones share it.
#[derive(Clone)]
pub(crate) struct Start {
    core: Arc<Core>,
    deadline: Duration,
    /// An earlier timestamp to use instead of a new one. The snapshot is still a new one.
    pub reserved: Option<Ts>,
    begun: Arc<OnceLock<Begun>>,
}

/// The state of a transaction that has a start timestamp.
pub(crate) struct Begun {
    pub start_ts: Ts,
    /// At `start_ts`, except with [`Start::reserved`] or after [`Start::reading_at`].
    pub snapshot: Snapshot,
    /// The time of the timestamp request. Lock TTLs count from it.
    pub at: MonoTime,
}

impl Start {
    pub fn new(core: Arc<Core>, deadline: Duration) -> Start {
        Start {
            core,
            deadline,
            reserved: None,
            begun: Arc::default(),
        }
    }

    /// Returns `None` if no call has needed the timestamp yet.
    pub fn begun(&self) -> Option<&Begun> {
        self.begun.get()
    }

    /// Returns the same start with a snapshot at the later timestamp `ts`.
    pub fn reading_at(&self, ts: Ts) -> Start {
        let Begun { start_ts, at, .. } = *self.begun().expect("the transaction has a start timestamp");
        let snapshot = Snapshot::new(self.core.clone(), ts, self.deadline);
        Start {
            begun: Arc::new(OnceLock::from(Begun { start_ts, snapshot, at })),
            ..self.clone()
        }
    }

    /// Takes the start timestamp if there is none yet.
    pub async fn take(&self, call: &mut Call) -> Result<&Begun, Error> {
        if let Some(begun) = self.begun.get() {
            return Ok(begun);
        }
        // Hold no lock across the await, because a caller that stops polling would block the others. The first response wins.
        let at = runtime::now();
        let ts = self.core.router.pd.timestamp_within(call).await?;
        let start_ts = self.reserved.unwrap_or(ts);
        let at = at - Duration::from_millis(ts.physical_ms().saturating_sub(start_ts.physical_ms()));
        Ok(self.begun.get_or_init(|| Begun {
            start_ts,
            snapshot: Snapshot::new(self.core.clone(), ts, self.deadline),
            at,
        }))
    }
}

/// The pages of a transaction's snapshot.
pub(super) struct StoredPages {
    pub start: Start,
    /// Learns of the values that expire.
    pub reads: Option<Reads>,
}

impl Pages for StoredPages {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<Pair>, Error> {
        let router = &self.start.core.router;
        let mut call = Call::begin(self.start.deadline, &router.jitter);
        let snapshot = &self.start.take(&mut call).await?.snapshot;
        let pairs = snapshot.page_wire(&mut call, cursor).await?;
        if let Some(reads) = &self.reads {
            reads.on_pairs(&pairs, snapshot.ts());
        }
        router.user_pairs(pairs)
    }
}
