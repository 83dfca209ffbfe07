//! A blob that is open for reading, from the local store or directly from a tier.

use std::sync::Arc;

use blob_store::Blob;
use bytes::Bytes;
use futures::TryStreamExt as _;

use super::blocking;
use crate::error::Error;
use crate::tier::Relay;

/// The source of a blob's content.
pub enum Download {
    Stored(Arc<Blob>),
    /// A tier has the blob, but the local store cannot take it.
    Relayed(Box<Relay>),
}

impl Download {
    pub fn content_len(&self) -> u64 {
        match self {
            Download::Stored(blob) => blob.len(),
            Download::Relayed(relay) => relay.content_len(),
        }
    }

    /// Reads up to `len` leading bytes, at most 1 MiB, and leaves the download usable.
    pub async fn read_start(&mut self, len: usize) -> Result<Bytes, Error> {
        match self {
            Download::Stored(blob) => read_stored(blob.clone(), len as u64).await,
            Download::Relayed(relay) => Ok(relay.first_bytes(len)),
        }
    }

    /// Reads the whole content, which must be known to be small. Returns `None` if the tier fails, which is a miss.
    pub async fn read_whole(self) -> Result<Option<Bytes>, Error> {
        match self {
            Download::Stored(blob) => read_stored(blob, u64::MAX).await.map(Some),
            Download::Relayed(relay) => {
                let pieces = relay.range(0, u64::MAX).try_collect::<Vec<Bytes>>().await;
                Ok(pieces.ok().map(|pieces| pieces.concat().into()))
            }
        }
    }
}

/// Reads up to `len` leading bytes.
async fn read_stored(blob: Arc<Blob>, len: u64) -> Result<Bytes, Error> {
    let len = len.min(blob.len());
    let mut cursor = blob.range(0, len);
    match cursor.next(false)? {
        blob_store::Step::Data(piece) if piece.len() as u64 == len => Ok(piece),
        blob_store::Step::End => Ok(Bytes::new()),
        _ => {
            drop(cursor);
            let read = move || {
                let mut cursor = blob.range(0, len);
                let mut all = Vec::with_capacity(len as usize);
                while let blob_store::Step::Data(piece) = cursor.next(true)? {
                    all.extend_from_slice(&piece);
                }
                Ok::<_, blob_store::Error>(Bytes::from(all))
            };
            blocking(read).await
        }
    }
}
