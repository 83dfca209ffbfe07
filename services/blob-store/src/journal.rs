//! The index on disk: a log of changes, with periodic snapshots that replace the earlier logs.
//!
//! `journal/<generation>.log` holds records in the order in which they happened. `journal/<generation>.snap` holds the index as
//! of the start of that generation's log, or slightly later. Replaying the log over it gives the same index in both cases. A
//! record is `crc32 | kind | length (u16) | body`, little-endian. A log ends at its first torn record.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::durable::{self, Step};
use parking_lot::Mutex;

use crate::config::SyncMode;
use crate::disk::create_new;
use crate::frames::Form;
use crate::index::{Entry, Place};
use crate::key::Key;
use crate::usage::Usage;
use crate::{Error, metrics};

/// The upper bound for a blob's length and stored size.
const BLOB_MAX: u64 = 1 << 44;
/// The size of a record's header.
pub(crate) const HEADER: usize = 7;
const PUT: u8 = 1;
const REMOVE: u8 = 2;
const SPACE: u8 = 3;
const END: u8 = 4;
const USED: u8 = 5;
const PUT_LEN: usize = 72;
const REMOVE_LEN: usize = 40;
const USED_LEN: usize = 36;
/// The size of a [`Record::Used`].
pub(crate) const USED_COST: u64 = (HEADER + USED_LEN) as u64;

/// One change of the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Adds a blob, and replaces any blob with the same key.
    Put(Entry),
    /// Removes the blob with this key if it is stored at this place. A blob that was uploaded since is kept.
    Remove(Key, Place),
    /// Assigns an id to a space.
    Space(u16, String),
    /// The last use of a blob, in Unix seconds. It is written periodically, not for every use.
    Used(Key, u32),
    /// The last record of a snapshot, with the number of records before it.
    End(u64),
}

impl Record {
    /// Appends the record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend([0; HEADER]);
        match self {
            Record::Put(entry) => {
                out.extend(entry.key.0);
                out.extend(entry.place().pack().to_le_bytes());
                for number in [entry.len, entry.stored, entry.check] {
                    out.extend(number.to_le_bytes());
                }
                out.extend(entry.used_at.to_le_bytes());
                out.extend(entry.space.to_le_bytes());
                out.push(u8::from(entry.form() == Form::Zstd));
                out.push(u8::from(entry.is_protected()) | u8::from(entry.is_suspect()) << 1);
                out[start + 4] = PUT;
            }
            Record::Remove(key, place) => {
                out.extend(key.0);
                out.extend(place.pack().to_le_bytes());
                out[start + 4] = REMOVE;
            }
            Record::Space(id, name) => {
                out.extend(id.to_le_bytes());
                out.extend(name.as_bytes());
                out[start + 4] = SPACE;
            }
            Record::Used(key, at) => {
                out.extend(key.0);
                out.extend(at.to_le_bytes());
                out[start + 4] = USED;
            }
            Record::End(records) => {
                out.extend(records.to_le_bytes());
                out[start + 4] = END;
            }
        }
        let body = u16::try_from(out.len() - start - HEADER).expect("names are checked to be short");
        out[start + 5..start + 7].copy_from_slice(&body.to_le_bytes());
        let crc = crc32fast::hash(&out[start + 4..]);
        out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    }

    /// Returns the record at the start of `bytes` and its length, or `None` if it is incomplete or invalid.
    fn decode(bytes: &[u8]) -> Option<(Record, usize)> {
        let header = bytes.get(..HEADER)?;
        let body_len = usize::from(u16::from_le_bytes([header[5], header[6]]));
        let body = bytes.get(HEADER..HEADER + body_len)?;
        let crc = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        if crc32fast::hash(&bytes[4..HEADER + body_len]) != crc {
            return None;
        }
        let record = match (header[4], body_len) {
            (PUT, PUT_LEN) => Record::Put(decode_entry(body)?),
            (REMOVE, REMOVE_LEN) => Record::Remove(Key(body[..32].try_into().ok()?), Place::unpack(word(body, 32)?)),
            (SPACE, 2..) => {
                let name = String::from_utf8(body[2..].to_vec()).ok()?;
                Record::Space(u16::from_le_bytes([body[0], body[1]]), name)
            }
            (USED, USED_LEN) => {
                let at = body[32..].try_into().ok()?;
                Record::Used(Key(body[..32].try_into().ok()?), u32::from_le_bytes(at))
            }
            (END, 8) => Record::End(word(body, 0)?),
            _ => return None,
        };
        Some((record, HEADER + body_len))
    }
}

fn word(body: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(body.get(at..at + 8)?.try_into().ok()?))
}

fn decode_entry(body: &[u8]) -> Option<Entry> {
    let form = if body[70] == 0 { Form::Raw } else { Form::Zstd };
    let mut entry = Entry::new(Key(body[..32].try_into().ok()?), Place::unpack(word(body, 32)?), form);
    entry.len = word(body, 40)?;
    entry.stored = word(body, 48)?;
    if entry.len > BLOB_MAX || entry.stored > BLOB_MAX {
        return None; // the store never writes such sizes, and their sums could overflow
    }
    entry.check = word(body, 56)?;
    entry.used_at = u32::from_le_bytes(body[64..68].try_into().ok()?);
    entry.space = u16::from_le_bytes(body[68..70].try_into().ok()?);
    entry.set_protected(body[71] & 1 != 0);
    entry.set_suspect(body[71] & 2 != 0);
    Some(entry)
}

/// Calls `apply` for each complete record of `bytes`, in order. Returns their total length.
pub fn replay(bytes: &[u8], mut apply: impl FnMut(Record)) -> usize {
    let mut at = 0;
    while let Some((record, len)) = Record::decode(&bytes[at..]) {
        apply(record);
        at += len;
    }
    at
}

/// The encoded changes that have not been written yet, in order.
struct Queue {
    bytes: Vec<u8>,
    /// The sequence number of the last queued change.
    last: u64,
}

struct Log {
    file: File,
    generation: u64,
    len: u64,
    /// The sequence number of the last change that is written, and also synced with [`SyncMode::Always`].
    written: u64,
    /// A sync failed. The kernel reports that only once, so a later sync could succeed although changes were lost.
    failed: bool,
}

/// Writes changes with group commit. [`Journal::queue`] is called under the index lock, so that both have the same order. The
/// file is written outside that lock, by the first waiting thread on behalf of all.
pub(crate) struct Journal {
    dir: PathBuf,
    sync: SyncMode,
    usage: Arc<Usage>,
    queue: Mutex<Queue>,
    /// Locked before `queue`.
    log: Mutex<Log>,
}

impl Journal {
    /// Replays the journal in `dir` and starts a new log, or continues the last one if the disk has no space for a file. Calls
    /// `apply` for every record, oldest first. The blobs of a snapshot are unordered.
    pub(crate) fn open(dir: &Path, sync: SyncMode, usage: &Arc<Usage>, mut apply: impl FnMut(Record)) -> Result<Journal, Error> {
        crate::private::create_dir(dir).map_err(Error::io("create the journal directory"))?;
        let generations = read_all(dir, &mut apply).map_err(Error::io("read the journal"))?;
        let next = generations.last().map_or(0, |last| last + 1);
        let (generation, (file, len)) = match create(&log_path(dir, next)) {
            Err(error) if error.is_full() && next > 0 => (next - 1, reopen(&log_path(dir, next - 1)).map_err(|_| error)?),
            created => (next, (created?, 0)),
        };
        let old: u64 = generations
            .iter()
            .map(|generation| size_of_generation(dir, *generation))
            .sum();
        usage.add(old);
        Ok(Journal {
            dir: dir.to_owned(),
            sync,
            usage: usage.clone(),
            queue: Mutex::new(Queue {
                bytes: Vec::new(),
                last: 0,
            }),
            log: Mutex::new(Log {
                file,
                generation,
                len,
                written: 0,
                failed: false,
            }),
        })
    }

    /// Queues a change. Returns its sequence number for [`Journal::flush`].
    pub(crate) fn queue(&self, record: &Record) -> u64 {
        let mut queue = self.queue.lock();
        record.encode(&mut queue.bytes);
        queue.last += 1;
        queue.last
    }

    /// Returns the sequence number of the last change.
    pub(crate) fn last(&self) -> u64 {
        self.queue.lock().last
    }

    /// Returns once change `number` is as durable as the sync mode requires.
    pub(crate) fn flush(&self, number: u64) -> Result<(), Error> {
        let mut log = self.log.lock();
        if log.written >= number {
            return Ok(());
        }
        if log.failed {
            return Err(Error::Poisoned);
        }
        let (bytes, last) = {
            let mut queue = self.queue.lock();
            (std::mem::take(&mut queue.bytes), queue.last)
        };
        // `Config::reservable` leaves space for these bytes.
        self.usage.add(bytes.len() as u64);
        let written = log.file.write_all_at(&bytes, log.len);
        if let Err(source) = written {
            self.usage.sub(bytes.len() as u64);
            // Put the changes back at the front of the queue. They have taken effect, and the next flush overwrites the torn
            // write.
            let mut queue = self.queue.lock();
            let rest = std::mem::replace(&mut queue.bytes, bytes);
            queue.bytes.extend(rest);
            return Err(Error::Io {
                act: "write the journal",
                source,
            });
        }
        log.len += bytes.len() as u64;
        if self.sync == SyncMode::Always {
            metrics::SYNCS.inc();
            log.failed = log.file.sync_data().is_err();
            if log.failed {
                return Err(Error::Poisoned);
            }
        }
        log.written = last;
        Ok(())
    }

    /// Syncs the current log, without delaying flushes.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        let file = self.log.lock().file.try_clone().map_err(Error::io("sync the journal"))?;
        file.sync_data().map_err(|_| {
            self.log.lock().failed = true;
            Error::Poisoned
        })
    }

    /// Replaces the log file, and returns the old one.
    #[cfg(test)]
    pub(crate) fn replace_file(&self, file: File) -> File {
        std::mem::replace(&mut self.log.lock().file, file)
    }

    /// Returns the size of the current log.
    pub(crate) fn len(&self) -> u64 {
        self.log.lock().len
    }

    /// Returns true if the current log was deleted by hand.
    pub(crate) fn is_unlinked(&self) -> bool {
        self.log.lock().file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// Starts a new log for all later changes, and returns its generation.
    pub(crate) fn rotate(&self) -> Result<u64, Error> {
        let last = self.queue.lock().last;
        self.flush(last)?;
        let mut log = self.log.lock();
        let generation = log.generation + 1;
        log.file = create(&log_path(&self.dir, generation))?;
        (log.generation, log.len) = (generation, 0);
        Ok(generation)
    }

    /// Writes the snapshot of `generation` from `chunks` of records, and deletes the older generations.
    pub(crate) fn write_snapshot(&self, generation: u64, chunks: impl Iterator<Item = Vec<Record>>) -> Result<(), Error> {
        let (path, temporary) = (snap_path(&self.dir, generation), self.dir.join(format!("{generation}.tmp")));
        let mut bytes = 0;
        let write = |file: &mut File| write_records(file, chunks).map(|written| bytes = written);
        let outcome = durable::replace_with(&path, &temporary, &durable::overwriting(), write);
        if outcome.as_ref().err().is_none_or(|error| error.step == Step::SyncDir) {
            // The caller has reserved this space, and releases its reservation afterwards.
            self.usage.add(bytes);
        }
        outcome.map_err(|durable::Error { step, source }| match step {
            Step::Create | Step::Write => Error::io("write the journal's snapshot")(source),
            Step::Rename => Error::io("publish the journal's snapshot")(source),
            Step::SyncDir => Error::io("sync a directory")(source),
        })?;
        tracing::debug!(generation, bytes, "journal compacted");
        self.delete_before(generation)
    }

    fn delete_before(&self, generation: u64) -> Result<(), Error> {
        for old in generations(&self.dir).map_err(Error::io("list the journal"))? {
            if old < generation {
                self.usage.sub(size_of_generation(&self.dir, old));
                let _absent = fs::remove_file(snap_path(&self.dir, old));
                let _absent = fs::remove_file(log_path(&self.dir, old));
            }
        }
        Ok(())
    }
}

fn write_records(file: &mut File, chunks: impl Iterator<Item = Vec<Record>>) -> io::Result<u64> {
    let (mut len, mut count) = (0, 0);
    let mut write = |records: &[Record]| {
        let mut bytes = Vec::new();
        records.iter().for_each(|record| record.encode(&mut bytes));
        len += bytes.len() as u64;
        file.write_all(&bytes)
    };
    for records in chunks {
        count += records.len() as u64;
        write(&records)?;
    }
    write(&[Record::End(count)])?;
    Ok(len)
}

/// Applies the newest complete snapshot and all logs since. Returns all existing generations in ascending order.
fn read_all(dir: &Path, apply: &mut impl FnMut(Record)) -> io::Result<Vec<u64>> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "tmp") {
            fs::remove_file(path)?;
        }
    }
    let generations = generations(dir)?;
    let mut start = None;
    for generation in generations.iter().rev() {
        match fs::read(snap_path(dir, *generation)) {
            Ok(bytes) if is_complete(&bytes) => {
                replay(&bytes, &mut *apply);
                start = Some(*generation);
                break;
            }
            Ok(_) => tracing::warn!(generation, "the journal snapshot is corrupt; using the previous one"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    for generation in generations.iter().filter(|generation| Some(**generation) >= start) {
        match fs::read(log_path(dir, *generation)) {
            Ok(bytes) => drop(replay(&bytes, &mut *apply)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(generations)
}

fn is_complete(snapshot: &[u8]) -> bool {
    let (mut count, mut end) = (0u64, None);
    let read = replay(snapshot, |record| match record {
        Record::End(records) => end = Some(records),
        _ => count += 1,
    });
    read == snapshot.len() && end == Some(count)
}

fn generations(dir: &Path) -> io::Result<Vec<u64>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let stem = name.to_str().and_then(|name| name.split('.').next());
        found.extend(stem.and_then(|stem| stem.parse::<u64>().ok()));
    }
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

fn size_of_generation(dir: &Path, generation: u64) -> u64 {
    [log_path(dir, generation), snap_path(dir, generation)]
        .iter()
        .filter_map(|path| fs::metadata(path).ok())
        .map(|metadata| metadata.len())
        .sum()
}

fn log_path(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("{generation}.log"))
}

fn snap_path(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("{generation}.snap"))
}

fn create(path: &Path) -> Result<File, Error> {
    let file = create_new(path).map_err(Error::io("create a journal file"))?;
    sync_dir(path.parent().expect("a log is in the journal directory"))?;
    Ok(file)
}

/// Opens a log for appending and cuts off a torn last record. Returns the file and its length.
fn reopen(path: &Path) -> io::Result<(File, u64)> {
    let len = replay(&fs::read(path)?, drop) as u64;
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(len)?;
    Ok((file, len))
}

/// Makes the entries of `dir` durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), Error> {
    durable::sync_dir(dir).map_err(Error::io("sync a directory"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn put(n: u64) -> Record {
        let mut entry = Entry::new(Key::sha256(&n.to_le_bytes()), Place::Segment(3, n as u32), Form::Zstd);
        (entry.len, entry.stored, entry.check, entry.used_at, entry.space) = (n, n / 2, !n, 7, 2);
        entry.set_protected(n.is_multiple_of(2));
        Record::Put(entry)
    }

    fn journal(dir: &Path) -> (Journal, Vec<Record>) {
        journal_with(dir, SyncMode::Never)
    }

    fn journal_with(dir: &Path, sync: SyncMode) -> (Journal, Vec<Record>) {
        let mut read = Vec::new();
        let usage = Usage::new(1 << 30, 1 << 29);
        let journal = Journal::open(dir, sync, &usage, |record| read.push(record)).expect("opens");
        (journal, read)
    }

    #[test]
    fn flushed_records_are_replayed() {
        let dir = tempfile::tempdir().expect("a folder");
        let records = [
            put(1),
            Record::Space(9, "ci/main".into()),
            put(2),
            Record::Remove(Key([1; 32]), Place::File(4)),
        ];
        let (first, read) = journal(dir.path());
        assert!(read.is_empty());
        let last = records.iter().map(|record| first.queue(record)).last().expect("some");
        first.flush(last).expect("writes");
        drop(first);
        assert_eq!(journal(dir.path()).1, records);
        assert_eq!(journal(dir.path()).1, records, "and again, over an empty log");
    }

    #[test]
    fn a_snapshot_replaces_older_logs() {
        let dir = tempfile::tempdir().expect("a folder");
        let (first, _) = journal(dir.path());
        first.flush(first.queue(&put(1))).expect("writes");
        let generation = first.rotate().expect("rotates");
        first.flush(first.queue(&put(3))).expect("writes");
        first
            .write_snapshot(generation, [vec![put(1)], vec![put(2)]].into_iter())
            .expect("writes");
        drop(first);
        let (_, read) = journal(dir.path());
        assert_eq!(read, [put(1), put(2), Record::End(2), put(3)]);
    }

    /// Otherwise the next flush would acknowledge changes that the failed sync lost.
    #[test]
    fn a_failed_sync_stays_failed() {
        let dir = tempfile::tempdir().expect("a folder");
        let (journal, _) = journal_with(dir.path(), SyncMode::Always);
        let unsyncable = OpenOptions::new().write(true).open("/dev/null").expect("opens");
        let file = journal.replace_file(unsyncable);
        let number = journal.queue(&put(1));
        assert!(matches!(journal.flush(number), Err(Error::Poisoned)));
        journal.replace_file(file);
        assert!(matches!(journal.flush(number), Err(Error::Poisoned)));
        assert!(journal.rotate().is_err());
    }

    #[test]
    fn a_torn_snapshot_is_skipped() {
        let dir = tempfile::tempdir().expect("a folder");
        let (first, _) = journal(dir.path());
        first.flush(first.queue(&put(1))).expect("writes");
        let mut bytes = Vec::new();
        put(5).encode(&mut bytes);
        fs::write(dir.path().join("1.snap"), &bytes).expect("writes");
        drop(first);
        assert_eq!(journal(dir.path()).1, [put(1)]);
    }

    proptest! {
        #[test]
        fn a_truncated_log_replays_its_prefix(count in 1u64..20, cut in 0usize..2000) {
            let mut bytes = Vec::new();
            (0..count).for_each(|n| put(n).encode(&mut bytes));
            bytes.truncate(cut);
            let mut read = Vec::new();
            let taken = replay(&bytes, |record| read.push(record));
            prop_assert_eq!(read.len(), bytes.len() / (HEADER + PUT_LEN));
            prop_assert!(taken <= bytes.len());
            prop_assert_eq!(read, (0..bytes.len() as u64 / 79).map(put).collect::<Vec<_>>());
        }

        #[test]
        fn replay_of_arbitrary_bytes_stays_in_bounds(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let taken = replay(&bytes, drop);
            prop_assert!(taken <= bytes.len());
        }
    }
}
