//! [`Call`]: an admitted request, with its client, its deadline and its memory.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use client::TxnClient;
use net::limits::Reservation;

use crate::failure::{Code, Failure};
use crate::response::Format;
use crate::sessions::Session;

/// A response or an event up to this size is limited only by the number of streams.
pub const UNCOUNTED_BYTES: usize = 64 << 10;
/// More data than this would keep a network thread from other requests.
const INLINE_JSON_BYTES_MAX: usize = 128 << 10;
const INLINE_BINARY_BYTES_MAX: usize = 2 << 20;

pub struct Call {
    pub session: Arc<Session>,
    pub format: Format,
    client: TxnClient,
    deadline: MonoTime,
    _admission: Reservation,
    _body: Option<Reservation>,
}

impl Call {
    pub async fn begin(
        session: Arc<Session>,
        format: Format,
        timeout: Duration,
        body: Option<Reservation>,
    ) -> Result<Call, Failure> {
        Ok(Call {
            format,
            deadline: MonoTime::now() + timeout,
            _admission: session.shares.requests.admit()?,
            _body: body,
            client: session.client(timeout).await?.clone(),
            session,
        })
    }

    /// Returns a client whose deadline is the time that is left.
    pub fn client(&self) -> TxnClient {
        self.client.with_deadline(self.left())
    }

    pub fn left(&self) -> Duration {
        self.deadline.since(MonoTime::now())
    }

    /// Fails if PD has not yet issued the timestamp in `field`. A future one is no snapshot, because writes can still commit below
    /// it, and `commit` would take those as read.
    pub async fn check_past(&self, ts: Ts, field: &str) -> Result<(), Failure> {
        if ts.0 <= self.session.newest_ts.load(Ordering::Relaxed) {
            return Ok(());
        }
        let now = self.now().await?;
        if ts > now {
            let message = format!("{ts} is after the current timestamp, {now}: use one from a response of this cluster");
            return Err(Failure::new(Code::Refused, message).in_field(field));
        }
        Ok(())
    }

    pub async fn now(&self) -> Result<Ts, Failure> {
        Ok(self.session.on_issued(self.client().timestamp().await?))
    }

    /// Starts the deadline again, for the next page of a stream.
    pub fn renew(&mut self, timeout: Duration) {
        self.deadline = MonoTime::now() + timeout;
    }

    /// Counts a response until it is sent. Returns its size instead if there is no memory for it.
    pub fn try_count(&self, body: Vec<u8>) -> Result<Bytes, usize> {
        if body.len() <= UNCOUNTED_BYTES {
            return Ok(body.into());
        }
        let held = self.session.shares.responses.try_take(body.len());
        Ok(held.ok_or(body.len())?.attach(body))
    }
}

/// Parses or encodes about `bytes`, on a blocking thread if that takes long.
pub async fn by_size<T: Send + 'static>(
    format: Format,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let inline_bytes_max = match format {
        Format::Json => INLINE_JSON_BYTES_MAX,
        Format::MessagePack => INLINE_BINARY_BYTES_MAX,
    };
    if bytes <= inline_bytes_max {
        return Ok(work());
    }
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| crate::operations::stopping())
}
