//! Heartbeats that extend the TTL of a running transaction's primary lock.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::runtime::{self, Spawner};
use base::{MonoTime, Ts};
use bytes::Bytes;
use futures::future::{AbortHandle, abortable};
use proto::kvrpcpb;

use super::Core;
use super::key_error::check;
use crate::Error;
use crate::call::{Call, Lane};
use crate::route::PARTS_AT_ONCE;

/// Other clients may roll a transaction back after this long without a heartbeat. Readers wait at most this long, so it is below
/// the default deadline.
pub(crate) const TTL: Duration = Duration::from_secs(3);
/// The additional TTL for each full request in flight. Heartbeats queue behind those requests in the stores.
const TTL_PER_PART: Duration = Duration::from_millis(500);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Computes the TTL of a transaction's locks.
#[derive(Clone, Copy)]
pub(crate) struct LockTtl {
    begun: MonoTime,
    /// How long the locks stay valid after a heartbeat.
    grace: Duration,
}

impl LockTtl {
    /// Creates the TTL for a transaction whose writes fill `parts` requests.
    pub fn new(begun: MonoTime, parts: usize) -> LockTtl {
        let grace = TTL + TTL_PER_PART * parts.min(PARTS_AT_ONCE) as u32;
        LockTtl { begun, grace }
    }

    /// Returns the TTL of a lock taken now, in milliseconds since the start of the transaction.
    pub fn ttl_ms(self) -> u64 {
        (runtime::now().since(self.begun) + self.grace).as_millis() as u64
    }
}

/// A task that sends heartbeats between a transaction's calls, until it is dropped.
pub(crate) struct TtlManager(AbortHandle);

impl TtlManager {
    /// With `until`, the heartbeats also end at that time.
    pub fn start(core: Arc<Core>, primary: Bytes, start_ts: Ts, ttl: LockTtl, until: Option<MonoTime>) -> TtlManager {
        let (beats, handle) = abortable(async move {
            loop {
                runtime::sleep(HEARTBEAT_INTERVAL).await;
                if until.is_some_and(|until| runtime::now() >= until) {
                    return;
                }
                // Boxed: most transactions end before the first beat.
                Box::pin(core.beat(&primary, start_ts, ttl)).await;
            }
        });
        Spawner::current().spawn(beats);
        TtlManager(handle)
    }
}

/// Sends heartbeats during a commit, without a separate task.
pub(crate) struct CommitHeartbeat(AtomicBool);

impl CommitHeartbeat {
    pub fn new() -> CommitHeartbeat {
        CommitHeartbeat(AtomicBool::new(true))
    }

    /// Resumes or pauses the heartbeats.
    pub fn set(&self, beats: bool) {
        self.0.store(beats, Ordering::Relaxed);
    }

    /// Sends heartbeats until the future is dropped.
    pub async fn beat(&self, core: &Core, primary: &Bytes, start_ts: Ts, ttl: LockTtl) -> Infallible {
        loop {
            runtime::sleep(HEARTBEAT_INTERVAL).await;
            if self.0.load(Ordering::Relaxed) {
                Box::pin(core.beat(primary, start_ts, ttl)).await;
            }
        }
    }
}

impl Drop for TtlManager {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Core {
    /// Makes readers wait for the transaction instead of pushing its commit timestamp. The commit notices a missing lock.
    pub(super) async fn stop_pushes(&self, call: &mut Call, primary: &Bytes, start_ts: Ts) -> Result<(), Error> {
        runtime::reach("pushes_stopped");
        let request = kvrpcpb::TxnHeartBeatRequest {
            primary_lock: primary.clone(),
            start_version: start_ts.0,
            ferrite_stop_pushes: true,
            ..Default::default()
        };
        self.router.single(call, primary, request).await.map(drop)
    }

    async fn beat(&self, primary: &Bytes, start_ts: Ts, ttl: LockTtl) {
        let request = kvrpcpb::TxnHeartBeatRequest {
            primary_lock: primary.clone(),
            start_version: start_ts.0,
            advise_lock_ttl: ttl.ttl_ms(),
            ..Default::default()
        };
        let mut call = Call::begin(ttl.grace, &self.router.jitter);
        call.lane = Lane::Urgent;
        match self.router.single(&mut call, primary, request).await {
            // The primary lock may not exist yet, or may be gone. The transaction's own requests report that.
            Ok(response) => drop(check(response.error)),
            Err(error) => tracing::debug!(%start_ts, error = %base::log::chain(&error), "keep locks alive"),
        }
    }
}
