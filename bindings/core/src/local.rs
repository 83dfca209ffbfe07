//! Ties handles to the process that created them.
//!
//! A forked process inherits the memory and the sockets of its parent, but none of the library's threads. A call on an inherited
//! handle could never complete, so it fails at once. Dropping such a handle must do nothing: its locks may have been held during
//! the fork, and a rollback would release the locks of the parent's transaction.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

use crate::Failure;

/// The number of forks between the process that loaded the library and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Invalidates all existing handles. It runs in a forked process.
pub(crate) fn on_fork() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// The state of a handle, or the reason that it could not be created.
pub(crate) struct Local<T> {
    /// `None` only during the drop.
    value: Option<Result<T, Failure>>,
    forks: u64,
}

impl<T> Local<T> {
    pub fn new(value: Result<T, Failure>) -> Arc<Local<T>> {
        Arc::new(Local {
            value: Some(value),
            forks: FORKS.load(Ordering::Relaxed),
        })
    }

    pub fn get(&self) -> Result<&T, Failure> {
        match &self.value {
            Some(value) if !self.is_inherited() => value.as_ref().map_err(Failure::clone),
            _ => Err(Failure::inherited()),
        }
    }

    fn is_inherited(&self) -> bool {
        self.forks != FORKS.load(Ordering::Relaxed)
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.is_inherited() {
            std::mem::forget(self.value.take());
        }
    }
}

/// A handle to a client, which its clones can close.
#[derive(Clone)]
pub(crate) struct Client<C>(Arc<Local<RwLock<Option<C>>>>);

impl<C: Clone> Client<C> {
    pub fn new(client: Result<C, Failure>) -> Client<C> {
        Client(Local::new(client.map(|client| RwLock::new(Some(client)))))
    }

    /// Returns a clone of the client for one call, which continues if the handle is closed.
    pub fn get(&self) -> Result<C, Failure> {
        let client = self.0.get()?.read().expect("the lock is not poisoned");
        client.clone().ok_or_else(Failure::client_closed)
    }

    /// Makes later calls fail. Returns the client, unless it was closed or inherited.
    pub fn take(&self) -> Option<C> {
        self.0.get().ok()?.write().expect("the lock is not poisoned").take()
    }
}
