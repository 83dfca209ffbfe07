//! Memory that the kernel reads into: shared by all sockets of a thread, so that those which wait for data hold none.

use std::alloc::{Layout, alloc_zeroed, handle_alloc_error};
use std::io;
use std::ptr::NonNull;

use io_uring::Submitter;
use io_uring::types::BufRingEntry;

/// Bytes of one. What a client sends at once should fit: each further buffer is another read in the kernel, and cuts a frame. Cache lines, of an
/// odd number, so that the fronts of all buffers, which are used most, share no places in a processor's caches.
pub const BUFFER: usize = 501 * 64;
pub const COUNT: u16 = 64;
const PAGE: usize = 4096;
/// The kernel's name for them.
pub const GROUP: u16 = 0;

/// They are never freed: the kernel may use them until the process ends.
pub struct Buffers {
    /// Through which they are given to the kernel: a ring with room for all.
    list: NonNull<BufRingEntry>,
    /// Ever given; its place in the list is the remainder.
    given: u16,
    memory: NonNull<u8>,
}

impl Buffers {
    /// Gives them all to the kernel.
    pub fn register(submitter: &Submitter<'_>) -> io::Result<Buffers> {
        let mut buffers = Buffers {
            list: pages(usize::from(COUNT) * size_of::<BufRingEntry>()).cast(),
            given: 0,
            memory: pages(usize::from(COUNT) * BUFFER),
        };
        // SAFETY: the list is whole pages, of so many entries, and stays.
        unsafe { submitter.register_buf_ring_with_flags(buffers.list.as_ptr() as u64, COUNT, GROUP, 0) }?;
        (0..COUNT).for_each(|buffer| buffers.give(buffer));
        Ok(buffers)
    }

    /// Gives one back that the kernel had filled.
    pub fn give(&mut self, buffer: u16) {
        let place = usize::from(self.given % COUNT);
        self.given = self.given.wrapping_add(1);
        // SAFETY: `place` lies in the list, and the kernel reads no entry there before the new end is published: it has never more than `COUNT`.
        unsafe {
            let entry = &mut *self.list.as_ptr().add(place);
            entry.set_addr(self.memory.as_ptr().add(usize::from(buffer) * BUFFER) as u64);
            entry.set_len(BUFFER as u32);
            entry.set_bid(buffer);
            BufRingEntry::publish_tail(self.list.as_ptr(), self.given);
        }
    }

    /// The first bytes of a buffer that the kernel has filled and that was not given back since.
    pub fn bytes(&self, buffer: u16, len: usize) -> &[u8] {
        assert!(buffer < COUNT && len <= BUFFER);
        // SAFETY: within the memory, and the kernel writes to a buffer only after it was given.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr().add(usize::from(buffer) * BUFFER), len) }
    }
}

fn pages(len: usize) -> NonNull<u8> {
    let layout = Layout::from_size_align(len, PAGE).expect("a power of two");
    // SAFETY: it is not empty.
    NonNull::new(unsafe { alloc_zeroed(layout) }).unwrap_or_else(|| handle_alloc_error(layout))
}
