//! Keyspace notifications: their events, and the setting `notify-keyspace-events`.
//!
//! The transaction that changes a key publishes its events like any other message, so each is delivered once, and only if the
//! change commits. The setting is a string in the cluster. Each proxy refreshes its copy in the background, so that writes
//! neither read it nor depend on its region.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Kind, MESSAGE_BYTES_MAX, Sender, Topic, command, concat};
use crate::context::{Abort, Context, Outcome};
use crate::database::Shared;
use crate::value::{Body, Head};
use crate::{Error, Handle, Reply, SYSTEM_DB, Step};

const SETTING_KEY: &[u8] = b"n";
/// The pause between two reads of the setting.
const REFRESH: Duration = Duration::from_millis(500);
/// The letters of the setting, in the order in which Redis lists them.
const LETTERS: &[u8] = b"g$lshzxetdnKE";
/// The letters that `A` stands for. They are the first of [`LETTERS`].
const ALL: &str = "g$lshzxetd";
/// The events whose channels are read in one round trip.
const PAGE_EVENTS: usize = 1024;

/// A kind of change of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// The letter that selects it.
    class: u8,
    name: &'static str,
}

/// An event of one key.
pub(crate) struct Notice {
    pub db: u8,
    pub event: Event,
    pub name: Bytes,
}

/// A value of the setting, with one bit for each of [`LETTERS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Classes(u16);

/// A proxy's copy of the setting.
#[derive(Default)]
pub(crate) struct Setting(Mutex<Known>);

#[derive(Default)]
struct Known {
    classes: Option<Classes>,
    /// The number of changes through this proxy. A read that overlaps one is not kept.
    changes: u64,
}

/// Owns the thread that refreshes the [`Setting`], and that looks for [rollbacks](super::rollback).
pub(crate) struct Refresher(mpsc::SyncSender<()>);

impl Event {
    pub const DEL: Event = Event::generic("del");
    pub const EXPIRE: Event = Event::generic("expire");
    pub const EXPIRED: Event = Event::new(b'x', "expired");
    pub const NEW: Event = Event::new(b'n', "new");
    pub const SET: Event = Event::new(b'$', "set");

    pub const fn generic(name: &'static str) -> Event {
        Event::new(b'g', name)
    }

    pub const fn list(name: &'static str) -> Event {
        Event::new(b'l', name)
    }

    pub const fn set(name: &'static str) -> Event {
        Event::new(b's', name)
    }

    pub const fn zset(name: &'static str) -> Event {
        Event::new(b'z', name)
    }

    pub const fn stream(name: &'static str) -> Event {
        Event::new(b't', name)
    }

    /// Returns the event of every key that a command saves. Commands that have none, or several, are not listed.
    pub fn of_command(command: &'static str) -> Option<Event> {
        Some(match command {
            "set" | "setex" | "psetex" | "setnx" | "getset" | "mset" | "msetnx" | "bitop" => Event::SET,
            "incr" | "incrby" | "decr" | "decrby" => Event::new(b'$', "incrby"),
            "setbit" | "bitfield" => Event::new(b'$', "setbit"),
            "pfadd" | "pfmerge" => Event::new(b'$', "pfadd"),
            "append" | "incrbyfloat" | "setrange" => Event::new(b'$', command),
            "expire" | "expireat" | "pexpire" | "pexpireat" => Event::EXPIRE,
            "persist" | "restore" => Event::generic(command),
            "copy" => Event::generic("copy_to"),
            "hset" | "hmset" | "hsetnx" => Event::new(b'h', "hset"),
            "hdel" | "hincrby" | "hincrbyfloat" => Event::new(b'h', command),
            "srem" | "spop" | "sdiffstore" | "sinterstore" | "sunionstore" => Event::set(command),
            "lpush" | "lpushx" => Event::list("lpush"),
            "rpush" | "rpushx" => Event::list("rpush"),
            "linsert" | "lrem" | "lset" | "ltrim" => Event::list(command),
            "sort" => Event::list("sortstore"),
            "zrem" | "zremrangebylex" | "zremrangebyrank" | "zremrangebyscore" => Event::zset(command),
            "zdiffstore" | "zinterstore" | "zrangestore" | "zunionstore" => Event::zset(command),
            "georadius" | "georadiusbymember" => Event::zset("georadiusstore"),
            "geosearchstore" => Event::zset(command),
            "xadd" | "xdel" | "xsetid" | "xtrim" => Event::stream(command),
            _ => return None,
        })
    }

    /// Returns true if the key was replaced with a result. An empty result is reported only as a deletion.
    pub fn is_store(self) -> bool {
        self.name.ends_with("store")
    }

    const fn new(class: u8, name: &'static str) -> Event {
        Event { class, name }
    }
}

impl Classes {
    pub fn selects(self, event: Event) -> bool {
        self.has_channels() && self.has(event.class)
    }

    fn has_channels(self) -> bool {
        self.has(b'K') || self.has(b'E')
    }

    fn has(self, letter: u8) -> bool {
        Classes::bit(letter).is_some_and(|bit| self.0 & bit != 0)
    }

    fn bit(letter: u8) -> Option<u16> {
        LETTERS.iter().position(|known| *known == letter).map(|index| 1 << index)
    }

    /// The error is the reason for the reply.
    fn parse(text: &[u8]) -> Result<Classes, &'static str> {
        let mut bits = 0;
        for letter in text {
            bits |= match *letter {
                b'A' => (1 << ALL.len()) - 1,
                b'm' => return Err("A Ferrite pool has no key miss events. Remove the class 'm'."),
                letter => Classes::bit(letter).ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")?,
            };
        }
        Ok(Classes(bits))
    }

    fn to_text(self) -> Bytes {
        let letters = LETTERS.iter().filter(|letter| self.has(**letter));
        let text: String = letters.map(|letter| char::from(*letter)).collect();
        text.replace(ALL, "A").into()
    }
}

impl Setting {
    /// Returns true if writes are known to publish events.
    pub fn is_on(&self) -> bool {
        self.0.lock().classes.is_some_and(Classes::has_channels)
    }

    /// Like [`Setting::is_on`], but also true while the setting is unknown.
    pub fn may_be_on(&self) -> bool {
        self.0.lock().classes.is_none_or(Classes::has_channels)
    }

    fn forget(&self) {
        let mut known = self.0.lock();
        known.classes = None;
        known.changes += 1;
    }
}

impl Shared {
    /// Returns this proxy's copy of the setting, or reads it if there is none.
    pub fn event_classes(&self) -> Result<Classes, Abort> {
        let known = self.keyspace_events.0.lock().classes;
        known.map_or_else(|| self.refresh_event_classes(), Ok)
    }

    fn refresh_event_classes(&self) -> Result<Classes, Abort> {
        let changes = self.keyspace_events.0.lock().changes;
        let record = self.storage.latest(vec![self.layout.head(SYSTEM_DB, SETTING_KEY)])?.pop();
        let classes = match record
            .and_then(|(_, record)| Head::decode(record))
            .map(|head| head.value.body)
        {
            Some(Body::Bytes(text)) => Classes::parse(&text).unwrap_or_default(),
            _ => Classes::default(),
        };
        let mut known = self.keyspace_events.0.lock();
        if known.changes == changes {
            known.classes = Some(classes);
        }
        Ok(classes)
    }
}

impl Refresher {
    pub fn start(shared: Arc<Shared>) -> Refresher {
        let (sender, stop) = mpsc::sync_channel(1);
        base::thread::spawn("redis-setting", move || {
            while stop.recv_timeout(REFRESH) == Err(RecvTimeoutError::Timeout) {
                if let Err(abort) = shared.refresh_event_classes().and_then(|_| shared.refresh_beats()) {
                    tracing::debug!(?abort, "read the state of pub/sub");
                }
            }
        });
        Refresher(sender)
    }

    pub fn stop(&self) {
        // The thread may have ended already.
        let _ = self.0.try_send(());
    }
}

impl Handle {
    /// Returns the value of `notify-keyspace-events`.
    pub async fn keyspace_events(&self) -> Result<Reply, Error> {
        let get = command("get", [Bytes::from_static(SETTING_KEY)]);
        Ok(match self.execute(vec![Step::Command(get)]).await?.remove(0) {
            Reply::Null => Reply::Bulk(Bytes::new()),
            value => value,
        })
    }

    /// Sets `notify-keyspace-events` for all proxies, and returns the reply of `CONFIG SET`. If the value changes, this waits
    /// until the other proxies have had the time to read it.
    pub async fn set_keyspace_events(&self, text: &[u8]) -> Result<Reply, Error> {
        let text = match Classes::parse(text) {
            Ok(classes) => classes.to_text(),
            Err(reason) => {
                let start = "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events')";
                return Ok(Reply::error(format!("{start} - {reason}")));
            }
        };
        let swap = command("getset", [Bytes::from_static(SETTING_KEY), text.clone()]);
        let replies = self.execute(vec![Step::Command(swap)]).await;
        // A failed write may have been applied too.
        self.database().shared().keyspace_events.forget();
        let old = match replies?.remove(0) {
            Reply::Bulk(old) => old,
            error @ Reply::Error(_) => return Ok(error),
            _ => Bytes::new(),
        };
        if old != text {
            tokio::time::sleep(2 * REFRESH).await;
        }
        Ok(Reply::OK)
    }
}

/// Sends the messages of `notices` to their subscribers. An event of a key that is too long for a message is dropped.
pub(crate) fn publish(cx: &mut Context<'_>, classes: Classes, notices: &[Notice]) -> Outcome<()> {
    for page in notices.chunks(PAGE_EVENTS) {
        let mut messages: Vec<(Topic, Bytes)> = page.iter().flat_map(|notice| notice.messages(classes)).collect();
        messages.retain(|(topic, message)| topic.name.len() + message.len() <= MESSAGE_BYTES_MAX);
        let sender = Sender::new(cx, messages.iter().map(|(topic, _)| topic.encode()).collect(), true)?;
        for (topic, message) in &messages {
            sender.send(cx, topic, message)?;
        }
    }
    Ok(())
}

impl Notice {
    fn messages(&self, classes: Classes) -> Vec<(Topic, Bytes)> {
        let event = Bytes::from_static(self.event.name.as_bytes());
        let forms = [(b'K', "keyspace", &self.name, &event), (b'E', "keyevent", &event, &self.name)];
        let mut messages = Vec::new();
        for (letter, form, subject, message) in forms {
            if classes.has(letter) {
                let name = concat(format!("__{form}@{}__:", self.db).as_bytes(), subject);
                let kind = Kind::Channel;
                messages.push((Topic { kind, name }, message.clone()));
            }
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_has_the_form_of_redis() {
        for (given, shown) in [
            ("", ""),
            ("KEA", "AKE"),
            ("Egx", "gxE"),
            ("dtexzhsl$gE", "AE"),
            ("nK$$", "$nK"),
        ] {
            assert_eq!(Classes::parse(given.as_bytes()).map(Classes::to_text), Ok(Bytes::from(shown)));
        }
        assert!(Classes::parse(b"Em").is_err() && Classes::parse(b"k").is_err());
    }
}
