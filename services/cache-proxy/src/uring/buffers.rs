//! Memory that the kernel reads into: shared by all sockets of a thread, so that those which wait for data hold none.

use std::alloc::{Layout, alloc_zeroed, handle_alloc_error};
use std::io;
use std::ptr::NonNull;

use io_uring::Submitter;
use io_uring::types::BufRingEntry;

use crate::spare::{self, READ_SIZE};

pub const COUNT: u16 = 64;
const PAGE: usize = 4096;
/// The kernel's name for them.
pub const GROUP: u16 = 0;

/// It is never dropped: the kernel may use what it holds until the process ends.
pub struct Buffers {
    /// Through which they are given to the kernel: a ring with room for all.
    list: NonNull<BufRingEntry>,
    /// Ever given; its place in the list is the remainder.
    given: u16,
    /// By their numbers; those that the kernel has, or has filled and nobody took yet.
    rooms: Vec<Vec<u8>>,
}

impl Buffers {
    /// Gives them all to the kernel.
    pub fn register(submitter: &Submitter<'_>) -> io::Result<Buffers> {
        let mut buffers = Buffers {
            list: pages(usize::from(COUNT) * size_of::<BufRingEntry>()).cast(),
            given: 0,
            rooms: vec![Vec::new(); usize::from(COUNT)],
        };
        // SAFETY: the list is whole pages, of so many entries, and stays.
        unsafe { submitter.register_buf_ring_with_flags(buffers.list.as_ptr() as u64, COUNT, GROUP, 0) }?;
        (0..COUNT).for_each(|buffer| buffers.give(buffer, Vec::new()));
        Ok(buffers)
    }

    /// Gives `room` to the kernel in place of one that was taken, or a spare one if that is too small.
    pub fn give(&mut self, buffer: u16, mut room: Vec<u8>) {
        if room.capacity() < READ_SIZE {
            room = spare::take(READ_SIZE);
        }
        room.clear();
        let kept = &mut self.rooms[usize::from(buffer)];
        assert!(kept.capacity() == 0 && room.capacity() >= READ_SIZE);
        *kept = room;
        let place = usize::from(self.given % COUNT);
        self.given = self.given.wrapping_add(1);
        // SAFETY: `place` lies in the list, and the kernel reads no entry there before the new end is published: it has never more than `COUNT`.
        unsafe {
            let entry = &mut *self.list.as_ptr().add(place);
            entry.set_addr(kept.as_mut_ptr() as u64);
            entry.set_len(READ_SIZE as u32);
            entry.set_bid(buffer);
            BufRingEntry::publish_tail(self.list.as_ptr(), self.given);
        }
    }

    /// A buffer that the kernel has filled with so many bytes, as it told. It lacks one until another is given.
    pub fn take(&mut self, buffer: u16, len: usize) -> Vec<u8> {
        let mut room = std::mem::take(&mut self.rooms[usize::from(buffer)]);
        assert!(len <= room.capacity());
        // SAFETY: the kernel wrote them, and writes there no more.
        unsafe { room.set_len(len) };
        room
    }
}

fn pages(len: usize) -> NonNull<u8> {
    let layout = Layout::from_size_align(len, PAGE).expect("a power of two");
    // SAFETY: it is not empty.
    NonNull::new(unsafe { alloc_zeroed(layout) }).unwrap_or_else(|| handle_alloc_error(layout))
}
