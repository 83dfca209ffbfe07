//! Sources in a Ferrite cluster. `ferrite:///NAME` is the value whose key is the configured prefix followed by `NAME`.

use std::sync::Arc;

use blob_store::Key;

use super::{FetchOptions, Fetched, SourceError, Validators};
use crate::cluster::Cluster;

/// Reads sources under one key prefix.
pub struct Ferrite {
    cluster: Arc<Cluster>,
    prefix: String,
}

impl Ferrite {
    /// Returns `None` if there is no cluster or `prefix` is empty.
    pub fn new(cluster: Option<Arc<Cluster>>, prefix: &str) -> Option<Ferrite> {
        let cluster = cluster.filter(|_| !prefix.is_empty())?;
        Some(Ferrite {
            cluster,
            prefix: prefix.to_owned(),
        })
    }

    /// Reads the value for `name`. Values cannot be read in part, so a request for a prefix returns the whole value.
    pub async fn fetch(&self, name: &str, fetch_options: &FetchOptions<'_>) -> Result<Fetched, SourceError> {
        let name = name.trim_start_matches('/');
        if name.is_empty() {
            return Err(SourceError::Address("the name is empty".into()));
        }
        let key = format!("{}{name}", self.prefix);
        let read = async { self.cluster.client().await?.get(key).await };
        let value = read
            .await
            .map_err(|error| SourceError::Down(base::log::chain(&error).to_string()))?;
        let bytes = value.ok_or(SourceError::NotFound)?;
        let total = bytes.len() as u64;
        if total > fetch_options.bytes_max {
            return Err(SourceError::TooLarge {
                max: fetch_options.bytes_max,
            });
        }
        let validators = Validators {
            etag: Some(format!("\"{}\"", &Key::sha256(&bytes).to_string()[..32])),
            ..Validators::default()
        };
        if fetch_options.known.is_some_and(|known| known.etag == validators.etag) {
            return Ok(Fetched::Unchanged(validators));
        }
        Ok(Fetched::Found {
            bytes,
            validators,
            total: Some(total),
        })
    }
}
