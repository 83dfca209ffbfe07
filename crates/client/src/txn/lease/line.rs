//! Waits in the store's line for the key of a lease (RFC 53).
//!
//! The first request gets a *ticket*, and the store holds each further one until the key is free for that ticket. The ticket keeps
//! the caller's place across requests, elections and splits.

use std::time::Duration;

use base::level::gates;
use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::WaitLeaseRequest;

use super::taken;
use crate::call::Lane;
use crate::txn::key_error::KeyFailure;
use crate::{Error, Hint, TxnClient};

/// The longest wait of one request.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(300);
/// The pause after a failure doubles between these bounds. The waiter sleeps for half of that to all of it.
const PAUSE_MS_MIN: usize = 10;
const PAUSE_MS_MAX: usize = 400;

/// A caller's place in the line of one key. Dropping it leaves the line.
#[doc(hidden)]
pub struct Place {
    client: TxnClient,
    key: Bytes,
    ticket: Option<Ts>,
    /// True if the store may be keeping the place.
    is_kept: bool,
    began: MonoTime,
    wait: Duration,
    pause_ms: usize,
}

/// What one request has found.
enum Found {
    /// The ID for the attempt.
    Free(Ts),
    /// The record, or nothing if the key is free for another caller.
    Taken(Option<Bytes>),
}

impl TxnClient {
    /// For Ferrite's own interfaces: prepares to wait for up to `wait`. A `ticket` continues an earlier wait.
    #[doc(hidden)]
    pub fn place_in_line(&self, key: Bytes, ticket: Option<Ts>, wait: Duration) -> Place {
        Place {
            client: self.clone(),
            key,
            ticket,
            is_kept: false,
            began: runtime::now(),
            wait,
            pause_ms: PAUSE_MS_MIN,
        }
    }
}

impl Place {
    /// Waits until the caller should try to acquire the key, and returns the ID for its record. After the time for waiting, it
    /// fails with [`Error::Locked`] or with the last temporary error.
    pub async fn wait(&mut self) -> Result<Ts, Error> {
        loop {
            let error = match self.ask().await {
                Ok(Found::Free(id)) => return Ok(id),
                Ok(Found::Taken(Some(record))) => taken(&self.key, &record),
                Ok(Found::Taken(None)) => Error::Locked {
                    key: self.key.clone(),
                    holder: Ts(0),
                },
                Err(error) => error,
            };
            self.pause_after(error).await?;
        }
    }

    pub fn ticket(&self) -> Option<Ts> {
        self.ticket
    }

    /// Ends without leaving the line, because the caller's batch ends its turn.
    pub fn hand_over(mut self) {
        self.is_kept = false;
    }

    /// Returns when the next request is due. Fails with `error` if that is final, or if the time for waiting has passed.
    pub(super) async fn pause_after(&mut self, error: Error) -> Result<(), Error> {
        if !matches!(error.hint(), Hint::Retry | Hint::RetryTransaction) || self.left().is_zero() {
            return Err(error);
        }
        if !matches!(error, Error::Locked { .. }) {
            tracing::warn!(error = %base::log::chain(&error), "retry the acquisition of a lease");
        } else if self.client.pd().has(gates::LEASE_QUEUES) {
            return Ok(());
        }
        let pause = Duration::from_millis((self.pause_ms - self.client.call().draw(self.pause_ms / 2)) as u64);
        self.pause_ms = PAUSE_MS_MAX.min(2 * self.pause_ms);
        runtime::sleep(pause.min(self.left())).await;
        Ok(())
    }

    fn left(&self) -> Duration {
        self.wait.saturating_sub(runtime::now().since(self.began))
    }

    async fn ask(&mut self) -> Result<Found, Error> {
        if !self.client.pd().has(gates::LEASE_QUEUES) {
            return self.read().await;
        }
        let (core, mut call) = (self.client.core.clone(), self.client.call());
        let (router, key) = (&core.router, core.router.form.wire(self.key.clone()));
        let mut response = loop {
            let region = router.region(&mut call, &router.form.boundary(&key)).await?;
            let left = self.left();
            let wait = self.ticket.map_or(Duration::ZERO, |_| left.min(REQUEST_WAIT_MAX));
            let request = WaitLeaseRequest {
                key: key.clone(),
                ticket: self.ticket.map_or(0, |ticket| ticket.0),
                wait_ms: base::expiry::milliseconds(wait),
                keeps_place: wait < left,
                ..Default::default()
            };
            let keeps_place = request.keeps_place;
            if !wait.is_zero() {
                call.wait_up_to(wait + self.client.deadline);
            }
            self.is_kept = true;
            if let Some(response) = router.one_try(&mut call, &region, request).await? {
                self.is_kept = keeps_place || response.is_free;
                break response;
            }
        };
        if let Some(error) = response.error.take() {
            return match KeyFailure::of(*error) {
                // A read resolves the lock of a transaction.
                KeyFailure::Locked(_) => self.read().await,
                failure => Err(failure.into_error(Ts(0), &router.form)),
            };
        }
        self.ticket.get_or_insert(Ts(response.ts));
        Ok(if response.is_free {
            Found::Free(Ts(response.ts))
        } else {
            Found::Taken(response.is_taken.then_some(response.value))
        })
    }

    /// Looks at the key without waiting in line.
    async fn read(&self) -> Result<Found, Error> {
        let present = self.client.present();
        Ok(match present.get(self.key.clone()).await? {
            None => Found::Free(present.ts().await?),
            record => Found::Taken(record),
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket.filter(|_| self.is_kept) else {
            return;
        };
        let (core, mut call) = (self.client.core.clone(), self.client.call());
        let key = core.router.form.wire(self.key.clone());
        let request = WaitLeaseRequest {
            key: key.clone(),
            ticket: ticket.0,
            leaves: true,
            ..Default::default()
        };
        // The same connection keeps it behind the request that it ends.
        call.lane = Lane::Waiting;
        let leave = async move { drop(core.router.single(&mut call, &key, request).await) };
        // Otherwise the others wait a second longer.
        let _best_effort = self.client.core.background.try_run(Box::pin(leave));
    }
}
