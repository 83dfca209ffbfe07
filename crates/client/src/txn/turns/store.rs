//! The turn that clients queue for: a pessimistic lock on a key next to the subject, which is never written.
//!
//! The store keeps such a lock in memory, and passes it to the waiter with the oldest timestamp, the *ticket*. Reads ignore it. It
//! has no heartbeats, so it expires after its term.

use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::{self, LockInfo};

use super::TERM_MAX;
use crate::Error;
use crate::call::Call;
use crate::txn::Core;
use crate::txn::key_error::KeyFailure;
use crate::txn::resolve::Purpose;
use crate::txn::txn_status::is_lock_expired;

const KEY_SUFFIX: &[u8] = b"\0ferrite-turn";
/// The longest wait of one request. The lock's TTL must include it.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// A store with too many waiters responds at once.
const WAIT_MIN: Duration = Duration::from_millis(50);

pub(super) struct TurnReply {
    pub ticket: Ts,
    pub is_granted: bool,
    /// False only if the turn was free at the ticket's first request.
    pub has_waited: bool,
}

impl Core {
    /// Waits briefly for the turn of `subject`, which then lasts for `term`. If it is not granted, repeat the request with the ticket to
    /// keep the place in the queue. A term of zero is a probe, which does not wait.
    pub(super) async fn request_turn(
        &self,
        call: &mut Call,
        subject: &[u8],
        ticket: Option<Ts>,
        term: Duration,
    ) -> Result<TurnReply, Error> {
        let (began, now) = (runtime::now(), self.router.pd.timestamp_within(call).await?);
        let (is_first, ticket) = (ticket.is_none(), ticket.map_or(now, |ticket| ticket.min(now)));
        let reply = |is_granted, has_waited| TurnReply {
            ticket,
            is_granted,
            has_waited,
        };
        let mut request = lock_request(key_of(subject), ticket, now, WAIT_MAX + term.min(TERM_MAX));
        if is_first && self.lock_turn(call, request.clone()).await?.is_none() {
            return Ok(reply(true, false));
        }
        if term.is_zero() {
            return Ok(reply(false, true));
        }
        runtime::reach("turn_awaited");
        request.wait_timeout = WAIT_MAX.min(call.left() / 2).as_millis().max(1) as i64;
        match self.lock_turn(call, request).await? {
            None => return Ok(reply(true, true)),
            Some(lock) if is_lock_expired(lock.lock_version, lock.lock_ttl, now) => {
                Box::pin(self.resolve(call, vec![lock], Purpose::Write)).await?;
            }
            Some(_) if runtime::now() < began + WAIT_MIN => runtime::sleep(WAIT_MIN.min(call.left())).await,
            Some(_) => {}
        }
        Ok(reply(false, true))
    }

    pub(super) async fn end_turn(&self, call: &mut Call, subject: &[u8], ticket: Ts) -> Result<(), Error> {
        self.pessimistic_rollback(call, vec![key_of(subject)], ticket, Ts::MAX).await
    }

    /// Returns the lock that is in the way.
    async fn lock_turn(&self, call: &mut Call, request: kvrpcpb::PessimisticLockRequest) -> Result<Option<LockInfo>, Error> {
        let (key, ticket) = (request.primary_lock.clone(), Ts(request.start_version));
        let mut response = self.router.single(call, &key, request).await?;
        match response.errors.pop().map(KeyFailure::of) {
            None => Ok(None),
            Some(KeyFailure::Locked(lock)) => Ok(Some(*lock)),
            Some(failure) => Err(failure.into_error(ticket, &self.router.form)),
        }
    }
}

fn key_of(subject: &[u8]) -> Bytes {
    [subject, KEY_SUFFIX].concat().into()
}

/// Returns a request that does not wait, for a lock that expires `ttl` after `now`.
fn lock_request(key: Bytes, ticket: Ts, now: Ts, ttl: Duration) -> kvrpcpb::PessimisticLockRequest {
    kvrpcpb::PessimisticLockRequest {
        mutations: vec![kvrpcpb::Mutation {
            op: kvrpcpb::Op::PessimisticLock.into(),
            key: key.clone(),
            ..Default::default()
        }],
        primary_lock: key,
        start_version: ticket.0,
        for_update_ts: now.0,
        lock_ttl: now.physical_ms() - ticket.physical_ms() + ttl.as_millis() as u64,
        is_first_lock: true,
        wait_timeout: -1,
        wake_up_mode: kvrpcpb::PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
        ..Default::default()
    }
}
