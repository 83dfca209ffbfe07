//! memcached commands on a Ferrite pool.
//!
//! The text, meta and binary protocols each parse requests into a [`Call`] and format its [`Response`]. This module runs the
//! calls.

mod binary;
mod meta;
mod text;

use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::{Change, Error, Item, Job, Outcome, Slot, Store, Work};
use crate::memcached::Session;
use crate::memcached::frame::Packet;
use crate::memcached::scan::{Expected, Form as ReplyForm, Quiet};
use crate::meter::RequestRecord;

/// Expiry times up to this are seconds from now. Larger ones are Unix times.
const RELATIVE_EXPIRY_MAX: i64 = 60 * 60 * 24 * 30;
/// Keys of one `gat` that are updated concurrently.
const TOUCH_KEYS_MAX: usize = 128;
const BAD_LINE: &str = "CLIENT_ERROR bad command line format";

/// An operation on an item. A time is seconds from now, a Unix time, 0 for no expiry, or negative to expire the item at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Get,
    /// Sets the expiry and returns the item.
    Touch {
        time: i64,
    },
    Put(Put),
    Count(Count),
    Delete,
    /// Deletes every key under the pool's prefix.
    Clear,
}

/// A write of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Put {
    pub mode: Mode,
    pub flags: u32,
    pub time: i64,
    pub data: Bytes,
    /// Whether an append or prepend creates a missing item.
    pub creates: bool,
}

/// When and how a value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Set,
    Add,
    Replace,
    Append,
    Prepend,
}

/// An increment or decrement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Count {
    pub is_up: bool,
    pub delta: u64,
    /// The value and expiry time of the item to create if there is none.
    pub initial: Option<(u64, i64)>,
    /// A new expiry time, which also overrides that of `initial`.
    pub time: Option<i64>,
}

/// The status of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Done,
    /// There is no such item.
    Missing,
    /// The condition of the write mode did not hold.
    NotStored,
    /// The CAS token did not match.
    CasMismatch,
    NotNumeric,
}

/// The status of an operation, and the item after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub status: Status,
    pub item: Option<Item>,
}

impl Response {
    fn without_item(status: Status) -> (Response, Change) {
        (Response { status, item: None }, Change::None)
    }

    fn found(item: &Item) -> Response {
        Response {
            status: Status::Done,
            item: Some(item.clone()),
        }
    }

    fn put(item: Item) -> (Response, Change) {
        (Response::found(&item), Change::Put(item))
    }
}

/// A request in any of the three protocols.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// Several for retrievals in the text protocol, none for [`Operation::Clear`], and otherwise one.
    pub keys: Vec<Bytes>,
    pub operation: Operation,
    /// The CAS token that the item must have ([`cas_token`]).
    pub compare: Option<u64>,
    pub form: Form,
}

/// The format of the reply.
#[derive(Clone, Debug)]
pub(crate) enum Form {
    Text(text::Form),
    Meta(meta::Form),
    Binary(binary::Form),
}

impl Call {
    /// Returns the keys if the call only reads them.
    pub fn read_keys(&self) -> Option<&[Bytes]> {
        (self.operation == Operation::Get).then_some(&self.keys)
    }

    /// Computes the reply of a read from the items of its [`Call::read_keys`].
    pub fn read_reply(&self, items: &[Option<Item>], now: u64) -> Vec<u8> {
        let mut out = Vec::new();
        for (key, item) in self.keys.iter().zip(items) {
            self.write(&mut out, key, &self.apply(item.as_ref(), now).0, now);
        }
        self.end(out)
    }

    /// Completes a reply after its last key.
    fn end(&self, mut out: Vec<u8>) -> Vec<u8> {
        if let Form::Text(form) = &self.form {
            form.end(&mut out);
        }
        out
    }

    /// Runs the call on one key.
    fn apply(&self, old: Option<&Item>, now: u64) -> (Response, Change) {
        if let (Some(expected), Some(old)) = (self.compare, old)
            && cas_token(old) != expected
        {
            return Response::without_item(Status::CasMismatch);
        }
        match (&self.operation, old) {
            (Operation::Clear, _) => Response::without_item(Status::Done),
            (Operation::Put(put), old) => put.apply(old, self.compare.is_some(), now),
            (Operation::Count(count), old) => count.apply(old, now),
            (_, None) => Response::without_item(Status::Missing),
            (Operation::Get, Some(old)) => (Response::found(old), Change::None),
            (Operation::Touch { time }, Some(old)) => Response::put(Item {
                expires: expiry(*time, now),
                ..old.clone()
            }),
            (Operation::Delete, Some(_)) => (Response::without_item(Status::Done).0, Change::Delete),
        }
    }

    /// Returns the item to write if the call does not depend on the old one.
    fn blind_write(&self, now: u64) -> Option<Item> {
        match &self.operation {
            Operation::Put(put) if put.mode == Mode::Set && self.compare.is_none() => Some(put.item(now)),
            _ => None,
        }
    }

    fn write(&self, out: &mut Vec<u8>, key: &[u8], response: &Response, now: u64) {
        match &self.form {
            Form::Text(form) => form.write(out, key, &self.operation, response),
            Form::Meta(form) => form.write(out, response, now),
            Form::Binary(form) => form.write(out, key, &self.operation, response),
        }
    }
}

impl Put {
    fn item(&self, now: u64) -> Item {
        Item {
            flags: self.flags,
            expires: expiry(self.time, now),
            data: self.data.clone(),
        }
    }

    fn apply(&self, old: Option<&Item>, compares: bool, now: u64) -> (Response, Change) {
        let new = self.item(now);
        match (self.mode, old) {
            (Mode::Set | Mode::Replace, None) if compares => Response::without_item(Status::Missing),
            (Mode::Set, _) | (Mode::Add, None) | (Mode::Replace, Some(_)) => Response::put(new),
            (Mode::Append, Some(old)) => Response::put(old.with([&old.data[..], &new.data].concat())),
            (Mode::Prepend, Some(old)) => Response::put(old.with([&new.data[..], &old.data].concat())),
            (Mode::Append | Mode::Prepend, None) if self.creates => Response::put(new),
            _ => Response::without_item(Status::NotStored),
        }
    }
}

impl Count {
    fn apply(&self, old: Option<&Item>, now: u64) -> (Response, Change) {
        let Some(old) = old else {
            return match self.initial {
                Some((value, time)) => Response::put(Item {
                    expires: expiry(self.time.unwrap_or(time), now),
                    ..Item::new(value.to_string())
                }),
                None => Response::without_item(Status::Missing),
            };
        };
        let Some(value) = unsigned(old.data.trim_ascii()) else {
            return Response::without_item(Status::NotNumeric);
        };
        let value = if self.is_up {
            value.wrapping_add(self.delta)
        } else {
            value.saturating_sub(self.delta)
        };
        Response::put(Item {
            expires: self.time.map_or(old.expires, |time| expiry(time, now)),
            ..old.with(value.to_string())
        })
    }
}

/// Parses an unsigned 64-bit number. Like memcached, it accepts a leading `+`.
fn unsigned(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Returns the item's CAS token, a hash of its stored form. It is never 0, which disables the comparison in the binary protocol.
fn cas_token(item: &Item) -> u64 {
    let digest = Sha256::digest(item.encode());
    digest.first_chunk::<8>().map_or(1, |bytes| u64::from_be_bytes(*bytes).max(1))
}

/// Converts a memcached expiry time to Unix milliseconds.
fn expiry(time: i64, now: u64) -> u64 {
    match time {
        0 => 0,
        time if time < 0 => 1,
        time if time <= RELATIVE_EXPIRY_MAX => now.saturating_add(time as u64 * 1000),
        time => (time as u64).saturating_mul(1000),
    }
}

impl Session {
    /// Queues a text or meta command for the cluster. `key` is the decoded key of a meta command.
    pub(crate) fn send_to_store(&mut self, words: &[&[u8]], key: &[u8], block: &[u8], expected: Expected, record: RequestRecord) {
        let block = block.strip_suffix(b"\r\n").unwrap_or(block);
        let call = match expected.form {
            ReplyForm::Meta | ReplyForm::MetaStore => meta::call(words, key, block),
            _ => text::call(words, block),
        };
        match call {
            Ok(call) => self.push(call, expected, record),
            Err(_) if expected.quiet == Quiet::Everything => {}
            Err(line) => self.line(&line),
        }
    }

    /// Queues a binary packet for the cluster. `non_quiet` is its opcode without the quiet flag. The error is the status to reply
    /// with.
    pub(crate) fn send_binary_to_store(
        &mut self,
        packet: &Packet<'_>,
        non_quiet: u8,
        expected: Expected,
        record: RequestRecord,
    ) -> Result<(), u16> {
        let call = binary::call(packet, non_quiet)?;
        self.push(call, expected, record);
        Ok(())
    }

    /// Removes everything under the pool's prefix.
    pub(crate) fn clear_store(&mut self, expected: Expected, record: RequestRecord) {
        let form = match expected.form {
            ReplyForm::Binary { opcode, opaque } => Form::Binary(binary::Form { opcode, opaque }),
            _ => Form::Text(text::Form::Line),
        };
        let call = Call {
            keys: Vec::new(),
            operation: Operation::Clear,
            compare: None,
            form,
        };
        self.push(call, expected, record);
    }

    fn push(&mut self, call: Call, expected: Expected, record: RequestRecord) {
        let Some(store) = &self.view.store else {
            return;
        };
        let slot = Slot {
            number: self.mailbox.expect(record),
            expected,
        };
        let job = Job::new(store, Work::Memcached(Arc::new(call)), slot);
        self.ferrite.push(&self.mailbox, job);
    }
}

pub(super) async fn run(store: &Store, call: &Arc<Call>) -> Result<Vec<u8>, Error> {
    let mut out = Vec::new();
    let now = store.now_ms().await?;
    match (&call.operation, call.keys.as_slice()) {
        (Operation::Get, keys) => return Ok(call.read_reply(&store.read(keys).await?, now)),
        (Operation::Clear, _) => {
            store.clear().await?;
            call.write(&mut out, b"", &Response::without_item(Status::Done).0, now);
        }
        (_, [key]) if let Some(item) = call.blind_write(now) => {
            store.put(key, item.clone()).await?;
            call.write(&mut out, key, &Response::found(&item), now);
        }
        (_, [key]) => out = update(store, call, key).await?,
        (_, keys) => {
            for keys in keys.chunks(TOUCH_KEYS_MAX) {
                // `try_join_all` would cancel the remaining updates, which may be applying those of other clients.
                for part in futures::future::join_all(keys.iter().map(|key| update(store, call, key))).await {
                    out.extend(part?);
                }
                if out.len() > store.reply_max().as_usize() {
                    return Err(redis_model::Error::ReplyTooLarge(store.reply_max().as_usize()).into());
                }
            }
        }
    }
    Ok(call.end(out))
}

async fn update(store: &Store, call: &Arc<Call>, key: &Bytes) -> Result<Vec<u8>, Error> {
    let (call, name) = (Arc::clone(call), key.clone());
    store.update(key, move |old, now| change(&call, &name, old, now)).await
}

fn change(call: &Call, key: &[u8], old: Option<&Item>, now: u64) -> Outcome {
    let (response, change) = call.apply(old, now);
    let mut reply = Vec::new();
    call.write(&mut reply, key, &response, now);
    Outcome { reply, change }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 5_000;

    fn put(mode: Mode) -> Operation {
        Operation::Put(Put {
            mode,
            flags: 7,
            time: 10,
            data: Bytes::from_static(b"x"),
            creates: false,
        })
    }

    fn apply(operation: Operation, compare: Option<u64>, old: Option<&Item>) -> (Status, Change) {
        let call = Call {
            keys: Vec::new(),
            operation,
            compare,
            form: Form::Text(text::Form::Line),
        };
        let (response, change) = call.apply(old, NOW);
        (response.status, change)
    }

    #[test]
    fn writes_by_mode_and_comparison() {
        let old = Item::new("10");
        let new = Change::Put(Item {
            flags: 7,
            expires: 15_000,
            data: Bytes::from_static(b"x"),
        });
        let longer = |data: &'static str| Change::Put(Item::new(data));
        for (mode, compare, exists, status, change) in [
            (Mode::Set, None, false, Status::Done, new.clone()),
            (Mode::Add, None, true, Status::NotStored, Change::None),
            (Mode::Add, None, false, Status::Done, new.clone()),
            (Mode::Replace, None, false, Status::NotStored, Change::None),
            (Mode::Append, None, true, Status::Done, longer("10x")),
            (Mode::Prepend, None, true, Status::Done, longer("x10")),
            (Mode::Append, None, false, Status::NotStored, Change::None),
            (Mode::Set, Some(cas_token(&old)), true, Status::Done, new),
            (Mode::Set, Some(5), true, Status::CasMismatch, Change::None),
            (Mode::Set, Some(5), false, Status::Missing, Change::None),
        ] {
            let found = apply(put(mode), compare, exists.then_some(&old));
            assert_eq!(found, (status, change), "{mode:?} {compare:?} {exists}");
        }
    }

    #[test]
    fn counters_are_created_wrap_upwards_and_stop_at_zero() {
        let count = |is_up, delta, initial| {
            Operation::Count(Count {
                is_up,
                delta,
                initial,
                time: None,
            })
        };
        let old = Item::new("10");
        let is = |data: &'static str| (Status::Done, Change::Put(Item::new(data)));
        assert_eq!(apply(count(true, 5, None), None, Some(&old)), is("15"));
        assert_eq!(apply(count(false, 50, None), None, Some(&old)), is("0"));
        assert_eq!(apply(count(true, u64::MAX, None), None, Some(&old)), is("9"));
        assert_eq!(apply(count(true, 5, Some((3, 0))), None, None), is("3"));
        assert_eq!(apply(count(true, 5, None), None, None), (Status::Missing, Change::None));
        for text in ["x", "", "-1", "18446744073709551616"] {
            let old = Item::new(text);
            let found = apply(count(true, 1, None), None, Some(&old));
            assert_eq!(found, (Status::NotNumeric, Change::None), "{text}");
        }
    }

    #[test]
    fn expiry_is_relative_absolute_or_in_the_past() {
        let touched = |time| apply(Operation::Touch { time }, None, Some(&Item::new("1"))).1;
        let until = |expires| {
            Change::Put(Item {
                expires,
                ..Item::new("1")
            })
        };
        assert_eq!(touched(0), until(0));
        assert_eq!(touched(-1), until(1));
        assert_eq!(touched(10), until(15_000));
        assert_eq!(
            touched(RELATIVE_EXPIRY_MAX + 1),
            until((RELATIVE_EXPIRY_MAX as u64 + 1) * 1000)
        );
        assert_eq!(touched(i64::MAX), until(u64::MAX));
    }
}
