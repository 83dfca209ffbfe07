//! What clients get from a memcached, one key each, goes there together ([`crate::memcached::gets`]).

use std::rc::Rc;

use super::{Conn, Fault, Inner, Pending};
use crate::memcached::gets;
use crate::memcached::scan::Form;
use crate::pool::Pool;
use crate::resp::Malformed;

impl Conn {
    /// Sends `get` for one key, in one command with those that come right before and after it.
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

    /// Hands over the reply to `command`, which [`Inner::end_gets`] made.
    pub(super) fn take_gets(&self, pool: &Rc<Pool>, command: &[u8], reply: &[u8]) -> Result<(), Fault> {
        let reply_max = pool.view().config.reply_max.as_usize();
        let mut taken = Ok(());
        gets::split(command, reply, |answer| {
            if taken.is_ok() {
                taken = if answer.len() <= reply_max {
                    self.take(pool, answer)
                } else {
                    Err(Malformed::Large.into())
                };
            }
        });
        taken
    }
}

impl Inner {
    /// Writes the command for the keys that were gathered, whose requests are the last that wait. The first of them keeps it.
    #[inline]
    pub(super) fn end_gets(&mut self) {
        if !self.gets.is_empty() {
            let (command, count) = self.gets.take();
            self.out.push(&command);
            if count > 1
                && let Some(first) = self.pending.iter_mut().nth_back(usize::from(count) - 1)
            {
                (first.expected.form, first.again) = (Form::Gets(count), Some(command));
            }
        }
    }
}
