//! [`Client`]: the connections and temporary credentials for one bucket. [`Clients`] shares them between requests.

use std::collections::VecDeque;
use std::sync::Arc;

use base::MonoTime;
use futures::{StreamExt as _, stream};
use object_store::ObjectStore;
use object_store::path::Path;
use parking_lot::Mutex;

use super::connect::Deletes;
use super::{Location, Rejection};
use crate::Result;
use crate::blocking::unblock;

const CLIENTS_MAX: usize = 8;
/// How often a request is signed. `object_store` repeats each signed request while it fails with a transient error.
const SIGNATURES_MAX: usize = 3;

pub struct Client {
    /// The root of the bucket or file system.
    bucket: Location,
    store: Mutex<Arc<dyn ObjectStore>>,
    deletes: Mutex<Deletes>,
}

/// The clients of the latest buckets.
#[derive(Default)]
pub struct Clients(Mutex<VecDeque<Arc<Client>>>);

impl Client {
    pub fn new(location: &Location) -> Result<Arc<Client>> {
        Ok(Arc::new(Client {
            bucket: location.with_path(String::new()),
            store: Mutex::new(location.connect(Deletes::InBulk)?),
            deletes: Mutex::new(Deletes::InBulk),
        }))
    }

    /// Use this only within [`Client::call`].
    pub fn store(&self) -> Arc<dyn ObjectStore> {
        self.store.lock().clone()
    }

    /// Runs `request`, and repeats it if its signature or its credentials are out of date.
    pub async fn call<T, F>(&self, request: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        for _ in 1..SIGNATURES_MAX {
            let used = self.store();
            let error = match request().await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let rejection = Rejection::of(&describe(&error));
            match rejection {
                Some(Rejection::Expired) => self.renew(used).await,
                Some(Rejection::Skewed) => {}
                Some(Rejection::Transient | Rejection::Archived | Rejection::Unsupported) | None => return Err(error),
            }
        }
        request().await
    }

    /// Deletes those of the objects that exist. After a failure, any of them may be gone.
    pub async fn delete(&self, paths: &[Path]) -> object_store::Result<()> {
        let delete = || async {
            let mut outcomes = self.store().delete_stream(stream::iter(paths.to_vec()).map(Ok).boxed());
            while let Some(outcome) = outcomes.next().await {
                match outcome {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        match self.call(delete).await {
            Err(error) if Rejection::of(&describe(&error)) == Some(Rejection::Unsupported) => {
                *self.deletes.lock() = Deletes::Singly;
                self.renew(self.store()).await;
                self.call(delete).await
            }
            deleted => deleted,
        }
    }

    /// A new store asks its provider for new credentials, even if the old ones should still be valid by this machine's clock.
    /// Fixed credentials stay as they are, so the request fails again.
    async fn renew(&self, expired: Arc<dyn ObjectStore>) {
        // Another request may have renewed them already.
        if !Arc::ptr_eq(&expired, &self.store()) {
            return;
        }
        let (bucket, deletes) = (self.bucket.clone(), *self.deletes.lock());
        if let Ok(store) = unblock(move || bucket.connect(deletes)).await {
            *self.store.lock() = store;
        }
    }
}

impl Clients {
    /// Like [`Client::new`], but reuses the client of the same bucket and credentials.
    pub fn connect(&self, location: &Location) -> Result<Arc<Client>> {
        let bucket = location.with_path(String::new());
        if let Some(client) = self.0.lock().iter().find(|client| client.bucket == bucket) {
            return Ok(client.clone());
        }
        let (client, mut clients) = (Client::new(location)?, self.0.lock());
        clients.push_front(client.clone());
        clients.truncate(CLIENTS_MAX);
        Ok(client)
    }

    /// When any of the services last sent or accepted bytes.
    pub fn last_progress(&self) -> Option<MonoTime> {
        self.0
            .lock()
            .iter()
            .filter_map(|client| client.bucket.2.last_progress())
            .max()
    }
}

/// Includes the causes: the error's own message ends at "error sending request", before a refused connection or a bad
/// certificate. The result may contain credentials.
pub fn describe(error: &dyn std::error::Error) -> String {
    let mut reason = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()).map(ToString::to_string) {
        if !reason.contains(&cause) {
            reason = format!("{reason}: {cause}");
        }
    }
    reason
}
