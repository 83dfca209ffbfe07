//! Tells a request that waits for a large transfer from one that is stuck.
//!
//! **Problem.** A commit of 30 MiB takes 8 s at 32 Mbit/s. A fixed deadline would end each attempt in the middle, for ever. But the
//! traffic of a connection proves nothing by itself: a busy client has some while one of its requests hangs on a disk.
//!
//! **Rule.** A late request looks at its connection at intervals. An interval has *progress* if large messages have moved, and no
//! later request has been answered. Progress starts the deadline again.
//!
//! **Why it ends.** A connection sends in order, so only a limited number of bytes precede a request. Once later ones have been
//! answered in several intervals, the link is not what the request waits for, and nothing counts as its progress any more.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tls::Traffic;

/// A message of this size is a transfer.
pub(crate) const LARGE_BYTES: usize = 128 << 10;
pub(crate) const INTERVAL: Duration = Duration::from_millis(250);
/// Pings never add up to this within a deadline.
const STEP_BYTES: u64 = 16 << 10;
const OVERTAKEN_INTERVALS_MAX: u32 = 8;

/// What has passed through one connection.
#[derive(Default)]
pub(crate) struct Flow {
    pub traffic: Arc<Traffic>,
    requests: AtomicU64,
    responses: AtomicU64,
    /// The size of the large requests that were answered. Buffers on the way hide an upload until then.
    delivered: AtomicU64,
    /// The highest number of an answered request, for batched and for unary ones, which overtake each other.
    answered: [AtomicU64; 2],
}

/// One request's view of its connection.
pub(crate) struct Progress<'a> {
    flow: &'a Flow,
    number: u64,
    bytes: usize,
    is_unary: bool,
    /// At the start of the interval.
    seen: Sample,
    overtaken_intervals: u32,
    has_advanced: bool,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    bytes: u64,
    responses: u64,
    answered: u64,
}

impl Flow {
    /// Notes a request of this size.
    pub fn on_send(&self, bytes: usize, is_unary: bool) -> Progress<'_> {
        let mut progress = Progress {
            flow: self,
            number: self.requests.fetch_add(1, Relaxed) + 1,
            bytes,
            is_unary,
            seen: Sample::default(),
            overtaken_intervals: 0,
            has_advanced: false,
        };
        progress.seen = progress.sample();
        progress
    }
}

impl Progress<'_> {
    /// Ends an interval, and returns true if it had progress.
    pub fn has_advanced(&mut self) -> bool {
        let (before, now) = (self.seen, self.sample());
        if now.answered > before.answered.max(self.number) {
            (self.seen, self.overtaken_intervals) = (now, self.overtaken_intervals + 1);
            return false;
        }
        let (bytes, responses) = (now.bytes - before.bytes, now.responses - before.responses);
        // On a very slow link, the bytes of several intervals add up.
        if bytes < STEP_BYTES || self.overtaken_intervals > OVERTAKEN_INTERVALS_MAX {
            return false;
        }
        self.seen = now;
        let is_large = bytes >= responses * LARGE_BYTES as u64;
        self.has_advanced |= is_large;
        is_large
    }

    /// Notes the response. Returns true if the request has taken part in a transfer.
    pub fn on_response(&self) -> bool {
        self.flow.responses.fetch_add(1, Relaxed);
        self.flow.answered[usize::from(self.is_unary)].fetch_max(self.number, Relaxed);
        if self.is_upload() {
            self.flow.delivered.fetch_add(self.bytes as u64, Relaxed);
        }
        self.is_upload() || self.has_advanced
    }

    fn is_upload(&self) -> bool {
        self.bytes >= LARGE_BYTES
    }

    /// A small request ignores written bytes, because callers also send to a store that hangs.
    fn sample(&self) -> Sample {
        let Flow {
            traffic,
            delivered,
            responses,
            answered,
            ..
        } = self.flow;
        let uploaded = if self.is_upload() {
            traffic.written.load(Relaxed) + delivered.load(Relaxed)
        } else {
            0
        };
        Sample {
            bytes: traffic.read.load(Relaxed) + uploaded,
            responses: responses.load(Relaxed),
            answered: answered[usize::from(self.is_unary)].load(Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_large_messages_are_progress() {
        let flow = Flow::default();
        let earlier = Vec::from_iter((0..100).map(|_| flow.on_send(10, false)));
        let (mut read, mut upload) = (flow.on_send(10, false), flow.on_send(MIB as usize, false));
        flow.traffic.written.fetch_add(MIB, Relaxed);
        assert_eq!(
            [read.has_advanced(), upload.has_advanced(), upload.has_advanced()],
            [false, true, false]
        );

        flow.traffic.read.fetch_add(MIB, Relaxed);
        assert!(!earlier.iter().any(Progress::on_response) && !read.has_advanced());
        let slow = [(); 2].map(|()| {
            flow.traffic.read.fetch_add(STEP_BYTES / 2, Relaxed);
            read.has_advanced()
        });
        assert_eq!(slow, [false, true]);
        assert!(read.on_response());
    }

    #[test]
    fn the_downloads_of_later_requests_do_not_keep_a_stuck_one_alive() {
        let flow = Flow::default();
        let mut stuck = flow.on_send(10, false);
        let mut download = || {
            let later = flow.on_send(10, false);
            flow.traffic.read.fetch_add(MIB, Relaxed);
            let has_advanced = stuck.has_advanced();
            later.on_response();
            stuck.has_advanced() || has_advanced
        };
        assert_eq!((0..100).filter(|_| download()).count(), OVERTAKEN_INTERVALS_MAX as usize + 1);
    }
}
