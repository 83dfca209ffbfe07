//! [`Heart`]: keeps a transaction's locks from outliving their time.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use proto::kvrpcpb;
use tokio::task::JoinHandle;

use super::Core;
use super::fault::check;
use crate::call::Call;
use crate::route::PARTS_AT_ONCE;

/// Others may end the transaction when nothing was heard of it for so long. Readers wait for that at most, so it is below the usual
/// deadline.
pub(crate) const TTL: Duration = Duration::from_secs(3);
/// And for so much longer with each full request that it has under way: its beats wait behind those, on the connection and in the stores.
const TTL_PER_PART: Duration = Duration::from_millis(500);
const BEAT: Duration = Duration::from_secs(1);

/// How long the locks of a transaction live.
#[derive(Clone, Copy)]
pub(crate) struct Life {
    begun: MonoTime,
    /// From the last sign of life.
    silence: Duration,
}

impl Life {
    /// Of a transaction whose writes fill so many requests.
    pub fn new(begun: MonoTime, parts: usize) -> Life {
        let silence = TTL + TTL_PER_PART * parts.min(PARTS_AT_ONCE) as u32;
        Life { begun, silence }
    }

    /// Time to live of a lock taken now, in milliseconds from the beginning of its transaction.
    pub fn ttl_ms(self) -> u64 {
        (MonoTime::now().since(self.begun) + self.silence).as_millis() as u64
    }
}

/// Beats between the calls of a transaction, until dropped.
pub(crate) struct Heart(JoinHandle<()>);

impl Heart {
    pub fn start(core: Arc<Core>, primary: Bytes, start_ts: Ts, life: Life) -> Heart {
        Heart(tokio::spawn(async move {
            loop {
                tokio::time::sleep(BEAT).await;
                // Boxed: most transactions end before the first beat.
                Box::pin(core.beat(&primary, start_ts, life)).await;
            }
        }))
    }
}

/// The heart of a commit, which beats within it.
pub(crate) struct OwnHeart(AtomicBool);

impl OwnHeart {
    pub fn new() -> OwnHeart {
        OwnHeart(AtomicBool::new(true))
    }

    /// Whether it is to beat.
    pub fn set(&self, beats: bool) {
        self.0.store(beats, Ordering::Relaxed);
    }

    /// Beats for ever.
    pub async fn beat(&self, core: &Core, primary: &Bytes, start_ts: Ts, life: Life) -> Infallible {
        loop {
            tokio::time::sleep(BEAT).await;
            if self.0.load(Ordering::Relaxed) {
                Box::pin(core.beat(primary, start_ts, life)).await;
            }
        }
    }
}

impl Drop for Heart {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Core {
    async fn beat(&self, primary: &Bytes, start_ts: Ts, life: Life) {
        let request = kvrpcpb::TxnHeartBeatRequest {
            primary_lock: primary.clone(),
            start_version: start_ts.0,
            advise_lock_ttl: life.ttl_ms(),
            ..Default::default()
        };
        let mut call = Call::begin(life.silence, &self.router.jitter);
        match self.router.single(&mut call, primary, request).await {
            // The primary may not be there yet, or no more: its own requests tell the user.
            Ok(answer) => drop(check(answer.error)),
            Err(error) => tracing::debug!(%start_ts, error = %base::log::chain(&error), "keep locks alive"),
        }
    }
}
