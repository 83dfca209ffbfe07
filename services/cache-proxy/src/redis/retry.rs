//! Multi-key commands in a slot that a Redis Cluster is migrating.
//!
//! While some keys of a command are on the old server and others are not, both servers answer `TRYAGAIN` without running it.
//! Clients of the proxy do not expect that error, so the proxy handles it:
//!
//! - `MGET`, `EXISTS` and `TOUCH` are sent again key by key, which works at once.
//! - Every other command is sent again whole until the migration has moved all of its keys. `MSET` therefore stays atomic.
//!
//! A retry must not reorder a pipeline. If the client has already sent a later command for the same slot, and either of the two
//! writes, the client gets the error instead ([`Order`]). Commands that arrive during a retry wait for it.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use super::{Request, limits};
use crate::clock;
use crate::command::Handling;
use crate::conn::{ConnSettings, Pending};
use crate::hash::slot;
use crate::mailbox::Mailbox;
use crate::meter::RequestRecord;
use crate::pool::Pool;
use crate::resp::reply::{aggregate, length};
use crate::resp::request::RequestParser;
use crate::resp::{number, write};

/// The whole text is compared, because a script can return `TRYAGAIN` after it has written.
const TRYAGAIN: &[u8] = b"-TRYAGAIN Multiple keys request during rehashing of slot\r\n";
/// The pause between two attempts doubles within this range.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How long a command is retried if the pool has no request timeout.
const RETRY_DEFAULT: Duration = Duration::from_secs(2);

/// The slots that a client's requests touched while an earlier multi-key request was in flight. Requests are identified by their
/// number in the client's mailbox.
#[derive(Debug, Default)]
pub struct Order {
    last_multi_key: Option<u64>,
    /// `None` is for commands without keys, which can touch any slot.
    slots: BTreeMap<Option<u16>, Last>,
    /// A retry has started, and the session has not noticed yet.
    has_retried: bool,
}

/// The latest requests for a slot.
#[derive(Clone, Copy, Debug, Default)]
struct Last {
    read: u64,
    write: u64,
}

impl Order {
    /// Records that request `number` was sent. `oldest` is the oldest request that is not answered yet.
    pub fn record<'a>(&mut self, number: u64, oldest: u64, keys: impl ExactSizeIterator<Item = &'a [u8]>, is_read: bool) {
        let count = keys.len();
        if self.last_multi_key.is_some_and(|last| last >= oldest) {
            for slot in keys.map(|key| Some(slot(key))).chain((count == 0).then_some(None)) {
                let last = self.slots.entry(slot).or_default();
                *(if is_read { &mut last.read } else { &mut last.write }) = number;
            }
        } else {
            self.slots.clear();
        }
        if count > 1 {
            self.last_multi_key = Some(number);
        }
    }

    /// Returns true once after a retry has started. The session must then wait for all replies before it sends more.
    pub fn take_retried(&mut self) -> bool {
        std::mem::take(&mut self.has_retried)
    }

    /// Returns true if request `number` can run again without being reordered with a later request that it conflicts with.
    fn may_retry(&self, number: u64, slot: u16, is_read: bool) -> bool {
        let mut later = [Some(slot), None].into_iter().filter_map(|slot| self.slots.get(&slot));
        !later.any(|last| last.write > number || (!is_read && last.read > number))
    }
}

/// Returns true if `reply` is the `TRYAGAIN` of a migrating slot, for a client's multi-key request that can be sent again.
pub fn applies(pending: &Pending, reply: &[u8]) -> bool {
    let is_of_client = |to: &Rc<Mailbox>| to.order.borrow().last_multi_key.is_some();
    reply == TRYAGAIN && pending.request_copy.is_some() && !pending.is_hedge && pending.to.as_ref().is_some_and(is_of_client)
}

/// Answers a request for which [`applies`] holds: with the result of a retry, or with the error if a retry is not safe.
pub fn start(pool: &Rc<Pool>, settings: ConnSettings, pending: Pending) {
    let (Some(client), Some(bytes)) = (pending.to, pending.request_copy) else {
        return;
    };
    let (number, part) = (pending.number, pending.part);
    let view = pool.view();
    let mut parser = RequestParser::default();
    let mut key_indexes = Vec::new();
    let is_parsed = parser.parse(&bytes, limits(bytes.len())).is_ok();
    let found = view.plan.table.find(&bytes, parser.args());
    let found = found.filter(|(_, command)| is_parsed && command.keys(&bytes, parser.args(), &mut key_indexes).is_ok());
    let request = Request {
        bytes: &bytes,
        args: parser.args(),
    };
    let keys: Vec<Vec<u8>> = key_indexes.iter().map(|at| request.arg(*at as usize).to_vec()).collect();
    let (Some((_, command)), Some(key)) = (found, keys.first()) else {
        return client.deliver(number, part, TRYAGAIN);
    };
    if !client.order.borrow().may_retry(number, slot(key), command.is_readonly()) {
        return client.deliver(number, part, TRYAGAIN);
    }
    client.order.borrow_mut().has_retried = true;
    pool.flush_after_resend(settings, client.id);
    let is_split = command.is_readonly() && matches!(command.handling, Handling::SplitList | Handling::SplitSum);
    let name = command.name.clone();
    let retry = Retry {
        pool: Rc::clone(pool),
        settings,
        key: key.clone(),
        // This mailbox records no order, so its requests get `TRYAGAIN` instead of starting another retry.
        replies: Mailbox::new(client.id, Rc::default()),
    };
    tokio::task::spawn_local(async move {
        let reply = if is_split {
            retry.key_by_key(&name, &keys).await
        } else {
            retry.whole(&bytes, &client).await
        };
        client.deliver(number, part, &reply);
    });
}

struct Retry {
    pool: Rc<Pool>,
    settings: ConnSettings,
    /// Any key of the slot.
    key: Vec<u8>,
    replies: Rc<Mailbox>,
}

impl Retry {
    async fn whole(&self, request: &[u8], client: &Mailbox) -> Vec<u8> {
        let timeout = self.pool.view().config.timeout_request.0;
        let deadline = clock::now() + if timeout.is_zero() { RETRY_DEFAULT } else { timeout };
        let mut pause = PAUSE_MIN;
        while clock::now() < deadline {
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
            if client.is_closed() {
                break;
            }
            self.send(request);
            let reply = self.receive().await;
            if reply != TRYAGAIN {
                return reply;
            }
        }
        TRYAGAIN.to_vec()
    }

    /// Runs `MGET`, `EXISTS` or `TOUCH` for each key, and combines the replies.
    async fn key_by_key(&self, command: &str, keys: &[Vec<u8>]) -> Vec<u8> {
        for key in keys {
            let mut request = Vec::new();
            write::request(&mut request, &[command.as_bytes(), key]);
            self.send(&request);
        }
        let replies = self.receive().await;
        let (mut values, mut sum, mut rest) = (Vec::new(), None, replies.as_slice());
        write::array(&mut values, keys.len());
        while let Some((reply, after)) = length(rest).and_then(|len| rest.split_at_checked(len)) {
            let count = reply.strip_prefix(b":").and_then(|digits| number(digits.trim_ascii_end()));
            match (aggregate(reply), count) {
                (Some((1, value)), _) => values.extend_from_slice(value),
                (_, Some(count)) => *sum.get_or_insert(0) += count,
                _ => return reply.to_vec(),
            }
            rest = after;
        }
        if let Some(sum) = sum {
            values.clear();
            write::integer(&mut values, sum);
        }
        values
    }

    /// Sends a request to the master of the slot. It follows redirections from there.
    fn send(&self, request: &[u8]) {
        let view = self.pool.view();
        let node = view.nodes.get(usize::from(self.pool.find(&view, &self.key)));
        let pending = Pending::new(Some(&self.replies), self.replies.expect(RequestRecord::default()), 0);
        self.pool.send(node, self.settings, self.replies.id, request, pending);
    }

    /// Waits for the replies to all requests, and returns them in order.
    async fn receive(&self) -> Vec<u8> {
        poll_fn(|cx| {
            self.replies.signal().register(cx);
            match self.replies.waiting() {
                0 => Poll::Ready(self.replies.with_out(|out| std::mem::take(out).to_vec())),
                _ => Poll::Pending,
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a read and a write of two keys in slot `a` can be retried after these later requests.
    fn retries(later: &[(&[&str], bool)]) -> [bool; 2] {
        let mut order = Order::default();
        order.record(7, 7, [&b"{a}1"[..], b"{a}2"].into_iter(), false);
        for ((keys, is_read), number) in later.iter().zip(8..) {
            order.record(number, 7, keys.iter().map(|key| key.as_bytes()), *is_read);
        }
        [true, false].map(|is_read| order.may_retry(7, slot(b"a"), is_read))
    }

    #[test]
    fn a_retry_never_overtakes_a_conflicting_request() {
        assert_eq!(retries(&[]), [true, true]);
        assert_eq!(retries(&[(&["b"], false), (&["b", "c"], false)]), [true, true]);
        assert_eq!(retries(&[(&["{a}1"], true)]), [true, false]);
        assert_eq!(retries(&[(&["b", "{a}1"], false), (&["b"], true)]), [false, false]);
        assert_eq!(retries(&[(&[], false)]), [false, false]);
    }
}
