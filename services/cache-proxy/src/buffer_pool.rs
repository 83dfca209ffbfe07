//! A per-thread pool of buffers. A connection takes one when it has output and returns it once that is written, so thousands of
//! idle connections hold no memory.

use std::cell::RefCell;

/// The capacity of the smallest size class, enough for a few small requests or replies. Each further class doubles it.
const SIZE_MIN: usize = 1024;
const SIZES: usize = 7;
/// The bytes that a thread keeps of each size class. The limit is per class, so that large buffers from a burst do not displace
/// small ones.
const KEPT_MAX: usize = 256 * 1024;
/// The largest capacity that is allocated up front. Sizes above the pooled classes still avoid growing step by step.
const CAPACITY_MAX: usize = 512 * 1024;

thread_local! {
    /// Free buffers by size class. Without classes, server buffers, which carry the requests of many clients, would have to grow
    /// each time.
    static FREE: RefCell<[Vec<Vec<u8>>; SIZES]> = const { RefCell::new([const { Vec::new() }; SIZES]) };
}

/// Returns an empty buffer with at least this capacity, up to `CAPACITY_MAX`.
pub fn take(bytes: usize) -> Vec<u8> {
    let size = bytes.clamp(1, CAPACITY_MAX).div_ceil(SIZE_MIN).next_power_of_two();
    let kept = FREE.with_borrow_mut(|free| free.get_mut(size.ilog2() as usize).and_then(Vec::pop));
    kept.unwrap_or_else(|| Vec::with_capacity(SIZE_MIN * size))
}

/// Reserves capacity for `more` bytes, and moves the contents to a larger buffer if necessary.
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
    recycle(std::mem::replace(buffer, larger));
}

/// Returns a buffer to the pool and discards its contents.
pub fn recycle(mut buffer: Vec<u8>) {
    buffer.clear();
    let capacity = buffer.capacity();
    let Some(size) = (capacity / SIZE_MIN).checked_ilog2() else {
        return;
    };
    let bytes = SIZE_MIN << size;
    FREE.with_borrow_mut(|free| {
        if let Some(buffers) = free.get_mut(size as usize)
            && (buffers.len() + 1) * bytes <= KEPT_MAX
        {
            buffers.push(buffer);
        }
    });
}

/// Frees all pooled buffers. It is called periodically: a busy thread allocates new ones cheaply, and an idle thread then holds
/// none.
pub fn clear() {
    FREE.take();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_by_size_class() {
        let large = take(5000);
        let (at, bytes) = (large.as_ptr(), large.capacity());
        assert_eq!(bytes, 8 * SIZE_MIN);
        recycle(large);
        assert_eq!(take(0).capacity(), SIZE_MIN);
        assert_eq!(take(8 * SIZE_MIN + 1).capacity(), 16 * SIZE_MIN);
        assert_eq!(take(usize::MAX).capacity(), CAPACITY_MAX);
        let again = take(4097);
        assert_eq!((again.as_ptr(), again.capacity()), (at, bytes));
    }

    #[test]
    fn growing_keeps_the_contents() {
        let mut buffer = Vec::new();
        for size in 1..200 {
            reserve(&mut buffer, size);
            assert!(buffer.capacity() - buffer.len() >= size);
            buffer.extend(vec![size as u8; size]);
        }
        assert!(buffer.iter().copied().eq((1..200).flat_map(|size| vec![size as u8; size])));
    }

    #[test]
    fn large_buffers_do_not_displace_small_ones() {
        let buffers: Vec<Vec<u8>> = (0..100).map(|_| take(64 * SIZE_MIN)).collect();
        let small = take(0);
        let at = small.as_ptr();
        buffers.into_iter().for_each(recycle);
        recycle(small);
        recycle(Vec::with_capacity(1000 * SIZE_MIN));
        recycle(Vec::new());
        FREE.with_borrow(|free| {
            let kept: usize = free.iter().flatten().map(Vec::capacity).sum();
            assert_eq!(kept, KEPT_MAX + SIZE_MIN);
        });
        let again = take(0);
        assert_eq!(again.as_ptr(), at);
    }
}
