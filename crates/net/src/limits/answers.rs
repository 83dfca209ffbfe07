//! The memory that answers take: each by itself, and all of the process together, from their first pair until they have left.
//!
//! A read takes [`Room`] as its answer grows, and is refused when there is none. What is made already cannot be refused, and only counts
//! ([`Share`]) for as long as its client does not take it. Small answers are not refused, so a store whose memory for answers is used up
//! goes on with all other work.

use std::sync::LazyLock;

use bytes::Bytes;
use prometheus::IntGauge;
use proto::kvrpcpb::KvPair;

use super::{ANSWER_BYTES_MAX, ANSWERS_BYTES_MAX, JOINED_ANSWERS_BYTES, SMALL_ANSWER_BYTES, TooMuch};

/// Answers up to this size are not worth counting: a stream has a thousand at most.
const UNCOUNTED_BYTES: usize = 2 << 10;

static HELD: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_answer_bytes",
        "Bytes of responses that are being built or waiting for the client to read them.",
    )
});

/// Bytes that count as held by answers until it is dropped.
#[derive(Default)]
pub struct Share(usize);

impl Share {
    /// Of an answer that is made.
    pub fn of(bytes: usize) -> Share {
        let mut share = Share::default();
        if bytes > UNCOUNTED_BYTES {
            share.grow(bytes);
        }
        share
    }

    fn grow(&mut self, bytes: usize) {
        HELD.add(bytes as i64);
        self.0 += bytes;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.0 > 0 {
            HELD.sub(self.0 as i64);
        }
    }
}

/// The same bytes, which count until the connection has sent the last of them, or has ended.
pub fn counted(bytes: Bytes) -> Bytes {
    struct Counted {
        bytes: Bytes,
        _share: Share,
    }
    impl AsRef<[u8]> for Counted {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    match Share::of(bytes.len()) {
        Share(0) => bytes,
        _share => Bytes::from_owner(Counted { bytes, _share }),
    }
}

/// What an answer that is being made may still take.
pub struct Room {
    /// Bytes of keys and values.
    left: usize,
    /// Memory that is not in the share yet: it grows in steps, and the first is taken whatever others hold.
    uncounted: usize,
    step: usize,
    share: Share,
}

impl Default for Room {
    fn default() -> Room {
        Room::of(ANSWER_BYTES_MAX)
    }
}

impl Room {
    /// For so many bytes of keys and values.
    pub fn of(bytes: usize) -> Room {
        Room {
            left: bytes,
            uncounted: 0,
            step: SMALL_ANSWER_BYTES,
            share: Share::default(),
        }
    }

    /// For the answers of gets that came together: each is bounded by itself, and all pass for small while they fit one message.
    pub fn of_gets() -> Room {
        Room {
            step: JOINED_ANSWERS_BYTES,
            ..Room::of(usize::MAX)
        }
    }

    /// Takes room for a pair of so many bytes. If there is none, nothing is taken.
    pub fn take(&mut self, bytes: usize) -> Result<(), TooMuch> {
        let left = self.left.checked_sub(bytes).ok_or(TooMuch::Answer)?;
        let mut uncounted = self.uncounted + size_of::<KvPair>() + bytes;
        if uncounted > self.step {
            if HELD.get() as usize + uncounted > ANSWERS_BYTES_MAX {
                return Err(TooMuch::Answers);
            }
            self.share.grow(std::mem::take(&mut uncounted));
        }
        (self.left, self.uncounted) = (left, uncounted);
        Ok(())
    }
}
