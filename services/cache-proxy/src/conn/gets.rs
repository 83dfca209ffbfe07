//! Batches the single-key `get`s of memcached clients into one command ([`crate::memcached::gets`]).

use std::rc::Rc;

use super::{Conn, ConnError, Inner, Pending};
use crate::memcached::gets;
use crate::memcached::scan::Form;
use crate::pool::Pool;
use crate::resp::Malformed;

impl Conn {
    /// Queues a `get` for one key. Consecutive ones are sent as one command.
    pub fn send_get(&self, key: &[u8], pending: Pending) {
        self.admit(
            || pending,
            |inner| {
                if inner.gets.add(key) {
                    inner.end_gets();
                }
            },
        );
    }

    /// Splits and delivers the reply to `command`, which [`Inner::end_gets`] built.
    pub(super) fn take_gets(&self, pool: &Rc<Pool>, command: &[u8], reply: &[u8]) -> Result<(), ConnError> {
        let reply_max = pool.view().config.reply_max.as_usize();
        let mut taken = Ok(());
        gets::split(command, reply, |answer| {
            if taken.is_ok() {
                taken = if answer.len() <= reply_max {
                    self.deliver_reply(pool, answer)
                } else {
                    Err(Malformed::Large.into())
                };
            }
        });
        taken
    }
}

impl Inner {
    /// Writes the command for the batched keys. Their requests are the last pending ones, and the first of them keeps a copy of
    /// the command.
    #[inline]
    pub(super) fn end_gets(&mut self) {
        if !self.gets.is_empty() {
            let (command, count) = self.gets.take();
            self.out.push(&command);
            if count > 1
                && let Some(first) = self.pending.iter_mut().nth_back(usize::from(count) - 1)
            {
                (first.expected.form, first.request_copy) = (Form::Gets(count), Some(command));
            }
        }
    }
}
