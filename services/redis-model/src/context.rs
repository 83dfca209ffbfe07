//! What a command runs against: the keys of one attempt of one transaction.
//!
//! Every write to a key rewrites its head, even if it changes only an element. Heads are therefore the only records on which
//! transactions must conflict. A commit checks that no head which a writing job has read was changed in the meantime, including
//! the heads of missing keys. That makes transactions serializable, where the cluster alone gives snapshot isolation.
//! A step that lists keys also depends on heads that it cannot name; see `listing`.

mod commit;
mod events;
mod listing;
mod scripts;
mod watch;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use rand::rngs::SmallRng;

use self::listing::Validation;
pub use self::watch::Watch;
use crate::collection::ranks::RankChanges;
use crate::command::Command;
use crate::database::Shared;
pub(crate) use crate::error::{Abort, Failure, Outcome};
use crate::layout::{Layout, Span, Stamp};
use crate::pubsub::keyspace::{Classes, Event, Notice};
use crate::records::Records;
use crate::storage::Transaction;
use crate::value::{Head, Kind, Value};
use crate::{Error, Protocol, Reply};

pub(crate) const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
/// The hidden database that maps the SHA-1 of each script to its source.
pub(crate) const SCRIPT_DB: u8 = 254;
/// The hidden database that maps each cursor of a scan to its position.
pub(crate) const CURSOR_DB: u8 = 253;
/// What one step may write: a command, a script or an `EXEC`.
const WRITE_BYTES_MAX: isize = 256 << 20;
const WRITE_RECORDS_MAX: isize = 1 << 20;
/// A pipeline continues in another transaction once its writes and replies have this size.
const JOB_BYTES_MAX: isize = 16 << 20;
const JOB_RECORDS_MAX: isize = 128 << 10;

/// One Redis key in a transaction.
struct Slot {
    head: Bytes,
    name: Bytes,
    /// The head record in the snapshot.
    stored: Option<Bytes>,
    /// The time of the stored entry in the expiry index, or 0.
    indexed: u64,
    /// The collection that the stored head refers to.
    stored_id: Option<Stamp>,
    /// The current value. It can be expired.
    value: Option<Value>,
    is_dirty: bool,
    /// True if the commit must check that the head has not changed.
    is_checked: bool,
}

/// What the running job has done so far.
#[derive(Default)]
struct JobState {
    /// The slots that it has read, by index. They can repeat.
    reads: Vec<usize>,
    /// The databases whose keys it has listed.
    listed: Vec<u8>,
    /// The ranges of clients' heads that the current step has listed.
    step_listed: Vec<Span>,
    /// True if it has written, or has read what an earlier job of the transaction wrote.
    depends_on_commit: bool,
    /// True if it has written for bookkeeping, which does not depend on what it has read.
    wrote_aside: bool,
    written: Growth,
    /// The part of `written` that belongs to the current step.
    step_written: Growth,
    reply_bytes: usize,
}

/// How much the writes of a transaction have grown. A record counts once, with its last size.
#[derive(Default)]
struct Growth {
    bytes: isize,
    records: isize,
}

pub(crate) struct Context<'a> {
    /// The selected database.
    pub db: u8,
    pub protocol: Protocol,
    pub records: Records,
    /// Set by a blocking command that found nothing: the arguments with which to try again.
    pub blocked: Option<Vec<Bytes>>,
    /// What the commit must apply to the rank index of each sorted set.
    pub rank_changes: BTreeMap<Stamp, RankChanges>,
    shared: &'a Shared,
    now_ms: u64,
    /// The name of the running command, or nothing.
    command: &'static str,
    /// The value of `notify-keyspace-events`, once a write has needed it.
    event_classes: Option<Classes>,
    /// The keyspace events that are not published yet.
    notices: Vec<Notice>,
    slots: Vec<Slot>,
    /// The index in `slots` of each head.
    heads: HashMap<Bytes, usize>,
    /// The same in order. It has only the slots that existed when keys were last listed.
    sorted_heads: BTreeMap<Bytes, usize>,
    /// True if a head that was read refers to element records.
    has_elements: bool,
    job: JobState,
    /// The databases whose listing guards the commit must write.
    guards: BTreeSet<u8>,
    /// `None` unless the transaction can validate ranges.
    validation: Option<Validation>,
    /// The collections that this transaction created.
    created: BTreeSet<Stamp>,
    /// The collections whose elements were all removed one by one.
    drained: BTreeSet<Stamp>,
    /// The collections that are due for [`Value::avoid_tombstones`], each with a removed subkey.
    removals: BTreeMap<Stamp, Bytes>,
    stamps: u32,
    /// False while the transaction has only deleted keys and removed elements. It can then commit on an almost full disk.
    adds_data: bool,
    is_peeking: bool,
    /// True if the current step has written.
    has_written: bool,
    /// The size of the replies of the current step so far.
    reply_bytes: usize,
    /// A failure of a nested call that a script must not be able to ignore.
    fatal: Option<Failure>,
}

impl<'a> Context<'a> {
    pub fn new(shared: &'a Shared, transaction: Option<Box<dyn Transaction>>) -> Context<'a> {
        let is_serializable = transaction.as_ref().is_some_and(|transaction| transaction.is_serializable());
        Context {
            db: 0,
            protocol: Protocol::Resp2,
            records: Records::new(transaction),
            blocked: None,
            rank_changes: BTreeMap::new(),
            shared,
            now_ms: shared.now_ms(),
            command: "",
            event_classes: None,
            notices: Vec::new(),
            slots: Vec::new(),
            heads: HashMap::new(),
            sorted_heads: BTreeMap::new(),
            has_elements: false,
            job: JobState::default(),
            guards: BTreeSet::new(),
            validation: is_serializable.then(Validation::default),
            created: BTreeSet::new(),
            drained: BTreeSet::new(),
            removals: BTreeMap::new(),
            stamps: 0,
            adds_data: false,
            is_peeking: false,
            has_written: false,
            reply_bytes: 0,
            fatal: None,
        }
    }

    pub fn shared(&self) -> &'a Shared {
        self.shared
    }

    pub fn layout(&self) -> &'a Layout {
        &self.shared.layout
    }

    /// Returns Unix milliseconds. Time stands still during a step.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub fn random(&self) -> SmallRng {
        rand::make_rng::<SmallRng>()
    }

    /// Starts a command, a script or an `EXEC`.
    pub fn begin_step(&mut self) {
        self.now_ms = self.now_ms.max(self.shared.now_ms());
        (self.has_written, self.reply_bytes, self.blocked) = (false, 0, None);
        self.job.step_written = Growth::default();
        self.job.step_listed.clear();
    }

    /// Returns true if the running job should leave its remaining steps to another transaction.
    pub fn is_job_full(&self) -> bool {
        let Growth { bytes, records } = self.job.written;
        bytes.saturating_add_unsigned(self.job.reply_bytes) >= JOB_BYTES_MAX || records >= JOB_RECORDS_MAX
    }

    /// Ends a job, and returns true if its result holds only if the transaction commits. A job that depends only on the snapshot
    /// is serialized before the others, and needs no check.
    pub fn end_job(&mut self) -> bool {
        let job = std::mem::take(&mut self.job);
        if job.depends_on_commit {
            job.reads.into_iter().for_each(|slot| self.slots[slot].is_checked = true);
            self.guards.extend(job.listed);
        }
        job.depends_on_commit || job.wrote_aside
    }

    /// Runs a command, which never blocks. Its error reply is returned as `Ok`.
    pub fn call(&mut self, command: &Command) -> Outcome {
        let protocol = std::mem::replace(&mut self.protocol, command.protocol);
        let outer = std::mem::replace(&mut self.command, command.spec().name);
        self.db = command.db;
        let outcome = match &self.fatal {
            None => command.run(self),
            Some(fatal) => Err(fatal.clone()),
        };
        (self.protocol, self.command) = (protocol, outer);
        match self.fatal.clone().map_or(outcome, Err) {
            Ok(reply) => Ok(reply),
            Err(Failure::Reply(text)) => Ok(Reply::Error(text)),
            Err(fatal) => Err(self.fatal.insert(fatal).clone()),
        }
    }

    /// Like [`Context::call`] for a command that only reads. The commit does not check that what it read is still current.
    pub fn peek(&mut self, command: &Command) -> Outcome {
        self.unchecked(command.db, |cx| cx.call(command))
    }

    /// Runs `work` in the database `db`, and exempts its reads from the commit's check.
    pub fn unchecked<T>(&mut self, db: u8, work: impl FnOnce(&mut Self) -> T) -> T {
        let was_peeking = std::mem::replace(&mut self.is_peeking, true);
        let result = self.in_db(db, work);
        self.is_peeking = was_peeking;
        result
    }

    pub fn in_db<T>(&mut self, db: u8, work: impl FnOnce(&mut Self) -> T) -> T {
        let selected = std::mem::replace(&mut self.db, db);
        let result = work(self);
        self.db = selected;
        result
    }

    /// Notes that a blocking command found nothing. Returns `reply`, which a script or an `EXEC` gets instead of waiting.
    pub fn block(&mut self, retry_args: &[Bytes], reply: Reply) -> Reply {
        self.blocked = Some(retry_args.to_vec());
        reply
    }

    /// Returns the value of a key of any type.
    pub fn get(&mut self, name: &Bytes) -> Outcome<Option<Value>> {
        let slot = self.slot(name)?;
        Ok(self.slots[slot]
            .value
            .as_ref()
            .filter(|value| value.is_visible(self.now_ms))
            .cloned())
    }

    /// Returns the value of a key, which must have the type `kind`.
    pub fn open(&mut self, name: &Bytes, kind: Kind) -> Outcome<Option<Value>> {
        match self.get(name)? {
            Some(value) if value.kind != kind => Err(WRONG_TYPE.into()),
            value => Ok(value),
        }
    }

    pub fn open_or_new(&mut self, name: &Bytes, kind: Kind) -> Outcome<Value> {
        Ok(self.open(name, kind)?.unwrap_or_else(|| Value::new(kind)))
    }

    /// Stores the value of a key. A value that has expired deletes the key, and so does an empty collection other than a stream.
    pub fn save(&mut self, name: &Bytes, value: Value) -> Outcome<()> {
        self.save_as(name, value, Event::of_command(self.command))
    }

    /// Like [`Context::save`], with another keyspace event than that of the running command.
    pub fn save_as(&mut self, name: &Bytes, mut value: Value, event: Option<Event>) -> Outcome<()> {
        let is_drained = value.len == 0 && matches!(value.kind, Kind::Hash | Kind::Set | Kind::List | Kind::SortedSet);
        if is_drained && !value.has_rank_nodes() {
            self.drained.extend(value.external_id());
        }
        let events = if is_drained || value.is_expired(self.now_ms) {
            if !self.remove(name)? {
                return Ok(());
            }
            [event.filter(|event| is_drained && !event.is_store()), Some(Event::DEL)]
        } else {
            value.restamp(self.new_stamp()?);
            let slot = self.slot(name)?;
            let is_new = !self.exists(slot);
            self.replace(slot, Some(value))?;
            [is_new.then_some(Event::NEW), event]
        };
        events.into_iter().flatten().try_for_each(|event| self.notify(event, name))
    }

    /// Deletes a key in constant time, and returns true if it existed.
    pub fn delete(&mut self, name: &Bytes) -> Outcome<bool> {
        let existed = self.remove(name)?;
        if existed {
            self.notify(Event::DEL, name)?;
        }
        Ok(existed)
    }

    /// Like [`Context::delete`], without a keyspace event.
    pub fn remove(&mut self, name: &Bytes) -> Outcome<bool> {
        let slot = self.slot(name)?;
        let exists = self.exists(slot);
        if exists {
            self.replace(slot, None)?;
        }
        Ok(exists)
    }

    /// Reads the heads of several keys of the selected database in one round trip.
    pub fn prefetch(&mut self, names: &[Bytes]) -> Outcome<()> {
        let keys = names.iter().map(|name| (self.layout().head(self.db, name), name.clone()));
        Ok(self.load(keys.collect())?)
    }

    /// Reads the heads that are not cached yet, each given with its name.
    pub fn load(&mut self, mut keys: Vec<(Bytes, Bytes)>) -> Result<(), Abort> {
        keys.retain(|(head, _)| !self.heads.contains_key(head));
        if keys.is_empty() {
            return Ok(());
        }
        // The maps of the commit are cheap to build from slots that are in order.
        keys.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        keys.dedup_by(|a, b| a.0 == b.0);
        let heads = keys.iter().map(|(head, _)| head.clone()).collect();
        let mut stored = self.records.transaction()?.get(heads)?;
        stored.sort_by(|a, b| a.0.cmp(&b.0));
        self.heads.reserve(keys.len());
        self.slots.reserve(keys.len());
        let mut stored = stored.into_iter().peekable();
        for (head, name) in keys {
            let record = stored.next_if(|(key, _)| *key == head).map(|(_, record)| record);
            self.insert_slot(head, name, record);
        }
        if stored.next().is_some() {
            return Err(Error::Unavailable("a store returned a record that was not requested".into()).into());
        }
        Ok(())
    }

    /// Adds a key with its head record.
    pub fn insert_slot(&mut self, head: Bytes, name: Bytes, stored: Option<Bytes>) {
        let decoded = stored.clone().and_then(Head::decode);
        let long_name = decoded.as_ref().map(|head| &head.long_name).filter(|name| !name.is_empty());
        let stored_id = decoded.as_ref().and_then(|head| head.value.external_id());
        self.has_elements |= stored_id.is_some();
        self.heads.insert(head.clone(), self.slots.len());
        self.slots.push(Slot {
            head,
            name: long_name.cloned().unwrap_or(name),
            stored,
            indexed: decoded.as_ref().map_or(0, |head| head.indexed),
            stored_id,
            value: decoded.map(|head| head.value),
            is_dirty: false,
            is_checked: false,
        });
    }

    /// Returns true if any of the keys that were read is stored in element records.
    pub fn has_elements(&self) -> bool {
        self.has_elements
    }

    /// Returns the cached value of a head, without counting that as a read.
    pub fn cached(&self, head: &Bytes) -> Option<&Value> {
        self.slots[*self.heads.get(head)?].value.as_ref()
    }

    /// Returns the size of the content in a key's head, or `None` if the head has not been read.
    pub fn loaded_len(&self, name: &[u8]) -> Option<usize> {
        let slot = &self.slots[*self.heads.get(&self.layout().head(self.db, name))?];
        Some(slot.value.as_ref().map_or(0, Value::inline_len))
    }

    /// Fails if a reply with `bytes` of data would be too large. That undoes the step's writes, so a popped item is not lost.
    pub fn check_reply_size(&self, bytes: usize) -> Outcome<()> {
        let limit = self.shared.reply_bytes_max;
        if self.reply_bytes.saturating_add(bytes) <= limit {
            return Ok(());
        }
        let text = Error::ReplyTooLarge(limit).to_string().into();
        Err(if self.has_written {
            Failure::Discard(text)
        } else {
            Failure::Reply(text)
        })
    }

    /// Runs a command of a client, and counts its reply towards the step's limit.
    pub fn call_for_client(&mut self, command: &Command) -> Outcome {
        let reply = self.call(command)?;
        let bytes = reply.data_len();
        match self.check_reply_size(bytes) {
            Ok(()) => (self.reply_bytes, self.job.reply_bytes) = (self.reply_bytes + bytes, self.job.reply_bytes + bytes),
            Err(Failure::Reply(text)) => return Ok(Reply::Error(text)),
            Err(failure) => return Err(failure),
        }
        Ok(reply)
    }

    /// Writes or deletes a record other than a head.
    pub fn write_record(&mut self, key: Bytes, value: Option<Bytes>) -> Outcome<()> {
        let before = self.records.written_len(&key);
        let after = self.records.set(key, value);
        self.count_write(before, after)
    }

    /// Returns the ID of a new collection without elements.
    pub fn create_collection(&mut self) -> Outcome<Stamp> {
        let id = self.new_stamp()?;
        self.created.insert(id);
        self.records.create(self.layout().elements(id));
        Ok(id)
    }

    /// Schedules [`Value::avoid_tombstones`] for the commit.
    pub fn note_removal(&mut self, id: Stamp, subkey: Bytes) {
        self.removals.insert(id, subkey);
    }

    /// Deletes the key with this head if it has expired, and otherwise moves its entry in the expiry index to its expiry.
    /// Returns true if it was deleted.
    pub fn reclaim(&mut self, head: &Bytes, indexed: u64) -> Outcome<bool> {
        self.write_record(self.layout().expiry(indexed, head), None)?;
        let index = self.heads[head];
        self.job.reads.push(index);
        let slot = &mut self.slots[index];
        if slot.indexed != indexed || slot.value.is_none() {
            return Ok(false);
        }
        (slot.indexed, slot.is_dirty) = (0, true);
        self.notify_if_expired(index)?;
        let value = &mut self.slots[index].value;
        Ok(value.take_if(|value| value.is_expired(self.now_ms)).is_some())
    }

    /// Returns the index of a key's slot, and records the read.
    fn slot(&mut self, name: &Bytes) -> Outcome<usize> {
        let index = self.find_slot(name)?;
        let slot = &mut self.slots[index];
        if slot.stored.is_some() && slot.value.is_none() && !slot.is_dirty {
            return Err(Failure::corrupt("key"));
        }
        if slot.name != name {
            slot.name = name.clone();
        }
        self.job.depends_on_commit |= slot.is_dirty;
        if !self.is_peeking && self.job.reads.last() != Some(&index) {
            self.job.reads.push(index);
        }
        Ok(index)
    }

    fn find_slot(&mut self, name: &Bytes) -> Result<usize, Abort> {
        // Most commands read a key and then write it.
        if let Some(&last) = self.job.reads.last()
            && self.slots[last].name == name
            && self.layout().database(&self.slots[last].head) == self.db
        {
            return Ok(last);
        }
        let head = self.layout().head(self.db, name);
        if let Some(index) = self.heads.get(&head) {
            return Ok(*index);
        }
        self.load(vec![(head.clone(), name.clone())])?;
        Ok(self.heads[&head])
    }

    fn exists(&self, index: usize) -> bool {
        let value = self.slots[index].value.as_ref();
        value.is_some_and(|value| value.is_visible(self.now_ms))
    }

    fn replace(&mut self, index: usize, value: Option<Value>) -> Outcome<()> {
        self.notify_if_expired(index)?;
        let slot = &mut self.slots[index];
        let head_bytes = |value: &Option<Value>| slot.name.len() + value.as_ref().map_or(0, Value::inline_len);
        let (before, after) = (slot.is_dirty.then(|| head_bytes(&slot.value)), head_bytes(&value));
        let shrinks = |old: &Value, new: &Value| new.kind == old.kind && new.kind != Kind::String && new.len < old.len;
        self.adds_data |= value
            .as_ref()
            .is_some_and(|new| !slot.value.as_ref().is_some_and(|old| shrinks(old, new)));
        (slot.value, slot.is_dirty, slot.is_checked) = (value, true, true);
        self.count_write(before, Some(after))
    }

    /// Counts a change of one record, given the size of its pending write before and after.
    fn count_write(&mut self, before: Option<usize>, after: Option<usize>) -> Outcome<()> {
        (self.has_written, self.job.depends_on_commit) = (true, true);
        for growth in [&mut self.job.written, &mut self.job.step_written] {
            growth.bytes += after.unwrap_or(0) as isize - before.unwrap_or(0) as isize;
            growth.records += isize::from(after.is_some()) - isize::from(before.is_some());
        }
        if self.job.step_written.bytes > WRITE_BYTES_MAX || self.job.step_written.records > WRITE_RECORDS_MAX {
            let text = format!(
                "ERR the transaction would write more than {} MiB or {WRITE_RECORDS_MAX} records: nothing was written, so \
                 divide the work into smaller commands",
                WRITE_BYTES_MAX >> 20
            );
            return Err(Failure::Discard(text.into()));
        }
        Ok(())
    }

    fn new_stamp(&mut self) -> Result<Stamp, Abort> {
        self.stamps += 1;
        Ok(Stamp::new(self.records.transaction()?.id(), self.stamps))
    }
}
