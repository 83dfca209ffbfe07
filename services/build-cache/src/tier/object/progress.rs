//! Timeouts for the requests to an object store. An upload has no deadline, and fails only when it stops making progress.
//!
//! The store's client reports no progress, and accepts only a body that is already in memory. But it holds a second reference to
//! a piece of that body while it waits to write it to the socket. With separately allocated pieces, the last shared one therefore
//! shows how far the upload has come.

use std::time::Duration;

use bytes::Bytes;
use object_store::PutPayload;
use tokio::time::timeout;

use crate::tier::Error;

const PIECE: usize = 64 << 10;
/// What a socket's buffer can hold. It drains without visible progress.
const BUFFERED_MAX: usize = 4 << 20;
/// An upload may seem to stand still for one more timeout for each multiple of this that can be in that buffer.
const BUFFERED_PER_TIMEOUT: usize = 512 << 10;
/// The timeouts for a request that joins or deletes many objects.
const BULK_TIMEOUTS: u32 = 30;

/// The configured timeout.
#[derive(Clone, Copy)]
pub(super) struct Patience(pub Duration);

impl Patience {
    pub async fn request<T>(self, request: impl Future<Output = object_store::Result<T>>) -> Result<T, Error> {
        Ok(timeout(self.0, request).await.map_err(|_| Error::Slow)??)
    }

    pub async fn bulk_request<T>(self, request: impl Future<Output = object_store::Result<T>>) -> Result<T, Error> {
        Patience(self.0 * BULK_TIMEOUTS).request(request).await
    }

    /// Sends `payload` with the request that `start` makes.
    pub async fn upload<T, F>(self, payload: PutPayload, start: impl FnOnce(PutPayload) -> F) -> Result<T, Error>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let payload = into_pieces(payload);
        let stalls_max = payload.content_length().min(BUFFERED_MAX) / BUFFERED_PER_TIMEOUT;
        let mut request = std::pin::pin!(start(payload.clone()));
        let (mut position, mut stalls) = (None, 0);
        while stalls <= stalls_max {
            if let Ok(result) = timeout(self.0, &mut request).await {
                return Ok(result?);
            }
            let before = std::mem::replace(&mut position, payload.as_ref().iter().rposition(|piece| !piece.is_unique()));
            stalls = if position == before { stalls + 1 } else { 0 };
        }
        Err(Error::Slow)
    }
}

fn into_pieces(payload: PutPayload) -> PutPayload {
    payload
        .iter()
        .flat_map(|bytes| bytes.chunks(PIECE))
        .map(Bytes::copy_from_slice)
        .collect()
}
