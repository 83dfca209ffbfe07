//! An output queue: small frames share one buffer, and each large frame has its own.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use bytes::{Buf as _, Bytes};

use crate::buffer_pool;
use crate::net::Stream;

/// Frames of at least this size get their own buffer. In the shared buffer, they would be copied again each time it grows.
pub const LARGE_FRAME_MIN: usize = 16 * 1024;
/// From this size, copying a frame costs more than a system call of its own.
const WRITE_THROUGH_MIN: usize = 64 * 1024;

/// The bytes to write, in order. It holds no memory while it is empty.
#[derive(Default)]
pub struct OutBuffer {
    small: Vec<u8>,
    /// The bytes at the start of `small` that have been written.
    written: usize,
    /// The large frames, each with the offset in `small` before which it belongs.
    large: VecDeque<(usize, Bytes)>,
    len: usize,
    /// A decaying maximum of the length of `small`, which sizes the next buffer.
    recent_len: usize,
    /// The destination, for [`OutBuffer::forward`].
    stream: Weak<RefCell<Stream>>,
    /// The bytes that `forward` has written and [`OutBuffer::take_forwarded`] has not reported.
    forwarded: usize,
}

impl OutBuffer {
    /// Returns the number of queued bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends a copy of `bytes`.
    #[inline(always)]
    pub fn push(&mut self, bytes: &[u8]) {
        if bytes.len() < LARGE_FRAME_MIN {
            self.with(|small| small.extend_from_slice(bytes))
        } else {
            self.push_owned(Bytes::copy_from_slice(bytes))
        }
    }

    /// Sets the stream that the queue is written to.
    pub fn attach(&mut self, stream: &Rc<RefCell<Stream>>) {
        self.stream = Rc::downgrade(stream);
    }

    /// Like [`OutBuffer::push`], but if nothing is queued, a very large frame is written to the stream at once, and only the part
    /// that did not fit is copied. The owner of the stream must still be woken.
    #[inline(always)]
    pub fn forward(&mut self, frame: &[u8]) {
        if frame.len() < LARGE_FRAME_MIN {
            self.with(|small| small.extend_from_slice(frame))
        } else {
            self.forward_large(frame)
        }
    }

    #[inline(never)]
    fn forward_large(&mut self, frame: &[u8]) {
        let stream = self
            .stream
            .upgrade()
            .filter(|_| self.is_empty() && frame.len() >= WRITE_THROUGH_MIN);
        // The stream is borrowed if the frame comes from its own task.
        let written = stream.and_then(|stream| Some(stream.try_borrow().ok()?.try_write(frame)));
        let written = written.unwrap_or(0);
        self.forwarded += written;
        if written < frame.len() {
            self.push(&frame[written..]);
        }
    }

    /// Returns the bytes that [`OutBuffer::forward`] has written since the last call.
    pub fn take_forwarded(&mut self) -> usize {
        std::mem::take(&mut self.forwarded)
    }

    /// Appends what `write` writes.
    #[inline]
    pub fn with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.small.capacity() == 0 {
            self.small = buffer_pool::take(self.recent_len + self.recent_len / 2);
        }
        let before = self.small.len();
        write(&mut self.small);
        self.len += self.small.len() - before;
    }

    /// Appends `bytes`, without a copy if they are large.
    pub fn push_owned(&mut self, bytes: Bytes) {
        if bytes.len() < LARGE_FRAME_MIN {
            return self.with(|small| small.extend_from_slice(&bytes));
        }
        self.len += bytes.len();
        self.large.push_back((self.small.len(), bytes));
    }

    /// Returns the queued bytes if they are contiguous.
    pub fn as_slice(&self) -> Option<&[u8]> {
        let first = self.first();
        (first.len() == self.len).then_some(first)
    }

    fn first(&self) -> &[u8] {
        match self.large.front() {
            Some((at, piece)) if *at == self.written => piece,
            Some((at, _)) => self.small.get(self.written..*at).unwrap_or_default(),
            None => self.small.get(self.written..).unwrap_or_default(),
        }
    }

    /// Calls `visit` with up to `most` non-empty slices from the front of the queue.
    #[inline]
    pub fn slices<'a>(&'a self, mut most: usize, mut visit: impl FnMut(&'a [u8])) {
        let mut emit = |slice: &'a [u8]| {
            if !slice.is_empty() && most > 0 {
                most -= 1;
                visit(slice);
            }
            most > 0
        };
        let mut from = self.written;
        for (at, piece) in &self.large {
            if !(emit(self.small.get(from..*at).unwrap_or_default()) && emit(piece)) {
                return;
            }
            from = *at;
        }
        emit(self.small.get(from..).unwrap_or_default());
    }

    /// Removes `bytes` written bytes from the front.
    pub fn advance(&mut self, bytes: usize) {
        if bytes >= self.len {
            return self.clear();
        }
        self.take_front(bytes);
    }

    /// Removes `bytes` from the front, which must be less than the length.
    fn take_front(&mut self, mut bytes: usize) {
        self.len -= bytes;
        while bytes > 0 {
            let taken = self.first().len().min(bytes);
            match self.large.front_mut() {
                Some((at, piece)) if *at == self.written && piece.len() > taken => piece.advance(taken),
                Some((at, _)) if *at == self.written => drop(self.large.pop_front()),
                _ => self.written += taken,
            }
            bytes -= taken;
        }
        if self.written > LARGE_FRAME_MIN.max(self.small.len() / 2) {
            // Compact the buffer. If the queue never became empty, the written bytes would never be freed.
            let written = std::mem::take(&mut self.written);
            self.small.drain(..written);
            self.large.iter_mut().for_each(|(at, _)| *at -= written);
        }
    }

    /// Drops everything.
    pub fn clear(&mut self) {
        self.recent_len = self.small.len().max(self.recent_len - self.recent_len / 8);
        buffer_pool::recycle(std::mem::take(&mut self.small));
        (self.large, self.written, self.len) = (VecDeque::new(), 0, 0);
    }

    /// Returns a copy of all queued bytes.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.slices(usize::MAX, |slice| bytes.extend_from_slice(slice));
        bytes
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn output_matches_a_plain_byte_queue() {
        for seed in 0..200 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut out, mut model) = (OutBuffer::default(), Vec::new());
            let mut next = (0..=250).cycle();
            for _ in 0..60 {
                let len = random.random_range(0..[10, 2000, 40_000][seed as usize % 3]);
                if random.random_bool(0.6) {
                    let frame: Vec<u8> = next.by_ref().take(len).collect();
                    out.push(&frame);
                    model.extend(frame);
                } else {
                    let mut front = Vec::new();
                    out.slices(3, |slice| front.push(slice.to_vec()));
                    assert!(front.len() <= 3 && !front.contains(&Vec::new()) && model.starts_with(&front.concat()));
                    assert_eq!(out.as_slice().is_some(), front.len() <= 1, "seed {seed}");
                    out.advance(len);
                    model.drain(..len.min(model.len()));
                }
                assert!(out.len() == model.len() && out.to_vec() == model, "seed {seed}");
            }
        }
    }

    #[tokio::test]
    async fn forwarded_frames_keep_their_order_when_the_socket_fills() {
        let (writer, mut reader) = tokio::net::UnixStream::pair().expect("connects");
        writer.writable().await.expect("is writable");
        let (stream, mut out) = (Rc::new(RefCell::new(Stream::Unix(writer))), OutBuffer::default());
        out.attach(&stream);
        let frames = [WRITE_THROUGH_MIN, 8 << 20, 5, WRITE_THROUGH_MIN + 1].map(|len| vec![(len % 251) as u8; len]);
        out.forward(&frames[0]);
        assert!(out.is_empty(), "the first frame is not copied");
        out.forward(&frames[1]);
        // The socket has free space again, but later frames must wait for the rest of the second.
        let mut received = vec![0; frames[0].len()];
        reader.read_exact(&mut received).await.expect("reads");
        frames[2..].iter().for_each(|frame| out.forward(frame));
        let writing = async {
            let mut total = 0;
            while !out.is_empty() {
                total += poll_fn(|cx| stream.borrow_mut().poll_drain(cx, &mut out))
                    .await
                    .expect("writes");
            }
            drop(stream);
            total
        };
        let (total, read) = tokio::join!(writing, reader.read_to_end(&mut received));
        read.expect("reads");
        assert!(received == frames.concat() && total == received.len());
    }

    #[test]
    fn a_queue_that_never_empties_stays_small() {
        let mut out = OutBuffer::default();
        out.push(b"ahead");
        for _ in 0..10_000 {
            out.push(&[7; 100]);
            out.advance(100);
        }
        assert!(out.small.capacity() <= 4 * LARGE_FRAME_MIN, "{}", out.small.capacity());
    }
}
