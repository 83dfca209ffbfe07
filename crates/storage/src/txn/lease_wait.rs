//! Serves `KvWaitLease`: waits in the [line](super::lease_queues) of a key until that is free.

use std::time::Duration;

use base::{MonoTime, Ts, lease, runtime};
use bytes::Bytes;
use engine::kv;
use proto::kvrpcpb::{WaitLeaseRequest, WaitLeaseResponse};
use txn::Key;
use txn::mvcc::ReadOptions;

use super::lease_queues::Place;
use super::read::region;
use super::{Result, Txn};
use crate::call::Call;
use crate::stamps::NO_TIMESTAMP;

/// The limit of one read of the key.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest wait for an expiry, because timestamps can advance more slowly than this store's clock.
const EXPIRY_WAIT_MIN: Duration = Duration::from_millis(5);
const TOO_MANY_WAITERS: kv::Error = kv::Error::Busy {
    reason: "too many clients wait for locks",
};

impl Txn {
    /// The wait ends before the call's deadline.
    pub async fn wait_lease(&self, call: &Call, request: WaitLeaseRequest) -> Result<WaitLeaseResponse> {
        // A slice would keep the whole message allocated during the wait.
        let (user_key, queues) = (Bytes::copy_from_slice(&request.key), &self.shell.lease_queues);
        let WaitLeaseRequest {
            ticket,
            wait_ms,
            keeps_place,
            leaves,
            ..
        } = { request };
        let key: Key = self.keys(call)?.key(&user_key)?;
        if leaves {
            queues.leave(&key, Ts(ticket));
            return Ok(WaitLeaseResponse::default());
        }
        let ts = self.timestamp_for_waiter(call).await?;
        let (ticket, wait) = match ticket {
            0 => (ts, Duration::ZERO),
            given => (Ts(given), Duration::from_millis(wait_ms)),
        };
        let place = queues.enter(&call.ctx, key, ticket).ok_or(region(TOO_MANY_WAITERS))?;
        let until = call.now + wait.min(call.deadline.since(call.now));
        let response = self.wait_in_line(call, &place, &user_key, ts, until).await;
        if keeps_place {
            place.step_away();
        }
        let mut response = response?;
        if !response.is_free {
            response.ts = ts.0;
        }
        Ok(response)
    }

    /// Every request reads the key once, which checks its region and names the holder.
    async fn wait_in_line(
        &self,
        call: &Call,
        place: &Place,
        key: &Bytes,
        mut ts: Ts,
        until: MonoTime,
    ) -> Result<WaitLeaseResponse> {
        loop {
            let found = self.get(&begin_read(call), key.clone(), ReadOptions::snapshot(ts)).await?;
            let mut response = WaitLeaseResponse::default();
            let mut wake_at = until;
            match found {
                None if place.try_take_grant(ts) => {
                    (response.ts, response.is_free) = (ts.0, true);
                    return Ok(response);
                }
                None => {}
                Some(found) => {
                    // The client needs only the head of another value to reject it.
                    let is_lease = lease::decode_record(&found.value).is_some();
                    let length = if is_lease {
                        found.value.len().min(2 * lease::VALUE_BYTES_MAX)
                    } else {
                        0
                    };
                    (response.is_taken, response.value) = (true, Bytes::copy_from_slice(&found.value[..length]));
                    if !is_lease {
                        return Ok(response);
                    }
                    if let Some(expiry_ms) = found.expires_at.ms() {
                        let left = Duration::from_millis(expiry_ms.saturating_sub(self.expiry_clock().time_of(ts).0));
                        wake_at = runtime::now() + left.max(EXPIRY_WAIT_MIN).min(until.since(runtime::now()));
                    }
                }
            }
            loop {
                if runtime::now() >= until {
                    return Ok(response);
                }
                let is_woken = runtime::timeout_at(wake_at, place.woken()).await.is_some();
                match place.must_read() {
                    None => return Ok(response),
                    Some(true) if is_woken || wake_at < until => break,
                    Some(_) => wake_at = until,
                }
            }
            runtime::reach("lease_waiter_woken");
            ts = self.timestamp_for_waiter(&begin_read(call)).await?;
        }
    }

    async fn timestamp_for_waiter(&self, call: &Call) -> Result<Ts> {
        let ts = self.take_timestamps(1, call.deadline.min(call.now + READ_TIMEOUT)).await;
        ts.ok_or(region(NO_TIMESTAMP))
    }
}

fn begin_read(call: &Call) -> Call {
    let now = runtime::now();
    Call {
        now,
        deadline: now + READ_TIMEOUT,
        ..call.clone()
    }
}
