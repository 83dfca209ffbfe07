//! How an event loop that sleeps learns that the ring has something to do.
//!
//! The kernel puts the ring's work off until the thread asks for it, and wakes only a thread that waits in the ring itself. Neither the ring's
//! descriptor nor an eventfd tells in time. So the sockets are also in an epoll set, which is a member of the event loop's: whatever happens to
//! one ends the loop's wait. Nobody asks the set which it was.
//!
//! The ring has noted the work by then. A socket calls those who wait for it from the latest to the earliest, and the set was there first.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Of the event loop in which it was made.
pub struct Watch(AsyncFd<OwnedFd>);

impl Watch {
    /// Of no socket yet.
    pub fn new() -> io::Result<Watch> {
        // SAFETY: it takes no memory, and what it returns is a new descriptor unless it is negative.
        let set = match unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) } {
            ..0 => return Err(io::Error::last_os_error()),
            // SAFETY: nobody else has it.
            set => unsafe { OwnedFd::from_raw_fd(set) },
        };
        // SAFETY: it owns the descriptor, which so stays the same as long as it lives.
        Ok(Watch(unsafe { AsyncFd::register_with_interest(set, Interest::READABLE) }?))
    }

    /// Watches a socket until it is closed. It must have no operation of the ring yet.
    pub fn add(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let mut interest = libc::epoll_event {
            events: (libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLET) as u32,
            u64: 0,
        };
        // SAFETY: both descriptors are open, and the event is read during the call alone.
        match unsafe { libc::epoll_ctl(self.0.as_raw_fd(), libc::EPOLL_CTL_ADD, socket.as_raw_fd(), &raw mut interest) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
