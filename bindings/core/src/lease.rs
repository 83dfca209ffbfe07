//! A lease as a handle.

use std::sync::Arc;

use bytes::Bytes;

use crate::local::Local;
use crate::{Outcome, Reply};

/// A lease. Freeing its last handle releases it in the background. A forked process neither holds nor releases its parent's.
#[derive(Clone)]
pub struct Lease {
    lease: Arc<Local<client::Lease>>,
    pub token: u64,
    /// A guard checks that `key` has the value `record`.
    pub key: Bytes,
    pub record: Bytes,
}

impl Lease {
    pub(crate) fn new(lease: client::Lease) -> Lease {
        Lease {
            token: lease.token().0,
            key: lease.key().clone(),
            record: lease.record().clone(),
            lease: Local::new(Ok(lease)),
        }
    }

    pub fn is_held(&self) -> bool {
        self.lease.get().is_ok_and(client::Lease::is_held)
    }

    /// Waits for the end of the lease, without a deadline. Returns a [`Reply::Flag`] that is false if it was released or freed.
    pub fn lost(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let lost = self.lease.get().map(client::Lease::lost);
        async move { Ok(Reply::Flag(lost?.await)) }
    }

    /// Returns a [`Reply::Flag`] that is false if the lease had been lost.
    pub fn release(&self) -> impl Future<Output = Outcome> + Send + use<> {
        let lease = self.lease.clone();
        async move { Ok(Reply::Flag(lease.get()?.release().await?)) }
    }
}
