//! The free space of a [`Disk`], by which the store admits writes and the engine plans its work.
//!
//! **Problem.** Freeing space takes space. A deletion is logged and flushed, and a compaction writes its output before it deletes
//! its input. Another program can take the last free byte at any time.
//!
//! **Rule.** Whatever adds data must fit into the [usable](FreeSpace::usable) space. Work that frees space must fit into the
//! [room](FreeSpace::room), which includes a [`Ballast`] file and ignores the store's capacity. A write that meets a full disk
//! releases a part of the ballast and continues. Released ballast is never usable, so it is restored before new data arrives.
//!
//! **Example.** A disk has no free space and 128 MiB of ballast. A compaction writes 8 MiB, which the ballast releases, and then
//! deletes 20 MiB of input. The ballast takes 8 MiB back, and 12 MiB are usable.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::MutexGuard;

use super::{Ballast, Disk, is_full};

/// Writes through a [`Disk`] leave this part of the ballast to the Raft log.
const KEPT_BALLAST_PART: u64 = 16;

/// One measurement, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FreeSpace {
    /// The free space of the file system, and what is left of the ballast.
    pub room: u64,
    /// The size of the complete ballast.
    pub ballast: u64,
    /// The room beyond the ballast, as far as the store's capacity allows. The store reports this as its free space.
    pub usable: u64,
    /// The part of `usable` that no [`Reservation`](super::Reservation) holds.
    pub unreserved: u64,
}

impl Disk {
    pub fn space(&self) -> io::Result<FreeSpace> {
        // The lock keeps bytes from moving between the file system and the ballast during the measurement.
        let held = self.ballast();
        let (left, ballast) = held.as_ref().map_or((0, 0), |held| (held.bytes(), held.target_bytes()));
        let room = self.free_bytes()?.saturating_add(left);
        let usable = room.saturating_sub(ballast).min(self.0.capacity_left_bytes.load(Relaxed));
        Ok(FreeSpace {
            room,
            ballast,
            usable,
            unreserved: usable.saturating_sub(self.0.reserved_bytes.load(Relaxed)),
        })
    }

    /// Locks the ballast. A new disk has none. Call no other method of the disk under this lock.
    pub fn ballast(&self) -> MutexGuard<'_, Option<Ballast>> {
        self.0.ballast.lock()
    }

    /// Limits the usable space to what the store's files have left of its capacity. Call it again as they change.
    pub fn set_capacity_left(&self, bytes: u64) {
        self.0.capacity_left_bytes.store(bytes, Relaxed);
    }

    /// Sets whether the store rejects writes for lack of space. The engine then frees deleted data at once, whatever that costs.
    pub fn set_short_of_space(&self, is_short: bool) {
        self.0.is_short_of_space.store(is_short, Relaxed);
    }

    pub fn is_short_of_space(&self) -> bool {
        self.0.is_short_of_space.load(Relaxed)
    }

    /// Repeats `attempt` for as long as the disk is full and the ballast can release a part.
    pub(super) fn with_ballast<T>(&self, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let release = |ballast: &mut Ballast| ballast.bytes() > ballast.target_bytes() / KEPT_BALLAST_PART && ballast.release();
        loop {
            match attempt() {
                Err(error) if is_full(&error) && self.ballast().as_mut().is_some_and(release) => {}
                outcome => return outcome,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_room_includes_the_ballast_and_exceeds_the_capacity() {
        if !testkit::has_or_skip(testkit::Capability::LinuxPath) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::new(dir.path());
        Ballast::open(dir.path(), 1000).unwrap().grow(4000, 0);
        *disk.ballast() = Some(Ballast::open_within(dir.path(), 1000..=8000).unwrap());
        disk.inject_free_bytes(Some(500));
        let figures = || {
            disk.space()
                .map(|space| (space.room, space.usable, space.unreserved))
                .unwrap()
        };
        assert_eq!(figures(), (4500, 500, 500));
        disk.set_capacity_left(300);
        assert!(is_full(&disk.reserve(301, 0).unwrap_err()));
        let _held = disk.reserve(100, 0).unwrap();
        assert_eq!(figures(), (4500, 300, 200));
    }
}
