//! Bytes that go on from where they came in.
//!
//! While a full buffer of the ring is read ([`lend`]), whoever passes a frame of it on may keep a [`Piece`] of the buffer in place of a copy.
//! The ring gets another buffer then, and this one is spare when its last piece has left.
//! Invariant: a thread has at most [`LENT_MAX`] such buffers, however long a client leaves its replies unread; then frames are copied.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;

use crate::spare;

/// Fewer bytes are cheaper to copy than to name to the system.
pub const PIECE_MIN: usize = 512;
/// Bytes of a piece at most, which is more than a request or reply may have.
pub const PIECE_MAX: usize = u32::MAX as usize;
/// A buffer with less in it is not worth keeping from the ring.
const FILLED_MIN: usize = 4 * 1024;
/// Buffers that pieces keep from a thread's ring at most.
pub const LENT_MAX: usize = 256;

thread_local! {
    /// The buffer that is being read.
    static SHOWN: RefCell<Option<Rc<Block>>> = const { RefCell::new(None) };
    static LENT: Cell<usize> = const { Cell::new(0) };
}

/// What pieces are part of.
#[derive(Debug)]
struct Block {
    bytes: Vec<u8>,
    is_lent: bool,
}

impl Drop for Block {
    fn drop(&mut self) {
        if self.is_lent {
            LENT.set(LENT.get() - 1);
            spare::give(std::mem::take(&mut self.bytes));
        }
    }
}

/// Shows `buffer` to `see`. If that kept a piece of it, `buffer` is left without bytes or room.
pub fn lend<T>(buffer: &mut Vec<u8>, see: impl FnOnce(&[u8]) -> T) -> T {
    if buffer.len() < FILLED_MIN || LENT.get() >= LENT_MAX {
        return see(buffer);
    }
    LENT.set(LENT.get() + 1);
    let mut block = Rc::new(Block {
        bytes: std::mem::take(buffer),
        is_lent: true,
    });
    SHOWN.set(Some(Rc::clone(&block)));
    let seen = see(&block.bytes);
    SHOWN.set(None);
    if let Some(block) = Rc::get_mut(&mut block) {
        *buffer = std::mem::take(&mut block.bytes);
    }
    seen
}

/// Bytes that are shared within a thread, at most [`PIECE_MAX`].
#[derive(Clone, Debug)]
pub struct Piece {
    block: Rc<Block>,
    /// Where it begins, in the high half, and its length. As one number, so that a piece goes through registers: written in three parts
    /// and read as a whole, it would stall the processor.
    span: u64,
}

impl Piece {
    /// Of `bytes` where they lie, if that is in a buffer that is lent and they are worth it.
    #[inline(always)] // most are too short
    pub fn lent(bytes: &[u8]) -> Option<Piece> {
        (bytes.len() >= PIECE_MIN).then(|| Piece::shown(bytes))?
    }

    fn shown(bytes: &[u8]) -> Option<Piece> {
        SHOWN.with_borrow(|shown| {
            let block = shown.as_ref()?;
            let start = bytes.as_ptr().addr().checked_sub(block.bytes.as_ptr().addr())?;
            (start + bytes.len() <= block.bytes.len()).then(|| Piece {
                block: Rc::clone(block),
                span: (start as u64) << 32 | bytes.len() as u64,
            })
        })
    }

    /// Its bytes, without a look at them.
    pub fn len(&self) -> usize {
        self.span as u32 as usize
    }

    fn start(&self) -> usize {
        (self.span >> 32) as usize
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes so many bytes off its front, or all.
    pub fn split_to(&mut self, len: usize) -> Piece {
        let len = len.min(self.len()) as u64;
        let front = Piece {
            block: Rc::clone(&self.block),
            span: (self.start() as u64) << 32 | len,
        };
        self.span += (len << 32) - len;
        front
    }

    /// Grows by `next` if that lies right behind it.
    pub fn join(&mut self, next: &Piece) -> bool {
        let follows = Rc::ptr_eq(&self.block, &next.block) && self.start() + self.len() == next.start();
        if follows {
            self.span += next.len() as u64;
        }
        follows
    }
}

impl From<Vec<u8>> for Piece {
    /// Panics if they are more than [`PIECE_MAX`].
    fn from(bytes: Vec<u8>) -> Piece {
        Piece {
            span: u32::try_from(bytes.len()).expect("limits on frames keep them smaller").into(),
            block: Rc::new(Block { bytes, is_lent: false }),
        }
    }
}

impl Deref for Piece {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.block
            .bytes
            .get(self.start()..self.start() + self.len())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full() -> Vec<u8> {
        (0..FILLED_MIN).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn a_piece_keeps_the_buffer_and_nothing_else_does() {
        let (mut buffer, elsewhere) = (full(), full());
        let at = buffer.as_ptr();
        lend(&mut buffer, |bytes| {
            assert!(Piece::lent(&bytes[..PIECE_MIN - 1]).is_none());
            assert!(Piece::lent(&elsewhere).is_none());
            assert!(Piece::lent(bytes).is_some());
        });
        assert_eq!((buffer.as_ptr(), LENT.get()), (at, 0));
        assert!(Piece::lent(&buffer).is_none(), "it is lent no more");

        let piece = lend(&mut buffer, |bytes| Piece::lent(&bytes[7..])).expect("is worth it");
        assert_eq!((buffer.capacity(), LENT.get()), (0, 1));
        assert_eq!((piece.as_ptr(), &*piece), (at.wrapping_add(7), &elsewhere[7..]));
        drop(piece);
        let spare = spare::take(FILLED_MIN);
        assert_eq!((spare.as_ptr(), LENT.get()), (at, 0));
    }

    #[test]
    fn pieces_that_stay_keep_only_so_many_buffers() {
        let keep = || lend(&mut full(), Piece::lent);
        let mut kept: Vec<Piece> = (0..2 * LENT_MAX).filter_map(|_| keep()).collect();
        assert_eq!(kept.len(), LENT_MAX);
        kept.pop();
        assert!(keep().is_some());
    }

    #[test]
    fn only_neighbours_in_one_buffer_are_joined() {
        let mut last = Piece::from(full());
        let (mut first, second) = (last.split_to(10), last.split_to(20));
        let mut other = Piece::from(full());
        other.split_to(10);
        assert!(!first.join(&last) && !first.join(&other));
        assert!(first.join(&second) && first.join(&last));
        assert_eq!(*first, full());
    }
}
