//! Leases, locks and elections, built on conditional batches.
//!
//! A *lease* is a key with an exact TTL. Its value, the *record*, is `lease:ID:VALUE`. The ID is a timestamp from PD that one
//! attempt to acquire has used, so no two acquisitions have the same record. A *lock* is a lease that callers wait for, and an
//! *election* is a lock whose value others read.
//!
//! | Step | Check | Mutation |
//! |---|---|---|
//! | Acquire | The key is absent | Put the record. The commit timestamp is the fencing token |
//! | Renew | The key has the record | Put the record again |
//! | Release | The key has the record | Delete the key |
//! | Guarded write | The key has the record | The caller's |
//!
//! **Why it is safe.** Every check holds at its commit timestamp, and an acquisition applies at most once. So once a record has
//! expired or was deleted, no delayed request can bring it back. All guarded writes of one holder therefore commit before the next
//! holder's token. None of this depends on the client's clock, which only decides when `keeper` renews and reports a loss.
//!
//! Each attempt first waits in the key's `line`, which is only advice about when to try.

mod keeper;
mod line;

use std::time::Duration;

use base::Ts;
use base::apply::Condition;
use base::lease::{self, VALUE_BYTES_MAX, encode_record};
use bytes::Bytes;

use self::keeper::{Claim, Keeper};
pub use self::line::Place;
use super::{Check, TxnClient};
use crate::Error;

const TTL_MIN: Duration = Duration::from_millis(100);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// The settings of [`TxnClient::lock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseOptions {
    ttl: Duration,
    wait: Duration,
    value: Bytes,
}

/// A lock that this client has acquired. It renews itself until it is released, dropped or lost.
///
/// A process can pause at any moment, and so act after its lease has passed to another. Protect writes to the cluster with
/// [`Lease::guard`], and those to other systems with [`Lease::token`].
#[must_use = "dropping a lease releases it"]
pub struct Lease {
    keeper: Keeper,
    token: Ts,
}

impl Default for LeaseOptions {
    /// A TTL of 10 s, an empty value, and no limit on the wait.
    fn default() -> LeaseOptions {
        LeaseOptions::new(Duration::from_secs(10))
    }
}

impl LeaseOptions {
    /// `ttl` is how long the lease outlives its last renewal, from 100 ms to a day.
    pub fn new(ttl: Duration) -> LeaseOptions {
        let (wait, value) = (Duration::MAX, Bytes::new());
        LeaseOptions { ttl, wait, value }
    }

    /// Starts no attempt after this time. Zero makes one attempt.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> LeaseOptions {
        self.wait = wait;
        self
    }

    /// Sets what [`TxnClient::holder`] returns, such as the address of a leader. It can have 4 KiB.
    #[must_use]
    pub fn value(mut self, value: impl Into<Bytes>) -> LeaseOptions {
        self.value = value.into();
        self
    }

    fn check(&self) -> Result<(), Error> {
        let (ttl, bytes) = (self.ttl, self.value.len());
        let message = if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
            format!("the TTL of a lease is {ttl:?}: expected 100 ms to 24 h")
        } else if bytes > VALUE_BYTES_MAX {
            format!("the value of a lease has {bytes} bytes: expected at most {VALUE_BYTES_MAX}")
        } else {
            return Ok(());
        };
        Err(Error::invalid(message))
    }
}

impl TxnClient {
    /// Waits until `key` is free, and acquires it. It also waits while the cluster is unavailable. Waiters are served in order of
    /// arrival, and a lock is not reentrant. If the future is dropped, anything that it has acquired is released.
    ///
    /// # Errors
    /// After [`LeaseOptions::wait`], it fails with [`Error::Locked`] or with the last temporary error. [`Error::Refused`] can mean
    /// that the key holds other data, or that the client was closed.
    pub async fn lock(&self, key: impl Into<Bytes>, options: LeaseOptions) -> Result<Lease, Error> {
        options.check()?;
        tokio::select! {
            biased;
            () = self.closer.closed() => Err(Error::invalid("the client was closed during the wait for a lock")),
            acquired = Box::pin(self.wait_for_lease(key.into(), &options)) => acquired,
        }
    }

    /// Like [`TxnClient::lock`], but returns `None` instead of waiting.
    pub async fn try_lock(&self, key: impl Into<Bytes>, options: LeaseOptions) -> Result<Option<Lease>, Error> {
        match self.lock(key, options.wait(Duration::ZERO)).await {
            Err(Error::Locked { .. }) => Ok(None),
            acquired => acquired.map(Some),
        }
    }

    /// Returns the [`LeaseOptions::value`] of the lock's current holder, or `None` if the lock is free.
    pub async fn holder(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let entry = self.get_entry(key).await?;
        entry.map(|entry| Ok(decode_record(&entry.value)?.1)).transpose()
    }

    async fn wait_for_lease(&self, key: Bytes, options: &LeaseOptions) -> Result<Lease, Error> {
        let mut place = self.place_in_line(key.clone(), None, options.wait);
        loop {
            let id = place.wait().await?;
            match self.acquire(&key, id, options).await {
                Ok(lease) => {
                    place.hand_over();
                    return Ok(lease);
                }
                Err(error) => place.pause_after(error).await?,
            }
        }
    }

    /// Makes one attempt.
    async fn acquire(&self, key: &Bytes, id: Ts, options: &LeaseOptions) -> Result<Lease, Error> {
        let claim = Claim {
            client: self.clone(),
            key: key.clone(),
            record: encode_record(id, &options.value),
            ttl: options.ttl,
        };
        let (keeper, token) = Keeper::start(claim).await?;
        Ok(Lease { keeper, token })
    }
}

impl Lease {
    /// Returns the fencing token, which is greater than that of every earlier holder in this cluster.
    pub fn token(&self) -> Ts {
        self.token
    }

    /// Returns a check that holds only while the cluster has this lease. Pass it to [`TxnClient::apply`] or
    /// [`Transaction::guard`](super::Transaction::guard).
    pub fn guard(&self) -> Check {
        self.keeper.claim().guard()
    }

    pub fn key(&self) -> &Bytes {
        &self.keeper.claim().key
    }

    /// Returns what the key holds. Another process can guard its writes by passing that to [`Check::value`].
    pub fn record(&self) -> &Bytes {
        &self.keeper.claim().record
    }

    /// Returns false once the lease was released or may be lost, without contacting the cluster. True is only advice.
    pub fn is_held(&self) -> bool {
        self.keeper.is_held()
    }

    /// Waits until the lease is no longer held. Returns true if it was lost, and false if it was released or dropped first.
    pub fn lost(&self) -> impl Future<Output = bool> + Send + use<> {
        self.keeper.lost()
    }

    /// Stops the renewals and frees the lock. Returns false if the lease had been lost. It is safe to repeat.
    ///
    /// # Errors
    /// The cluster has not confirmed the release. The lock is free after its TTL at the latest.
    pub async fn release(&self) -> Result<bool, Error> {
        self.keeper.release().await
    }
}

impl From<&Lease> for Check {
    fn from(lease: &Lease) -> Check {
        lease.guard()
    }
}

impl std::fmt::Debug for Lease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lease").field("token", &self.token).finish_non_exhaustive()
    }
}

/// Returns true for a [`Lease::guard`], also if another process has made it from the record.
pub(super) fn is_guard(check: &Check) -> bool {
    matches!(&check.condition, Condition::Value(value) if lease::decode_record(value).is_some())
}

fn decode_record(record: &Bytes) -> Result<(Ts, Bytes), Error> {
    let decoded = lease::decode_record(record).map(|(id, value)| (id, record.slice_ref(value)));
    decoded.ok_or_else(|| Error::invalid("the key of the lock holds a value that is not a lease: give the lock a key of its own"))
}

/// Returns the error of an attempt that has found `record` in the key.
fn taken(key: &Bytes, record: &Bytes) -> Error {
    match decode_record(record) {
        Ok((holder, _)) => Error::Locked {
            key: key.clone(),
            holder,
        },
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_have_limits() {
        let with_value = |bytes| LeaseOptions::default().value(vec![0; bytes]);
        assert!(with_value(VALUE_BYTES_MAX).check().is_ok());
        for invalid in [
            LeaseOptions::new(Duration::ZERO),
            LeaseOptions::new(Duration::MAX),
            with_value(VALUE_BYTES_MAX + 1),
        ] {
            assert!(invalid.check().is_err(), "{invalid:?}");
        }
    }
}
