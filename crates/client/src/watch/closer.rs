//! Ends the watches of a client when it is closed.

use std::sync::Arc;

use futures::FutureExt as _;
use tokio::sync::Notify;

/// Closing a connected client ends all its watches. Closing a handle that was derived from it, for example with another deadline,
/// ends only the watches of that handle. Clones count as the same handle.
#[derive(Clone, Default)]
pub(crate) struct Closer {
    client: Arc<Notify>,
    derived: Option<Arc<Notify>>,
}

impl Closer {
    /// Returns the closer for a derived handle.
    pub fn derive(&self) -> Closer {
        Closer {
            client: self.client.clone(),
            derived: Some(Arc::default()),
        }
    }

    /// Ends the watches that have been started so far.
    pub fn close(&self) {
        self.own().notify_waiters();
    }

    /// Returns a future that completes when this handle or its client is closed from now on.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let [own, client] = [self.own(), &self.client].map(|notify| Box::pin(notify.clone().notified_owned()));
        futures::future::select(own, client).map(drop)
    }

    fn own(&self) -> &Arc<Notify> {
        self.derived.as_ref().unwrap_or(&self.client)
    }
}
