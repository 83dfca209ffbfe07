//! What waits to be written: copies side by side, and between them pieces that stay where they lie.

use std::collections::VecDeque;

use crate::piece::{PIECE_MAX, Piece};
use crate::spare;

/// From so many bytes on a copy lies by itself: among the others it would be copied again as they grow.
pub const APART_MIN: usize = 16 * 1024;
/// Room for pieces that is made with the first one.
const PIECES: usize = 32;

/// Bytes in the order in which they are to leave. It holds no memory while it is empty.
#[derive(Default)]
pub struct Out {
    copies: Vec<u8>,
    /// Of the copies, what has left.
    gone: usize,
    /// Each with the place among the copies before which it stands.
    pieces: VecDeque<(usize, Piece)>,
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

    /// Appends `bytes`: from where they lie if that is possible and worth it, else a copy.
    #[inline(always)]
    pub fn push(&mut self, bytes: &[u8]) {
        match Piece::lent(bytes) {
            Some(piece) => self.push_piece(piece),
            None if (APART_MIN..=PIECE_MAX).contains(&bytes.len()) => self.push_piece(bytes.to_vec().into()),
            None => self.with(|copies| copies.extend_from_slice(bytes)),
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

    /// Appends a piece as it is.
    #[inline]
    pub fn push_piece(&mut self, piece: Piece) {
        self.len += piece.len();
        let place = self.copies.len();
        let is_joined = self
            .pieces
            .back_mut()
            .is_some_and(|(at, last)| *at == place && last.join(&piece));
        if !is_joined && !piece.is_empty() {
            if self.pieces.capacity() == 0 {
                self.pieces.reserve(PIECES);
            }
            self.pieces.push_back((place, piece));
        }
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
        self.take_front(bytes, None);
    }

    /// Moves so many bytes, or all, behind those of `other`. Returns how many.
    pub fn move_to(&mut self, other: &mut Out, most: usize) -> usize {
        let len = self.len;
        if len <= most && other.is_empty() {
            // It forgets slowly: to grow a buffer anew costs more than to hold one that is too large for some turns.
            let usual = self.copies.len().max(self.usual - self.usual / 8);
            std::mem::swap(self, other);
            self.usual = usual;
        } else {
            self.take_front(len.min(most), Some(other));
        }
        len.min(most)
    }

    fn take_front(&mut self, mut bytes: usize, mut to: Option<&mut Out>) {
        self.len -= bytes;
        while bytes > 0 {
            let piece = match self.pieces.front_mut() {
                Some((at, piece)) if *at == self.gone && piece.len() > bytes => Some(piece.split_to(bytes)),
                Some((at, _)) if *at == self.gone => self.pieces.pop_front().map(|(_, piece)| piece),
                _ => None,
            };
            if let Some(piece) = piece {
                bytes -= piece.len();
                to.iter_mut().for_each(|to| to.push_piece(piece.clone()));
                continue;
            }
            let first = self.first();
            let first = first.get(..bytes).unwrap_or(first);
            if let Some(to) = &mut to {
                spare::reserve(&mut to.copies, first.len());
                to.with(|copies| copies.extend_from_slice(first));
            }
            let len = first.len();
            (self.gone, bytes) = (self.gone + len, bytes - len);
        }
        if self.len == 0 {
            self.clear();
        } else if self.gone > APART_MIN.max(self.copies.len() / 2) {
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
    #[cfg(test)]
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
    use crate::piece;

    /// Against plain queues of bytes: from a writer's through a socket's to the system, which takes what it likes.
    #[test]
    fn bytes_leave_as_they_came_however_they_lie_and_are_cut() {
        for seed in 0..200 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut writer, mut socket) = (Out::default(), Out::default());
            let (mut at_writer, mut at_socket) = (Vec::new(), Vec::new());
            let mut next = (0..=250).cycle();
            for _ in 0..60 {
                let len = random.random_range(0..[10, 2000, 40_000][seed as usize % 3]);
                match random.random_range(0..4) {
                    0 | 1 => {
                        let mut buffer: Vec<u8> = next.by_ref().take(len).collect();
                        let size = random.random_range(1..=len + 1);
                        piece::lend(&mut buffer, |bytes| {
                            for frame in bytes.chunks(size).filter(|_| random.random_bool(0.8)) {
                                writer.push(frame);
                                at_writer.extend_from_slice(frame);
                            }
                        });
                    }
                    2 => {
                        let moved = writer.move_to(&mut socket, 2 * len);
                        assert_eq!(moved, at_writer.len().min(2 * len));
                        at_socket.extend(at_writer.drain(..moved));
                    }
                    _ => {
                        let mut front = Vec::new();
                        socket.slices(3, |slice| front.push(slice.to_vec()));
                        assert!(front.len() <= 3 && !front.contains(&Vec::new()) && at_socket.starts_with(&front.concat()));
                        assert_eq!(socket.as_slice().is_some(), front.len() <= 1, "seed {seed}");
                        socket.advance(len);
                        at_socket.drain(..len.min(at_socket.len()));
                    }
                }
                for (out, model) in [(&writer, &at_writer), (&socket, &at_socket)] {
                    assert!(out.len() == model.len() && out.to_vec() == *model, "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn frames_of_one_buffer_leave_from_there_as_one() {
        let (mut buffer, mut out) = (vec![7; 10_000], Out::default());
        let at = buffer.as_ptr();
        piece::lend(&mut buffer, |bytes| bytes.chunks(1000).for_each(|frame| out.push(frame)));
        assert_eq!(out.as_slice().map(|slice| (slice.as_ptr(), slice.len())), Some((at, 10_000)));
        out.advance(10_000);
        assert_eq!((out.copies.capacity(), out.pieces.capacity()), (0, 0));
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
