//! An output queue: small frames share one buffer, and each large frame has its own.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};

use crate::spare;

/// From so many bytes on a copy lies by itself: among the others it would be copied again as they grow.
pub const APART_MIN: usize = 16 * 1024;

/// Bytes in the order in which they are to leave. It holds no memory while it is empty.
#[derive(Default)]
pub struct Out {
    copies: Vec<u8>,
    /// Of the copies, what has left.
    gone: usize,
    /// Each with the place among the copies before which it stands.
    pieces: VecDeque<(usize, Bytes)>,
    len: usize,
    /// Bytes of copies that lately left at once.
    usual: usize,
}

impl Out {
    /// Bytes that wait.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends a copy of `bytes`.
    #[inline(always)]
    pub fn push(&mut self, bytes: &[u8]) {
        if bytes.len() < APART_MIN {
            self.with(|copies| copies.extend_from_slice(bytes))
        } else {
            self.push_owned(Bytes::copy_from_slice(bytes))
        }
    }

    /// Appends what `write` writes.
    #[inline]
    pub fn with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.copies.capacity() == 0 {
            self.copies = spare::take(self.usual + self.usual / 2);
        }
        let before = self.copies.len();
        write(&mut self.copies);
        self.len += self.copies.len() - before;
    }

    /// Appends `bytes`, without a copy if they are large.
    pub fn push_owned(&mut self, bytes: Bytes) {
        if bytes.len() < APART_MIN {
            return self.with(|copies| copies.extend_from_slice(&bytes));
        }
        self.len += bytes.len();
        self.pieces.push_back((self.copies.len(), bytes));
    }

    /// What waits, if it lies in one place.
    pub fn as_slice(&self) -> Option<&[u8]> {
        let first = self.first();
        (first.len() == self.len).then_some(first)
    }

    fn first(&self) -> &[u8] {
        match self.pieces.front() {
            Some((at, piece)) if *at == self.gone => piece,
            Some((at, _)) => self.copies.get(self.gone..*at).unwrap_or_default(),
            None => self.copies.get(self.gone..).unwrap_or_default(),
        }
    }

    /// Shows what waits to `see` from the front, in at most so many slices, none of them empty.
    #[inline]
    pub fn slices<'a>(&'a self, mut most: usize, mut see: impl FnMut(&'a [u8])) {
        let mut show = |slice: &'a [u8]| {
            if !slice.is_empty() && most > 0 {
                most -= 1;
                see(slice);
            }
            most > 0
        };
        let mut from = self.gone;
        for (at, piece) in &self.pieces {
            if !(show(self.copies.get(from..*at).unwrap_or_default()) && show(piece)) {
                return;
            }
            from = *at;
        }
        show(self.copies.get(from..).unwrap_or_default());
    }

    /// So many bytes have left.
    pub fn advance(&mut self, bytes: usize) {
        if bytes >= self.len {
            return self.clear();
        }
        self.take_front(bytes);
    }

    /// Drops `bytes` from the front, which are fewer than all.
    fn take_front(&mut self, mut bytes: usize) {
        self.len -= bytes;
        while bytes > 0 {
            let taken = self.first().len().min(bytes);
            match self.pieces.front_mut() {
                Some((at, piece)) if *at == self.gone && piece.len() > taken => piece.advance(taken),
                Some((at, _)) if *at == self.gone => drop(self.pieces.pop_front()),
                _ => self.gone += taken,
            }
            bytes -= taken;
        }
        if self.gone > APART_MIN.max(self.copies.len() / 2) {
            // Where something always waits, what has left would stay for ever.
            let gone = std::mem::take(&mut self.gone);
            self.copies.drain(..gone);
            self.pieces.iter_mut().for_each(|(at, _)| *at -= gone);
        }
    }

    /// Drops everything.
    pub fn clear(&mut self) {
        self.usual = self.copies.len().max(self.usual - self.usual / 8);
        spare::give(std::mem::take(&mut self.copies));
        (self.pieces, self.gone, self.len) = (VecDeque::new(), 0, 0);
    }

    /// All that waits, in one place.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.slices(usize::MAX, |slice| bytes.extend_from_slice(slice));
        bytes
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn output_matches_a_plain_byte_queue() {
        for seed in 0..200 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut out, mut model) = (Out::default(), Vec::new());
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

    #[test]
    fn who_always_lags_a_little_costs_little() {
        let mut out = Out::default();
        out.push(b"ahead");
        for _ in 0..10_000 {
            out.push(&[7; 100]);
            out.advance(100);
        }
        assert!(out.copies.capacity() <= 4 * APART_MIN, "{}", out.copies.capacity());
    }
}
