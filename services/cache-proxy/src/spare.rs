//! Buffers that nobody uses now. A connection takes one when it has something to write and gives it back when that has left, so that
//! thousands of quiet ones hold none.

use std::cell::RefCell;

/// Room of the smallest, for some small requests or replies. The others have twice, four times, … as much.
const SIZE_MIN: usize = 1024;
const SIZES: usize = 7;
/// Bytes that a thread keeps of each size: large ones, which a burst leaves behind, must not take the place of the small ones.
const KEPT_MAX: usize = 256 * 1024;
/// Room that is made ahead at most. Beyond the sizes that are kept it still spares a buffer to grow step by step.
const ROOM_MAX: usize = 512 * 1024;

thread_local! {
    /// By size: those for a server, which carry what many clients ask, would otherwise grow anew each time.
    static SPARE: RefCell<[Vec<Vec<u8>>; SIZES]> = const { RefCell::new([const { Vec::new() }; SIZES]) };
}

/// An empty buffer with room for so many bytes, or for as many as room is made ahead.
pub fn take(room: usize) -> Vec<u8> {
    let size = room.clamp(1, ROOM_MAX).div_ceil(SIZE_MIN).next_power_of_two();
    let kept = SPARE.with_borrow_mut(|spare| spare.get_mut(size.ilog2() as usize).and_then(Vec::pop));
    kept.unwrap_or_else(|| Vec::with_capacity(SIZE_MIN * size))
}

/// Makes room for `more` bytes behind those of `buffer`, in another one if need be.
#[inline]
pub fn reserve(buffer: &mut Vec<u8>, more: usize) {
    if more > buffer.capacity() - buffer.len() {
        grow(buffer, more);
    }
}

fn grow(buffer: &mut Vec<u8>, more: usize) {
    let len = buffer.len() + more;
    if len > SIZE_MIN << (SIZES - 1) {
        return buffer.reserve(more);
    }
    let mut larger = take(len);
    larger.extend_from_slice(buffer);
    give(std::mem::replace(buffer, larger));
}

/// Takes a buffer back, whatever it holds.
pub fn give(mut buffer: Vec<u8>) {
    buffer.clear();
    let capacity = buffer.capacity();
    let Some(size) = (capacity / SIZE_MIN).checked_ilog2() else {
        return;
    };
    let room = SIZE_MIN << size;
    SPARE.with_borrow_mut(|spare| {
        if let Some(buffers) = spare.get_mut(size as usize)
            && (buffers.len() + 1) * room <= KEPT_MAX
        {
            buffers.push(buffer);
        }
    });
}

/// Frees them all, now and then: who still needs them gets new ones for little, and a thread whose load is over holds none.
pub fn clear() {
    SPARE.take();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_comes_back_to_who_needs_its_size() {
        let large = take(5000);
        let (at, room) = (large.as_ptr(), large.capacity());
        assert_eq!(room, 8 * SIZE_MIN);
        give(large);
        assert_eq!(take(0).capacity(), SIZE_MIN);
        assert_eq!(take(8 * SIZE_MIN + 1).capacity(), 16 * SIZE_MIN);
        assert_eq!(take(usize::MAX).capacity(), ROOM_MAX);
        let again = take(4097);
        assert_eq!((again.as_ptr(), again.capacity()), (at, room));
    }

    #[test]
    fn a_buffer_grows_with_what_it_holds() {
        let mut buffer = Vec::new();
        for size in 1..200 {
            reserve(&mut buffer, size);
            assert!(buffer.capacity() - buffer.len() >= size);
            buffer.extend(vec![size as u8; size]);
        }
        assert!(buffer.iter().copied().eq((1..200).flat_map(|size| vec![size as u8; size])));
    }

    #[test]
    fn large_ones_do_not_take_the_place_of_small_ones() {
        let buffers: Vec<Vec<u8>> = (0..100).map(|_| take(64 * SIZE_MIN)).collect();
        let small = take(0);
        let at = small.as_ptr();
        buffers.into_iter().for_each(give);
        give(small);
        give(Vec::with_capacity(1000 * SIZE_MIN));
        give(Vec::new());
        SPARE.with_borrow(|spare| {
            let kept: usize = spare.iter().flatten().map(Vec::capacity).sum();
            assert_eq!(kept, KEPT_MAX + SIZE_MIN);
        });
        let again = take(0);
        assert_eq!(again.as_ptr(), at);
    }
}
