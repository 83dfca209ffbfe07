//! Client-side caching on a Ferrite pool. The pool does not report writes, so every read is invalidated at once.
//!
//! With `REDIRECT`, the invalidation travels on another connection, and can arrive before the reply. Redis requires clients to
//! allow for that, but some do not, and would keep the value forever. The invalidation is therefore repeated after the reply.

use std::rc::Rc;
use std::time::Duration;

use super::{Request, Session};
use crate::command::Command;
use crate::registry::Invalidation;
use crate::resp::write::{self, Version};

/// A redirected invalidation is repeated at least this long after the reply.
const REPEAT_AFTER: Duration = Duration::from_millis(250);

impl Session {
    /// Invalidates the keys of a read that was just queued.
    pub(super) fn invalidate_read(&self, request: Request<'_>, command: &Command) {
        if !self.is_read_cached() || !command.is_readonly() || self.keys.is_empty() {
            return;
        }
        let mut keys = Vec::new();
        write::array(&mut keys, self.keys.len());
        for at in &self.keys {
            write::bulk(&mut keys, request.arg(*at as usize));
        }
        self.invalidate(Some(keys.into()));
    }

    /// Invalidates all keys, because a transaction that was just queued may read any.
    pub(super) fn invalidate_transaction(&self) {
        match &self.tracker {
            Some(tracker) if tracker.is_read_cached() && tracker.options.redirect.is_none() => tracker.flush(),
            Some(tracker) if tracker.is_read_cached() => self.invalidate(None),
            _ => {}
        }
    }

    /// Writes the invalidations that other clients have redirected to this one. As in Redis, a RESP2 client gets them only while
    /// it is subscribed.
    #[cold]
    pub(super) fn write_redirected(&self) {
        let invalidations = self.client_info.invalidations.take();
        if self.version == Version::Resp3 || self.is_subscribed() {
            for invalidation in &invalidations {
                self.mailbox.invalidate(&frame(self.version, invalidation));
            }
        }
    }

    fn is_read_cached(&self) -> bool {
        self.tracker.as_ref().is_some_and(|tracker| tracker.is_read_cached())
    }

    fn invalidate(&self, invalidation: Invalidation) {
        let Some(id) = self.tracker.as_ref().and_then(|tracker| tracker.options.redirect) else {
            return self.mailbox.invalidate_after_replies(&frame(self.version, &invalidation));
        };
        let Some(target) = self.find_client(id) else {
            return self.report_broken_redirect(id);
        };
        target.invalidations.push(invalidation.clone());
        // The client's limit on requests in flight, and its rate, bound the number of these tasks.
        let (mailbox, end) = (Rc::clone(&self.mailbox), self.mailbox.numbers().end);
        tokio::task::spawn_local(async move {
            while mailbox.numbers().start < end && !mailbox.is_closed() {
                tokio::time::sleep(REPEAT_AFTER).await;
            }
            tokio::time::sleep(REPEAT_AFTER).await;
            target.invalidations.push(invalidation);
        });
    }

    fn report_broken_redirect(&self, id: u64) {
        if self.version == Version::Resp3 {
            let mut push = Vec::new();
            write::push(&mut push, self.version, 2);
            write::bulk(&mut push, b"tracking-redir-broken");
            write::integer(&mut push, id as i64);
            self.mailbox.invalidate_after_replies(&push);
        }
    }
}

fn frame(version: Version, invalidation: &Invalidation) -> Vec<u8> {
    let words: &[&str] = match version {
        Version::Resp2 => &["message", "__redis__:invalidate"],
        Version::Resp3 => &["invalidate"],
    };
    let mut frame = Vec::new();
    write::push(&mut frame, version, words.len() + 1);
    words.iter().for_each(|word| write::bulk(&mut frame, word.as_bytes()));
    match invalidation {
        Some(keys) => frame.extend_from_slice(keys),
        None => write::null(&mut frame, version),
    }
    frame
}
