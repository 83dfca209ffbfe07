//! [`Call`]: an admitted request, with its client, its deadline and its memory.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use client::TxnClient;
use net::limits::Reservation;

use crate::failure::{Code, Failure};
use crate::sessions::Session;

/// A response or an event up to this size is limited only by the number of streams.
pub const UNCOUNTED_BYTES: usize = 64 << 10;
/// More JSON than this would keep a network thread from other requests.
const INLINE_BYTES_MAX: usize = 128 << 10;

pub struct Call {
    pub session: Arc<Session>,
    client: TxnClient,
    deadline: MonoTime,
    _admission: Reservation,
    _body: Option<Reservation>,
}

impl Call {
    pub async fn begin(session: Arc<Session>, timeout: Duration, body: Option<Reservation>) -> Result<Call, Failure> {
        let requests = &session.shares.requests;
        Ok(Call {
            deadline: MonoTime::now() + timeout,
            _admission: requests.try_take(1).ok_or_else(|| requests.busy())?,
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

    /// Returns the timestamp that the request names, or else a new one. A future one is no snapshot, because writes can still
    /// commit below it, and `commit` would take those as read.
    pub async fn read_ts(&self, named: Option<Ts>) -> Result<Ts, Failure> {
        match named {
            Some(ts) => self.check_past(ts, "ts").await.map(|()| ts),
            None => self.now().await,
        }
    }

    /// Fails if PD has not yet issued the timestamp in `field`.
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

    async fn now(&self) -> Result<Ts, Failure> {
        let now = self.client().timestamp().await?;
        self.session.newest_ts.fetch_max(now.0, Ordering::Relaxed);
        Ok(now)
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

/// Parses or encodes about `bytes` of JSON, on a blocking thread if that takes long.
pub async fn by_size<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    if bytes <= INLINE_BYTES_MAX {
        return Ok(work());
    }
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| Failure::new(Code::Unavailable, "the node is stopping: use another node"))
}
