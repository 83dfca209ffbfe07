//! Bytes in several places, as the kernel wants them listed for one send.

use crate::out::Out;

/// Slices that the kernel takes in one list (`UIO_MAXIOV`); the rest goes with the next send.
const SLICES_MAX: usize = 1024;
/// Room for them that is made ahead.
const SLICES: usize = 64;

/// Names bytes without holding them: they must stay where they are until the send has ended.
pub struct Message {
    header: libc::msghdr,
    slices: Vec<libc::iovec>,
}

impl Message {
    /// Of what waits in `out`, from the front.
    pub fn of(out: &Out) -> Box<Message> {
        let mut message = Box::new(Message {
            // SAFETY: it is made of pointers and numbers, for which zero means none.
            header: unsafe { std::mem::zeroed() },
            slices: Vec::with_capacity(SLICES),
        });
        out.slices(SLICES_MAX, |slice| {
            message.slices.push(libc::iovec {
                iov_base: slice.as_ptr().cast_mut().cast(),
                iov_len: slice.len(),
            });
        });
        message.header.msg_iov = message.slices.as_mut_ptr();
        message.header.msg_iovlen = message.slices.len() as _;
        message
    }

    /// What an operation names.
    pub fn header(&self) -> *const libc::msghdr {
        &raw const self.header
    }
}
