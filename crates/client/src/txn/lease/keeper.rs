//! Acquires, renews and releases one lease, and decides when it counts as lost.
//!
//! A TTL counts from its commit, which follows the sending of its request. So the keeper trusts a lease for its TTL from that
//! sending, less a margin for a jump of the cluster's clock. With a TTL of 10 s, it renews every 2 s, and reports a loss 7 s after
//! it sent the last successful renewal. A loss is final, even if a renewal succeeds later.

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Ts, runtime};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::taken;
use crate::call::Lane;
use crate::txn::background::SpawnOnDrop;
use crate::{Applied, Check, CommitToken, Error, Hint, Mutation, TxnClient};

/// An election of PD can make keys expire this much early.
const CLOCK_JUMP: Duration = Duration::from_secs(3);
const RENEWALS_PER_TTL: u32 = 5;
/// The longest pause after a failed request.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// One attempt to hold a key.
pub(super) struct Claim {
    pub client: TxnClient,
    pub key: Bytes,
    pub record: Bytes,
    pub ttl: Duration,
}

/// The handle of the task that renews a claim. Dropping it releases the claim in the background.
pub(super) struct Keeper {
    claim: Arc<Claim>,
    status: Arc<Status>,
}

/// The clock is read under the lock, so that [`Keeper::is_held`] never returns true after false.
struct Status {
    state: Mutex<State>,
    ended: CancellationToken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    HeldUntil(MonoTime),
    Lost,
    Dropped,
    /// The caller of [`Keeper::release`] deletes the key. After the other ends, the task does.
    Released,
}

impl Keeper {
    /// Acquires the key, and returns the fencing token too. An attempt that is cancelled still ends, and then drops its keeper.
    pub fn start(claim: Claim) -> impl Future<Output = Result<(Keeper, Ts), Error>> {
        let claim = Arc::new(claim);
        SpawnOnDrop::new(async move {
            let (token, sent) = claim.acquire().await?;
            let status = Arc::new(Status {
                state: Mutex::new(State::HeldUntil(sent + trusted_for(claim.ttl))),
                ended: CancellationToken::new(),
            });
            runtime::spawn(claim.clone().keep(status.clone(), sent));
            Ok((Keeper { claim, status }, token))
        })
    }

    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    pub fn is_held(&self) -> bool {
        let state = self.status.state.lock();
        state.is_held(runtime::now())
    }

    pub fn lost(&self) -> impl Future<Output = bool> + Send + use<> {
        let status = self.status.clone();
        async move {
            status.ended.cancelled().await;
            status.get() == State::Lost
        }
    }

    pub async fn release(&self) -> Result<bool, Error> {
        let was_held = self.status.advance(State::Released);
        if self.status.get() == State::Lost {
            return Ok(false);
        }
        let claim = self.claim.clone();
        if !SpawnOnDrop::new(async move { claim.delete().await }).await? && was_held {
            *self.status.state.lock() = State::Lost;
        }
        Ok(self.status.get() == State::Released)
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.status.advance(State::Dropped);
    }
}

impl Claim {
    pub fn guard(&self) -> Check {
        Check::value(self.key.clone(), self.record.clone())
    }

    /// Returns the fencing token, and when the last successful put was sent.
    async fn acquire(self: &Arc<Self>) -> Result<(Ts, MonoTime), Error> {
        let sent = runtime::now();
        let token = match self.put_if(&self.client, Check::absent(self.key.clone())).await {
            Ok(Applied::Committed { commit_ts, .. }) => commit_ts,
            Ok(Applied::CheckFailed { current, .. }) => {
                return Err(taken(&self.key, &current.map(|entry| entry.value).unwrap_or_default()));
            }
            Err(error) if error.hint() == Hint::Undetermined => {
                return Err(self.give_up(self.client.deadline, error.token().cloned()));
            }
            Err(error) => return Err(error),
        };
        let (now, trusted) = (runtime::now(), trusted_for(self.ttl));
        if now < sent + trusted / 2 {
            return Ok((token, sent));
        }
        // The response was slow, so the key may have expired already.
        match self.renew(now + trusted).await {
            Some(sent) => Ok((token, sent)),
            None => Err(self.give_up(trusted, None)),
        }
    }

    /// Ends an attempt that may have written the key. The caller holds nothing, so its error is an ordinary timeout.
    fn give_up(self: &Arc<Self>, deadline: Duration, unsettled: Option<CommitToken>) -> Error {
        runtime::spawn(self.clone().clean_up(unsettled));
        let (attempts, last) = (1, None);
        Error::DeadlineExceeded {
            deadline,
            attempts,
            last,
        }
    }

    /// Renews the lease until it ends.
    async fn keep(self: Arc<Self>, status: Arc<Status>, mut sent: MonoTime) {
        let trusted = trusted_for(self.ttl);
        let renewals = async {
            loop {
                runtime::sleep((sent + self.ttl / RENEWALS_PER_TTL).since(runtime::now())).await;
                match self.renew(sent + trusted).await {
                    Some(renewed) if status.advance(State::HeldUntil(renewed + trusted)) => sent = renewed,
                    _ => break,
                }
            }
            status.advance(State::Lost);
        };
        tokio::select! {
            biased;
            () = status.ended.cancelled() => {}
            () = renewals => {}
        }
        let end = status.get();
        if end == State::Lost {
            tracing::warn!(ttl = ?self.ttl, "lose a lease");
        }
        if end != State::Released {
            self.clean_up(None).await;
        }
    }

    /// Returns when a successful renewal was sent, or `None` if the record is gone or `deadline` has passed.
    async fn renew(&self, deadline: MonoTime) -> Option<MonoTime> {
        let client = TxnClient {
            lane: Lane::Urgent,
            ..self.client.clone()
        };
        let attempts = async {
            loop {
                let sent = runtime::now();
                match self.put_if(&client, self.guard()).await {
                    Ok(Applied::Committed { .. }) => return Some(sent),
                    Ok(Applied::CheckFailed { .. }) => return None,
                    Err(error) => tracing::warn!(error = %base::log::chain(&error), "retry the renewal of a lease"),
                }
                self.pause().await;
            }
        };
        // After a pause of this process, the response and the timer are both ready.
        runtime::timeout_at(deadline, attempts)
            .await?
            .filter(|_| runtime::now() < deadline)
    }

    /// Frees the key, so that others need not wait for its expiry. An `unsettled` acquisition could apply after the delete.
    async fn clean_up(self: Arc<Self>, unsettled: Option<CommitToken>) {
        let attempt = || async {
            if let Some(token) = &unsettled {
                let _either_way = self.client.outcome(token).await?;
            }
            self.delete().await
        };
        let end = runtime::now() + self.ttl;
        while attempt().await.is_err_and(|error| error.hint() != Hint::Refused) && runtime::now() < end {
            self.pause().await;
        }
    }

    async fn put_if(&self, client: &TxnClient, check: Check) -> Result<Applied, Error> {
        let put = Mutation::put(self.key.clone(), self.record.clone()).with_ttl(self.ttl);
        Box::pin(client.try_apply(vec![check], vec![put])).await
    }

    /// Returns false if the record was already gone.
    async fn delete(&self) -> Result<bool, Error> {
        let delete = self
            .client
            .try_apply(vec![self.guard()], vec![Mutation::delete(self.key.clone())]);
        Ok(matches!(Box::pin(delete).await?, Applied::Committed { .. }))
    }

    async fn pause(&self) {
        runtime::sleep(RETRY_PAUSE_MAX.min(self.ttl / 50)).await;
    }
}

impl State {
    fn is_held(self, now: MonoTime) -> bool {
        matches!(self, State::HeldUntil(until) if now < until)
    }

    /// Changes to `next` and returns true if the lease is held. A lease whose time has passed is lost instead.
    fn advance(&mut self, now: MonoTime, next: State) -> bool {
        let is_held = self.is_held(now);
        if let State::HeldUntil(_) = self {
            *self = if is_held { next } else { State::Lost };
        }
        is_held
    }
}

impl Status {
    fn get(&self) -> State {
        *self.state.lock()
    }

    /// Like [`State::advance`], and wakes those that wait for the end.
    fn advance(&self, next: State) -> bool {
        let mut state = self.state.lock();
        let was_held = state.advance(runtime::now(), next);
        if !matches!(*state, State::HeldUntil(_)) {
            drop(state);
            self.ended.cancel();
        }
        was_held
    }
}

fn trusted_for(ttl: Duration) -> Duration {
    ttl - CLOCK_JUMP.min(ttl * 3 / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_renewal_or_release_finds_the_lease_lost() {
        for next in [State::HeldUntil(MonoTime(30)), State::Released] {
            let mut state = State::HeldUntil(MonoTime(10));
            assert!(state.advance(MonoTime(9), State::HeldUntil(MonoTime(20))));
            assert!(!state.advance(MonoTime(20), next) && !state.advance(MonoTime(21), next));
            assert_eq!(state, State::Lost);
        }
    }

    #[test]
    fn the_margin_covers_a_clock_jump_from_ten_seconds_on() {
        let trusted_ms = [1, 10, 60].map(|seconds| trusted_for(Duration::from_secs(seconds)).as_millis());
        assert_eq!(trusted_ms, [700, 7000, 57_000]);
    }
}
