//! Keeps subscribers working after a *rollback*: a flashback or a restore of the pool's keys.
//!
//! **Problem.** A rollback undoes the members' subscriptions. A member can register again, but publishers skip it until then.
//!
//! **Rule.** Members increment the *beat counter* after their updates, and every proxy remembers its highest value. A publisher
//! reads it in its transaction. If it has decreased, the publisher opens the *log*. While that exists, all publishers append
//! their messages to it as well. A member that has lost its marker registers under a new ID, and then replays the log. If there
//! is no log, it cannot tell what it has missed, and its subscribers are disconnected.
//!
//! ```text
//! beats 9    A subscribes to `news`, and the counter becomes 10
//! beats 7    a flashback removes the subscription
//! beats 7    P publishes to `news`, finds 7 instead of 10, and appends to the log
//! beats 8    A registers again, and delivers the message from the log
//! ```

use base::MonoTime;
use bytes::Bytes;
use parking_lot::Mutex;

use super::member::LEASE;
use super::reader::{Entry, Reader};
use super::{Id, command};
use crate::commands::StreamId;
use crate::context::{Abort, Context, Outcome};
use crate::database::Shared;
use crate::executor::Access;
use crate::value::{Body, Head, Kind, Value};
use crate::{Error, Handle, Reply, SYSTEM_DB, parse_integer};

pub(crate) const BEATS_KEY: &[u8] = b"v";
pub(crate) const LOG_KEY: &[u8] = b"r";
/// A replay starts this long before the last marker, because the IDs of the two streams come from different proxies' clocks.
const SKEW_MS_MAX: u64 = 1000;

/// What a proxy knows of the beat counter.
#[derive(Default)]
pub(crate) struct Beats(Mutex<Known>);

#[derive(Default)]
struct Known {
    count: i64,
    /// True from a decrease until the proxy next writes for pub/sub, which can be as late as the end of a restore.
    is_rolled_back: bool,
    /// The proxy keeps the log open until then.
    logs_until: MonoTime,
}

/// The part of the log that a member may have missed.
pub(super) struct Replay<'a> {
    log: Reader<'a>,
    /// The ID of the marker after the last entry.
    end: Bytes,
    /// The member, and the one that replaces it.
    members: [Id; 2],
    /// The last entry that the member has read from its inbox.
    delivered: StreamId,
}

impl Beats {
    /// Returns the highest value since the last rollback.
    pub fn count(&self) -> i64 {
        self.0.lock().count
    }

    /// Notes a value that was read after [`Beats::count`] had returned `before`.
    fn on_read(&self, before: i64, count: i64) {
        let mut known = self.0.lock();
        known.is_rolled_back |= count < before;
        known.count = if count < before { count } else { count.max(known.count) };
    }

    fn must_log(&self, now: MonoTime) -> bool {
        let mut known = self.0.lock();
        if std::mem::take(&mut known.is_rolled_back) {
            known.logs_until = now + LEASE;
        }
        now < known.logs_until
    }
}

impl Shared {
    /// Reads the latest value of the beat counter.
    pub fn refresh_beats(&self) -> Result<(), Abort> {
        let before = self.beats.count();
        let record = self.storage.latest(vec![self.layout.head(SYSTEM_DB, BEATS_KEY)])?.pop();
        let head = record.and_then(|(_, record)| Head::decode(record));
        self.beats.on_read(before, count_of(head.map(|head| head.value)));
        Ok(())
    }
}

impl<'a> Replay<'a> {
    /// `since` is the last marker that the first of `members` has put into its `inbox`.
    pub fn new(inbox: &Reader<'a>, members: [Id; 2], since: &Bytes, end: Bytes) -> Replay<'a> {
        let start = StreamId::new(parse_id(since).ms.saturating_sub(SKEW_MS_MAX), 0);
        Replay {
            log: Reader {
                handle: inbox.handle,
                key: LOG_KEY.into(),
                cursor: start.to_text(),
            },
            end,
            members,
            delivered: parse_id(&inbox.cursor),
        }
    }

    /// Returns the next entries that neither member gets from its inbox, or `None` at the end.
    pub async fn read(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        if self.log.cursor == self.end {
            return Ok(None);
        }
        let mut entries = self.log.read(Some(&self.end)).await?;
        if entries.is_empty() {
            return Err(Error::SubscriptionsLost);
        }
        let [old, new] = self.members;
        let is_delivered =
            |[member, id]: &[Bytes; 2]| member[..] == new[..] || (member[..] == old[..] && parse_id(id) <= self.delivered);
        entries.retain(|entry| !entry.copies.as_chunks::<2>().0.iter().any(is_delivered));
        Ok(Some(entries))
    }
}

/// Returns true if the transaction must append its messages to the log. Opens or prolongs it if this proxy has seen a rollback.
pub(super) fn prepare_log(cx: &mut Context<'_>) -> Outcome<bool> {
    let shared = cx.shared();
    // The snapshot may only be older than this proxy's last read.
    if count_of(peek(cx, BEATS_KEY)?) < shared.beats.count() {
        shared.refresh_beats()?;
    }
    let log = peek(cx, LOG_KEY)?;
    if !shared.beats.must_log(MonoTime::now()) {
        return Ok(log.is_some());
    }
    let log = Value {
        expires: cx.now_ms() + LEASE.as_millis() as u64,
        ..log.unwrap_or_else(|| Value::new(Kind::Stream))
    };
    cx.in_db(SYSTEM_DB, |cx| cx.save(&LOG_KEY.into(), log)).map(|()| true)
}

/// Increments the beat counter, and returns true if the log is open. It opens the log first if that is due, because the increment
/// can hide the rollback from other proxies.
pub(super) async fn beat(handle: &Handle) -> Result<bool, Error> {
    let shared = handle.database().shared();
    let keys = vec![shared.job_key(SYSTEM_DB, &BEATS_KEY.into(), Access::Write)];
    let increment = |cx: &mut Context<'_>| -> Outcome<(bool, Reply)> {
        let is_logging = prepare_log(cx)?;
        Ok((is_logging, cx.call(&command("incr", [BEATS_KEY.into()]))?))
    };
    let (is_logging, reply) = shared.executor.call(keys, increment).await?;
    if let Reply::Integer(count) = reply {
        shared.beats.on_read(0, count);
    }
    Ok(is_logging)
}

fn peek(cx: &mut Context<'_>, name: &'static [u8]) -> Outcome<Option<Value>> {
    cx.unchecked(SYSTEM_DB, |cx| cx.get(&Bytes::from_static(name)))
}

fn count_of(counter: Option<Value>) -> i64 {
    match counter.map(|value| value.body) {
        Some(Body::Bytes(text)) => parse_integer(&text).unwrap_or(0),
        _ => 0,
    }
}

fn parse_id(text: &[u8]) -> StreamId {
    StreamId::parse(text).unwrap_or_default()
}
