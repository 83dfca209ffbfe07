//! Receives the body of a request, within limits on its size, its memory and its speed.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, HttpBody as _};
use axum::http::{HeaderMap, StatusCode, header};
use futures::StreamExt as _;
use net::limits::Reservation;
use tokio::time::{Instant, timeout, timeout_at};

use crate::budget::Share;
use crate::failure::{Code, Failure};

pub const BYTES_MAX: usize = 256 << 20;
/// A body of unknown length reserves this much memory, so it cannot be larger. It fits the largest default value in hexadecimal.
const CHUNKED_BYTES_MAX: usize = 20 << 20;
/// A body up to this size is limited only by the number of requests.
pub const UNCOUNTED_BYTES: usize = 16 << 10;
/// A caller has stalled if it takes longer than [`STEP_TIMEOUT`] to send this much.
pub const STEP_BYTES: usize = 64 << 10;
pub const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A body that is being received.
pub struct Upload {
    chunks: BodyDataStream,
    /// From `Content-Length`.
    length: Option<usize>,
    /// False after the body's end, and while the caller waits for `100 Continue`.
    is_arriving: bool,
}

impl Upload {
    pub fn new(body: Body, headers: &HeaderMap) -> Upload {
        Upload {
            length: body.size_hint().exact().map(|length| length as usize),
            is_arriving: !body.is_end_stream() && !headers.contains_key(header::EXPECT),
            chunks: body.into_data_stream(),
        }
    }

    /// Returns the body, and the memory that its request must keep. It waits for that memory for up to `patience`.
    pub async fn read(&mut self, share: &Share, patience: Duration) -> Result<(Vec<u8>, Option<Reservation>), Failure> {
        let bytes_max = if self.length.is_some() { BYTES_MAX } else { CHUNKED_BYTES_MAX };
        check_length(self.length.unwrap_or(0), bytes_max)?;
        let (mut body, mut memory, mut deadline) = (Vec::new(), None, Instant::now() + STEP_TIMEOUT);
        self.is_arriving = true;
        while let Some(chunk) = timeout_at(deadline, self.chunks.next()).await.map_err(|_| stalled())? {
            let chunk = chunk.map_err(|error| Failure::invalid(format!("the body is incomplete: {error}")))?;
            let length = body.len() + chunk.len();
            check_length(length, bytes_max)?;
            // All at once, because bodies that each hold a part could wait for each other.
            let needs_memory = length > UNCOUNTED_BYTES && memory.is_none();
            if needs_memory {
                memory = Some(share.take(self.length.unwrap_or(bytes_max), patience).await?);
                body.reserve_exact(self.length.unwrap_or(0));
            }
            if needs_memory || length / STEP_BYTES > body.len() / STEP_BYTES {
                deadline = Instant::now() + STEP_TIMEOUT;
            }
            body.extend_from_slice(&chunk);
        }
        self.is_arriving = false;
        Ok((body, memory))
    }

    /// Reads the rest in the background. Closing the connection while the caller still sends would reset it, and lose the response.
    pub fn discard(mut self) {
        if self.is_arriving {
            let drain = async move { while let Some(Ok(_)) = self.chunks.next().await {} };
            tokio::spawn(timeout(STEP_TIMEOUT, drain));
        }
    }
}

pub fn check_length(bytes: usize, bytes_max: usize) -> Result<(), Failure> {
    if bytes <= bytes_max {
        return Ok(());
    }
    let message = format!("has at least {bytes} bytes, and the limit is {bytes_max}: divide the request");
    Err(Failure::new(Code::TooLarge, message).in_field("body"))
}

fn stalled() -> Failure {
    let message = format!("less than {STEP_BYTES} bytes of the body arrived in {STEP_TIMEOUT:?}: send it again");
    Failure::invalid(message).with_status(StatusCode::REQUEST_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::budget::Budgets;

    #[tokio::test]
    async fn an_endless_body_is_cut_off_and_frees_its_memory() {
        let share = Budgets::new(0).shares().bodies;
        let chunk = Bytes::from(vec![b' '; 1 << 20]);
        let endless = Body::from_stream(futures::stream::repeat(chunk).map(std::io::Result::Ok));
        let outcome = Upload::new(endless, &HeaderMap::new()).read(&share, Duration::ZERO).await;
        assert_eq!(outcome.expect_err("too large").code(), Code::TooLarge);
        assert!(share.try_take(usize::MAX).is_some());
    }
}
