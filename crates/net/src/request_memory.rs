//! The memory budget of the `Tikv` service's requests, which count from their length prefix until they have finished.
//!
//! # Rule
//!
//! A message is read only while less than the budget is reserved, so memory is bounded by the budget plus one message. Short and
//! long messages have separate parts of the budget, so that a few large writes do not delay all other requests.
//!
//! - A `BatchCommands` stream waits for memory, and HTTP/2 flow control blocks its client. The server could not reject the
//!   commands of a message without reading it.
//! - A unary request is discarded and rejected as busy. Waiting calls would fill their connection's window, and so block the
//!   calls whose memory they wait for.
//! - A client that stops in the middle of a message loses its call once the budget is used up.
//!
//! Waiting streams have no order, because a stream is not polled while its client does not read, and would block those behind it.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _};
use prometheus::IntGauge;
use proto::incoming::{Memory, Messages, Meter, Reading};
use tokio::sync::Notify;
use tonic::Status;

/// Counts the unary requests of a service.
pub const METER: Meter = Meter {
    uncounted_bytes: UNCOUNTED_BYTES,
    read: read_unary,
};

/// The reason in the `ServerIsBusy` error for [`Memory::Denied`].
pub const BUSY_REASON: &str = "too many large requests are in flight";

/// Messages up to this size are limited only by their number.
const UNCOUNTED_BYTES: usize = 4 << 10;
const SHORT_BYTES_MAX: usize = 64 << 10;
/// A client has stalled if it takes longer than [`STEP_TIMEOUT`] to send this much of a message.
const STEP_BYTES: usize = 256 << 10;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The budget covers this many HTTP/2 stream windows, as far as their bounds allow.
const WINDOWS: usize = 128;
const WINDOW_MIN: usize = 256 << 10;
const WINDOW_MAX: usize = 2 << 20;

static PROCESS: Budget = Budget::new(1 << 30, STEP_TIMEOUT);
static HELD: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_request_bytes",
        "Bytes of requests that are being received or have not finished.",
    )
});

/// An encoded batch, and its memory unless it is too short to count. Each of its commands must keep the memory until it has
/// finished.
pub struct Metered {
    pub message: Bytes,
    pub memory: Option<Arc<Reservation>>,
}

/// Bytes that count against the budget until this is dropped.
pub struct Reservation {
    pool: &'static Pool,
    bytes: usize,
}

struct Budget {
    short: Pool,
    long: Pool,
}

struct Pool {
    bytes_max: AtomicUsize,
    held: AtomicUsize,
    step_timeout: Duration,
    /// Wakes all waiting streams when `held` falls below `bytes_max`.
    freed: Notify,
}

/// Sets the memory of all requests in the process. Call it before serving requests.
pub fn set_budget(bytes: usize) {
    let (short, long) = divide(bytes);
    PROCESS.short.bytes_max.store(short, Ordering::Relaxed);
    PROCESS.long.bytes_max.store(long, Ordering::Relaxed);
}

/// Returns the bytes in flight on one HTTP/2 stream. A stream that is not read holds this much outside the budget.
pub(crate) fn stream_window() -> u32 {
    ((PROCESS.short.bytes_max() + PROCESS.long.bytes_max()) / WINDOWS).clamp(WINDOW_MIN, WINDOW_MAX) as u32
}

/// Reads each batch once there is memory for it.
pub fn metered(messages: Messages) -> BoxStream<'static, Result<Metered, Status>> {
    // Boxed, because the state moves twice for each message.
    futures::stream::try_unfold(Box::new(messages), |mut messages| async move {
        let Some((message, memory)) = PROCESS.read_batch(&mut messages).await? else {
            return Ok::<_, Status>(None);
        };
        let memory = memory.map(Arc::new);
        Ok(Some((Metered { message, memory }, messages)))
    })
    .boxed()
}

fn read_unary(messages: &mut Messages, length: usize) -> Reading<'_> {
    Box::pin(PROCESS.read_unary(messages, length))
}

/// Returns the parts of a budget for short and for long messages.
const fn divide(bytes: usize) -> (usize, usize) {
    (bytes / 4, bytes - bytes / 4)
}

impl Budget {
    const fn new(bytes: usize, step_timeout: Duration) -> Budget {
        let (short, long) = divide(bytes);
        Budget {
            short: Pool::new(short, step_timeout),
            long: Pool::new(long, step_timeout),
        }
    }

    fn pool(&self, bytes: usize) -> &Pool {
        if bytes <= SHORT_BYTES_MAX { &self.short } else { &self.long }
    }

    async fn read_unary(&'static self, messages: &mut Messages, length: usize) -> Result<(Bytes, Memory), Status> {
        let Some(reservation) = self.pool(length).try_reserve(length) else {
            messages.skip().await?;
            messages.finish().await?;
            return Ok((Bytes::new(), Memory::Denied));
        };
        let message = reservation.read(messages).await?;
        reservation.unless_stalled(messages.finish()).await?;
        let reservation = if message.len() > length {
            // It was compressed.
            drop(reservation);
            self.pool(message.len()).try_reserve(message.len())
        } else {
            Some(reservation)
        };
        Ok(match reservation {
            Some(reservation) => (message, Memory::Reserved(Arc::new(reservation))),
            None => (Bytes::new(), Memory::Denied),
        })
    }

    async fn read_batch(&'static self, messages: &mut Messages) -> Result<Option<(Bytes, Option<Reservation>)>, Status> {
        let Some(length) = messages.next_length().await? else {
            return Ok(None);
        };
        if length <= UNCOUNTED_BYTES && !messages.is_compressed() {
            return Ok(Some((messages.take().await?, None)));
        }
        // Boxed, so that its timers do not enlarge the read of every short message.
        let (message, reservation) = Box::pin(self.read_counted(messages, length)).await?;
        Ok(Some((message, Some(reservation))))
    }

    async fn read_counted(&'static self, messages: &mut Messages, length: usize) -> Result<(Bytes, Reservation), Status> {
        // A compressed message may turn out to be long.
        let is_compressed = messages.is_compressed();
        let pool = if is_compressed { &self.long } else { self.pool(length) };
        let mut reservation = pool.reserve(length).await;
        let message = reservation.read(messages).await?;
        reservation.grow(message.len().saturating_sub(length));
        Ok((message, reservation))
    }
}

impl Pool {
    const fn new(bytes_max: usize, step_timeout: Duration) -> Pool {
        Pool {
            bytes_max: AtomicUsize::new(bytes_max),
            held: AtomicUsize::new(0),
            step_timeout,
            freed: Notify::const_new(),
        }
    }

    fn bytes_max(&self) -> usize {
        self.bytes_max.load(Ordering::Relaxed)
    }

    fn is_used_up(&self) -> bool {
        self.held.load(Ordering::SeqCst) >= self.bytes_max()
    }

    fn try_reserve(&'static self, bytes: usize) -> Option<Reservation> {
        let add = |held: usize| (held < self.bytes_max()).then_some(held + bytes);
        self.held.try_update(Ordering::SeqCst, Ordering::SeqCst, add).ok()?;
        HELD.add(bytes as i64);
        Some(Reservation { pool: self, bytes })
    }

    async fn reserve(&'static self, bytes: usize) -> Reservation {
        loop {
            // This future sees every notification after its creation.
            let freed = self.freed.notified();
            if let Some(reservation) = self.try_reserve(bytes) {
                return reservation;
            }
            freed.await;
        }
    }
}

impl Reservation {
    /// Reads the announced message, whose length this reserves.
    async fn read(&self, messages: &mut Messages) -> Result<Bytes, Status> {
        for arrived in (0..self.bytes).step_by(STEP_BYTES) {
            self.unless_stalled(messages.fill(arrived + STEP_BYTES)).await?;
        }
        messages.take().await
    }

    /// Waits for the client, and gives up after a timeout if other requests need the memory.
    async fn unless_stalled(&self, step: impl Future<Output = Result<(), Status>>) -> Result<(), Status> {
        let mut step = pin!(step);
        loop {
            match base::runtime::timeout(self.pool.step_timeout, step.as_mut()).await {
                Ok(outcome) => return outcome,
                Err(_) if self.pool.is_used_up() => {
                    return Err(Status::deadline_exceeded(format!(
                        "a message of {} bytes stalled while other requests needed its memory: send it again",
                        self.bytes
                    )));
                }
                Err(_) => {}
            }
        }
    }

    fn grow(&mut self, bytes: usize) {
        self.pool.held.fetch_add(bytes, Ordering::SeqCst);
        HELD.add(bytes as i64);
        self.bytes += bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let (before, bytes_max) = (self.pool.held.fetch_sub(self.bytes, Ordering::SeqCst), self.pool.bytes_max());
        HELD.sub(self.bytes as i64);
        if before >= bytes_max && before - self.bytes < bytes_max {
            self.pool.freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests;
