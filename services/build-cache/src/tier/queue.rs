//! The deduplicated queue of blobs to send to a tier, with a log file that survives a crash.
//!
//! The log has one record for each blob that enters the queue and one for each that leaves it. It is read at startup and
//! rewritten when most records are obsolete. It is not fsynced: a blob lost in a power failure is sent when it is uploaded again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use blob_store::{Content, Key};

use super::{Id, OwnedId};

/// The number of obsolete records that triggers a rewrite of the log.
const OBSOLETE_MAX: usize = 4096;
/// The length of a record's checksum.
const CHECKSUM_LEN: usize = 4;
/// The length of a record without its instance name: operation, content kind, key, instance length and checksum.
const FIXED_LEN: usize = 1 + 1 + 32 + 2 + CHECKSUM_LEN;

const ADDED: u8 = b'+';
const REMOVED: u8 = b'-';
const LOCATION: u8 = b'@';

/// A queued blob.
pub(super) struct Job {
    pub id: OwnedId,
    pub attempts: u8,
}

/// Blobs to send.
#[derive(Default)]
pub(super) struct Queue {
    waiting: VecDeque<Job>,
    queued_keys: BTreeSet<Key>,
    /// Keys that are being sent. Those taken from the queue have their ID.
    busy: BTreeMap<Key, Option<OwnedId>>,
    log: Option<Log>,
}

impl Queue {
    /// Restores at most `max` blobs from the log at `path`, if it belongs to the tier at `location`. Log errors only cause a
    /// warning, because the queue works without persistence.
    pub fn open(path: &Path, location: &str, max: usize) -> Queue {
        let mut queue = Queue::default();
        for id in read(path, location).unwrap_or_default().into_iter().take(max) {
            queue.queued_keys.insert(id.key);
            queue.waiting.push_back(Job { id, attempts: 0 });
        }
        let log = Log::create(path, location, queue.waiting.iter().map(|job| job.id.as_id()));
        queue.log = log
            .inspect_err(|error| tracing::warn!(path = %path.display(), %error, "failed to persist the write-back queue; a crash would lose it"))
            .ok();
        queue
    }

    /// Returns the number of blobs that are queued or being sent.
    pub fn len(&self) -> usize {
        self.waiting.len() + self.busy.len()
    }

    /// Returns the number of queued blobs.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a blob. Returns false if it was already queued.
    pub fn push(&mut self, id: Id<'_>) -> bool {
        let is_new = self.queued_keys.insert(id.key);
        if is_new {
            self.waiting.push_back(Job {
                id: id.to_owned(),
                attempts: 0,
            });
            self.append_log(ADDED, id);
        }
        is_new
    }

    /// Takes the next job whose key is not being sent, so that the latest value wins.
    pub fn take(&mut self) -> Option<Job> {
        let at = self.waiting.iter().position(|job| !self.is_busy(&job.id.key))?;
        let job = self.waiting.remove(at)?;
        self.queued_keys.remove(&job.id.key);
        self.busy.insert(job.id.key, Some(job.id.clone()));
        Some(job)
    }

    /// Marks a key as being sent. Returns false if it already is.
    pub fn hold(&mut self, key: Key) -> bool {
        let is_free = !self.is_busy(&key);
        if is_free {
            self.busy.insert(key, None);
        }
        is_free
    }

    /// Marks a key as no longer being sent.
    pub fn release(&mut self, key: &Key) {
        self.busy.remove(key);
    }

    /// Returns the keys that are being sent.
    pub fn busy(&self) -> Vec<Key> {
        self.busy.keys().copied().collect()
    }

    pub fn is_busy(&self, key: &Key) -> bool {
        self.busy.contains_key(key)
    }

    /// Finishes a job that was sent or abandoned.
    pub fn done(&mut self, job: &Job) {
        self.release(&job.id.key);
        self.log_removal(job.id.as_id());
    }

    /// Queues a failed job again. Returns false if a newer value is already queued.
    pub fn requeue(&mut self, job: Job) -> bool {
        self.release(&job.id.key);
        let is_new = self.queued_keys.insert(job.id.key);
        if is_new {
            self.waiting.push_back(job);
        }
        is_new
    }

    /// Removes a blob from the queue.
    pub fn cancel(&mut self, id: Id<'_>) {
        if self.queued_keys.remove(&id.key) {
            self.waiting.retain(|job| job.id.key != id.key);
            self.log_removal(id);
        }
    }

    /// Removes all blobs of an instance from the queue.
    pub fn cancel_instance(&mut self, instance: &str) {
        let (cancelled, remaining): (VecDeque<Job>, VecDeque<Job>) =
            self.waiting.drain(..).partition(|job| *job.id.instance == *instance);
        self.waiting = remaining;
        for job in cancelled {
            self.queued_keys.remove(&job.id.key);
            self.log_removal(job.id.as_id());
        }
    }

    fn log_removal(&mut self, id: Id<'_>) {
        // A newer value of the same blob may be queued.
        if !self.queued_keys.contains(&id.key) {
            self.append_log(REMOVED, id);
        }
    }

    fn append_log(&mut self, op: u8, id: Id<'_>) {
        let Some(log) = &mut self.log else { return };
        let result = log.write(op, id).and_then(|()| {
            if log.records > OBSOLETE_MAX + 2 * (self.waiting.len() + self.busy.len()) {
                // Keep the sends in flight, which may still fail.
                let busy = self.busy.values().flatten();
                let pending = busy.chain(self.waiting.iter().map(|job| &job.id)).map(OwnedId::as_id);
                *log = Log::create(&log.path, &log.location, pending)?;
            }
            Ok(())
        });
        if let Err(error) = result {
            tracing::warn!(path = %log.path.display(), %error, "failed to persist the write-back queue; a crash would lose it");
            self.log = None;
        }
    }
}

struct Log {
    file: File,
    path: PathBuf,
    location: String,
    records: usize,
}

impl Log {
    /// Replaces the log with one that contains these blobs.
    fn create<'a>(path: &Path, location: &str, waiting: impl Iterator<Item = Id<'a>>) -> io::Result<Log> {
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        let mut bytes = encode(LOCATION, location_id(location));
        let mut records = 1;
        for id in waiting {
            bytes.extend(encode(ADDED, id));
            records += 1;
        }
        let new = path.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(&bytes)?;
        fs::rename(&new, path)?;
        Ok(Log {
            file,
            path: path.to_owned(),
            location: location.to_owned(),
            records,
        })
    }

    fn write(&mut self, op: u8, id: Id<'_>) -> io::Result<()> {
        self.records += 1;
        self.file.write_all(&encode(op, id))
    }
}

/// Identifies the tier that a log belongs to, so that it is not replayed to another one.
fn location_id(location: &str) -> Id<'static> {
    Id {
        key: Key::sha256(location.as_bytes()),
        content: Content::Named,
        instance: "",
    }
}

fn encode(op: u8, id: Id<'_>) -> Vec<u8> {
    // Real instance names are far shorter than this limit.
    let instance = id.instance.as_bytes();
    let instance = instance.get(..instance.len().min(usize::from(u16::MAX))).unwrap_or_default();
    let mut bytes = Vec::with_capacity(FIXED_LEN + instance.len());
    bytes.push(op);
    bytes.push(match id.content {
        Content::Sha256 => 0,
        Content::Blake3 => 1,
        Content::Named => 2,
    });
    bytes.extend(id.key.0);
    bytes.extend((instance.len() as u16).to_le_bytes());
    bytes.extend(instance);
    let sum = Key::sha256(&bytes).0;
    bytes.extend(&sum[..CHECKSUM_LEN]);
    bytes
}

/// Decodes the first record in `bytes`. Returns `None` if it is truncated or corrupt.
fn decode(bytes: &[u8]) -> Option<(u8, OwnedId, usize)> {
    let (&[op, content], rest) = bytes.split_first_chunk::<2>()?;
    let (key, rest) = rest.split_first_chunk::<32>()?;
    let (len, rest) = rest.split_first_chunk::<2>()?;
    let (instance, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
    let sum = rest.first_chunk::<CHECKSUM_LEN>()?;
    let end = FIXED_LEN - CHECKSUM_LEN + instance.len();
    if Key::sha256(bytes.get(..end)?).0.first_chunk::<CHECKSUM_LEN>()? != sum {
        return None;
    }
    let id = OwnedId {
        key: Key(*key),
        content: match content {
            0 => Content::Sha256,
            1 => Content::Blake3,
            2 => Content::Named,
            _ => return None,
        },
        instance: std::str::from_utf8(instance).ok()?.into(),
    };
    Some((op, id, end + CHECKSUM_LEN))
}

/// Returns the blobs that were still queued, oldest first, or `None` if there is no log for this location. Records after a
/// corrupt one are lost.
fn read(path: &Path, location: &str) -> Option<Vec<OwnedId>> {
    let bytes = fs::read(path).ok()?;
    let (op, id, mut at) = decode(&bytes)?;
    if op != LOCATION || id.key != location_id(location).key {
        return None;
    }
    let mut waiting: BTreeMap<Key, (usize, OwnedId)> = BTreeMap::new();
    while let Some((op, id, len)) = decode(bytes.get(at..)?) {
        if op == ADDED {
            waiting.insert(id.key, (at, id));
        } else {
            waiting.remove(&id.key);
        }
        at += len;
    }
    let mut waiting: Vec<(usize, OwnedId)> = waiting.into_values().collect();
    waiting.sort_by_key(|(at, _)| *at);
    Some(waiting.into_iter().map(|(_, id)| id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> Id<'static> {
        Id {
            key: Key([number; 32]),
            content: if number.is_multiple_of(2) {
                Content::Named
            } else {
                Content::Sha256
            },
            instance: if number.is_multiple_of(2) { "ci/main" } else { "" },
        }
    }

    fn keys(queue: &Queue) -> Vec<u8> {
        queue.waiting.iter().map(|job| job.id.key.0[0]).collect()
    }

    #[test]
    fn reopen_restores_only_unsent_blobs() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("tiers/a.queue");
        let open = |location: &str, max| Queue::open(&path, location, max);
        let mut queue = open("here", 100);
        (1..=6).for_each(|number| assert!(queue.push(id(number))));
        assert!(!queue.push(id(3)), "once");
        let (first, second) = (queue.take().expect("one"), queue.take().expect("another"));
        // Blob 1 changes while it is sent, blob 2 fails, and blob 5 is purged.
        assert!(queue.push(id(1)));
        queue.done(&first);
        assert!(queue.requeue(second));
        queue.cancel(id(5));
        assert_eq!(keys(&open("here", 100)), [2, 3, 4, 6, 1]);
        assert_eq!(keys(&open("here", 2)), [2, 3]);
        assert!(keys(&open("elsewhere", 100)).is_empty());
    }

    #[test]
    fn purged_instance_is_not_restored() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("a.queue");
        let mut queue = Queue::open(&path, "here", 100);
        (1..=6).for_each(|number| assert!(queue.push(id(number))));
        queue.cancel_instance("ci/main");
        assert_eq!(keys(&Queue::open(&path, "here", 100)), [1, 3, 5]);
    }

    #[test]
    fn truncated_log_yields_complete_records() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("a.queue");
        let mut queue = Queue::open(&path, "here", 100);
        (1..=3).for_each(|number| assert!(queue.push(id(number))));
        let whole = fs::read(&path).expect("reads");
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).expect("writes");
            let found = read(&path, "here").unwrap_or_default().len();
            assert!(found <= 3 && (cut < whole.len() - 1 || found == 2), "{found} of {cut} bytes");
            // A corrupt byte must not produce extra entries.
            let mut corrupt = whole.clone();
            corrupt[cut] ^= 1;
            fs::write(&path, corrupt).expect("writes");
            assert!(read(&path, "here").unwrap_or_default().len() <= 2, "byte {cut}");
        }
    }

    #[test]
    fn the_log_stays_short() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("a.queue");
        let mut queue = Queue::open(&path, "here", 100);
        assert!(queue.push(id(9)));
        for _ in 0..2 * OBSOLETE_MAX {
            assert!(queue.push(id(1)));
            queue.cancel(id(1));
        }
        assert!(queue.push(id(2)));
        let len = fs::metadata(&path).expect("is there").len() as usize;
        assert!(len < (OBSOLETE_MAX + 10) * (FIXED_LEN + 8), "{len} bytes");
        assert_eq!(keys(&Queue::open(&path, "here", 100)), [9, 2]);
    }
}
