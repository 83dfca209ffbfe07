//! The write-ahead log (WAL), which makes batches durable until they are flushed. Its segments are the files `log/<number>.log`.
//!
//! [`Writer`] runs under the engine's writer lock. It only appends to a buffer and writes full buffers to the file. [`Log::sync`]
//! is a group commit: one caller syncs for all concurrent callers, without holding the writer lock. Until a sync, records stay in the
//! page cache, so a segment that is flushed and deleted first never reaches the disk.
//!
//! On a full disk, appended records stay in the buffer and syncs fail with a transient error. The limit on the memtables also
//! limits the buffer.

use std::fs::{self, File, OpenOptions};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crypto::{Keyring, Usage};
use parking_lot::{Condvar, Mutex};

use super::dir::{Dir, fatal};
use super::ignore_transient;
use super::record::{self, Body, Header};
use crate::disk::{self, Disk};
use crate::{Error, Op, Result, metrics};

/// The buffer is written to the file at this size. Nothing is durable before a sync in any case.
const BUFFER_BYTES: usize = 64 << 10;

/// Appends records to the WAL. It is protected by the engine's writer lock.
pub struct Writer {
    disk: Disk,
    dir: Arc<Dir>,
    /// The directory's checksum key; see [`record`].
    key: u32,
    segment: Segment,
    buffer: Vec<u8>,
    /// Sealed segments with unsynced records, oldest first.
    unsynced: Vec<Dirty>,
    /// The directory has a new file whose name may not be durable.
    dir_unsynced: bool,
    /// Number of the last record.
    last: u64,
    /// See [`Header`].
    synced: u64,
    flushed: u64,
    /// The keys of the batches in the current segment.
    usage: Usage,
    /// The same for the earlier segments that exist, by number.
    older_usage: Vec<(u64, Usage)>,
}

struct Segment {
    number: u64,
    /// Missing if the engine was opened on a disk that was too full to create it.
    file: Option<Arc<File>>,
    len: u64,
    /// The durable part of `len`.
    synced_len: u64,
}

/// The part of a segment that may not be durable.
#[derive(Clone)]
pub struct Dirty {
    segment: u64,
    file: Arc<File>,
    range: Range<u64>,
}

impl Segment {
    fn new(number: u64) -> Segment {
        Segment {
            number,
            file: None,
            len: 0,
            synced_len: 0,
        }
    }

    fn path(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{:016x}.log", self.number))
    }

    /// Returns the file, after creating it if necessary.
    fn file(&mut self, disk: &Disk, dir: &Path) -> Result<Arc<File>> {
        if let Some(file) = &self.file {
            return Ok(file.clone());
        }
        let file = disk
            .create_new(&self.path(dir))
            .map_err(|e| Error::from_io("create WAL", dir, e))?;
        Ok(self.file.insert(Arc::new(file)).clone())
    }
}

impl Writer {
    /// Continues after the recovered records, in a new segment.
    pub fn create(disk: &Disk, dir: &Path, key: u32, found: &Found) -> Result<Writer> {
        let mut segment = Segment::new(found.segment + 1);
        ignore_transient(segment.file(disk, dir).map(drop))?;
        let buffer = Vec::with_capacity(BUFFER_BYTES * 2);
        let (last, synced, flushed) = (found.last, found.last, found.flushed);
        Ok(Writer {
            disk: disk.clone(),
            dir: Arc::new(Dir::open(disk, dir)?),
            key,
            segment,
            buffer,
            unsynced: Vec::new(),
            dir_unsynced: true,
            last,
            synced,
            flushed,
            usage: Usage::default(),
            older_usage: vec![(found.segment, found.usage.clone())],
        })
    }

    /// Number of the last record.
    pub fn last(&self) -> u64 {
        self.last
    }

    pub fn key_usage(&self) -> Usage {
        let mut total = self.usage.clone();
        self.older_usage.iter().for_each(|(_, usage)| total.merge(usage));
        total
    }

    /// Call this after [`remove_until`] or [`discard_until`]. Drop the result outside the writer lock, because closing a deleted
    /// file frees all its pages.
    pub fn on_removed(&mut self, number: u64) -> Vec<Dirty> {
        self.older_usage.retain(|(segment, _)| *segment > number);
        self.unsynced.extract_if(.., |dirty| dirty.segment <= number).collect()
    }

    /// Appends a batch. An error is never transient.
    pub fn append(&mut self, seqno: u64, body: &Body) -> Result<()> {
        let header = Header::new(seqno, self.last, self.synced, self.flushed);
        self.buffer.extend(record::encode_header(self.key, header, body));
        self.last = seqno;
        let (mut rest, mut outcome) = (body.stored(), Ok(()));
        self.usage
            .add(body.key.id(), (record::RECORD_HEADER_BYTES + rest.len()) as u64);
        if rest.len() >= BUFFER_BYTES {
            // A large body is not copied, except for a part that does not fit on the disk.
            outcome = self.write_out().and_then(|file| {
                let (written, outcome) = self.disk.write_counted(&file, rest);
                self.segment.len += written as u64;
                rest = &rest[written..];
                outcome.map_err(|e| Error::from_io("write WAL", &self.dir.path, e))
            });
        }
        self.buffer.extend_from_slice(rest);
        if outcome.is_ok() && self.buffer.len() >= BUFFER_BYTES {
            outcome = self.write_out().map(drop);
        }
        ignore_transient(outcome)
    }

    /// Appends a mark, which is a record with the current `synced` and `flushed` and no batch.
    fn mark(&mut self) {
        let header = Header::new(self.last, self.last, self.synced, self.flushed);
        self.buffer.extend(record::encode_header(self.key, header, &Body::default()));
    }

    /// Writes the buffer to the current segment, and returns its file. After a partial write, the next call continues the
    /// interrupted record.
    fn write_out(&mut self) -> Result<Arc<File>> {
        let file = self.segment.file(&self.disk, &self.dir.path)?;
        let (written, outcome) = self.disk.write_counted(&file, &self.buffer);
        self.segment.len += written as u64;
        self.buffer.drain(..written);
        outcome.map_err(|e| Error::from_io("write WAL", &self.dir.path, e))?;
        Ok(file)
    }

    /// Writes the buffer, and returns the part of the current segment that is not durable.
    fn dirty(&mut self) -> Result<Dirty> {
        let file = self.write_out()?;
        Ok(Dirty {
            segment: self.segment.number,
            file,
            range: self.segment.synced_len..self.segment.len,
        })
    }

    /// Seals the current segment, starts the next one, and returns the number of the sealed one.
    pub fn seal(&mut self) -> Result<u64> {
        let dirty = self.dirty()?;
        let mut next = Segment::new(self.segment.number + 1);
        next.file(&self.disk, &self.dir.path)?;
        self.buffer.shrink_to(BUFFER_BYTES * 2);
        self.unsynced.push(dirty);
        self.dir_unsynced = true;
        self.older_usage.push((self.segment.number, std::mem::take(&mut self.usage)));
        Ok(std::mem::replace(&mut self.segment, next).number)
    }

    /// Records that all batches up to `flushed` are in SSTs. Syncs still cover their segments until those are removed, because
    /// a torn record in one would hide all later records.
    pub fn set_flushed(&mut self, flushed: u64) {
        self.flushed = flushed;
        self.mark();
    }

    /// Writes a final mark at a clean shutdown.
    pub fn close(&mut self) -> Result<()> {
        self.mark();
        self.write_out().map(drop)
    }

    /// Writes as much of the buffer as fits. Returns the newest segment, if it exists, and its bytes that are not durable.
    pub fn unsynced_end(&mut self) -> Result<Option<(PathBuf, Range<u64>)>> {
        ignore_transient(self.write_out().map(drop))?;
        let segment = &self.segment;
        Ok((segment.file.as_ref()).map(|_| (segment.path(&self.dir.path), segment.synced_len..segment.len)))
    }

    /// Writes the buffer, and returns the files that a sync must cover.
    fn unsynced(&mut self) -> Result<Unsynced> {
        let mut files = self.unsynced.clone();
        files.push(self.dirty()?);
        let new_name = self.dir_unsynced.then_some(self.segment.number);
        Ok(Unsynced {
            last: self.last,
            end: (self.segment.number, self.segment.len),
            files,
            new_name,
            dir: self.dir.clone(),
        })
    }

    fn set_synced(&mut self, done: &Unsynced) {
        // The last file may have grown and been sealed during the sync, so it must be synced again.
        let whole = done.files.split_last().map_or(&[][..], |(_, whole)| whole);
        self.unsynced
            .retain(|dirty| whole.iter().all(|synced| synced.segment != dirty.segment));
        if done.end.0 == self.segment.number {
            self.segment.synced_len = self.segment.synced_len.max(done.end.1);
        }
        self.dir_unsynced &= done.new_name != Some(self.segment.number);
        if self.last == done.last && self.synced < done.last {
            // No record reports this sync yet. The mark is best effort: it helps recovery distinguish corruption from a lost
            // tail.
            self.synced = done.last;
            self.mark();
            let _ = self.write_out();
        }
        self.synced = self.synced.max(done.last);
    }

    /// Syncs while holding the writer lock, during the start. No other sync may run meanwhile.
    pub fn sync_locked(&mut self) -> Result<()> {
        let unsynced = self.unsynced()?;
        unsynced.sync()?;
        self.set_synced(&unsynced);
        Ok(())
    }
}

/// The files that contain all possibly unsynced records up to `last`.
struct Unsynced {
    last: u64,
    /// The newest segment and its length.
    end: (u64, u64),
    files: Vec<Dirty>,
    /// Segment whose name is not durable yet.
    new_name: Option<u64>,
    dir: Arc<Dir>,
}

impl Unsynced {
    fn sync(&self) -> Result<()> {
        let timer = metrics::SYNC_SECONDS.start_timer();
        for Dirty { file, range, .. } in &self.files {
            // A whole segment at once would delay the syncs of the Raft log.
            disk::urgently(|| disk::write_back(file, range.clone()))
                .and_then(|()| file.sync_data())
                .map_err(|e| fatal("sync WAL", &self.dir.path, e))?;
        }
        if self.new_name.is_some() {
            self.dir.sync()?;
        }
        timer.observe_duration();
        Ok(())
    }
}

/// Group commit over a [`Writer`].
pub struct Log {
    state: Mutex<SyncState>,
    done: Condvar,
}

struct SyncState {
    /// Every record up to this one is durable.
    synced: u64,
    syncing: bool,
    /// True after a failed sync. The state on disk is unknown, and a retry could report success for lost data.
    failed: bool,
}

impl Log {
    pub fn new(synced: u64) -> Log {
        Log {
            state: Mutex::new(SyncState {
                synced,
                syncing: false,
                failed: false,
            }),
            done: Condvar::new(),
        }
    }

    /// Returns once record `target` and all before are durable. `writer` is locked briefly, never while the disk syncs.
    pub fn sync<W: AsMut<Writer>>(&self, target: u64, writer: &Mutex<W>) -> Result<()> {
        let mut state = self.state.lock();
        loop {
            if state.failed {
                return Err(Error::Poisoned);
            }
            if state.synced >= target {
                return Ok(());
            }
            if !state.syncing {
                break;
            }
            self.done.wait(&mut state);
        }
        state.syncing = true;
        drop(state);
        let outcome = lead(writer);
        let mut state = self.state.lock();
        state.syncing = false;
        match &outcome {
            Ok(synced) => state.synced = state.synced.max(*synced),
            Err(error) => state.failed |= !error.is_transient(),
        }
        self.done.notify_all();
        outcome.map(|_| ())
    }
}

/// Performs one group commit, and returns the last durable record.
fn lead<W: AsMut<Writer>>(writer: &Mutex<W>) -> Result<u64> {
    let unsynced = writer.lock().as_mut().unsynced()?;
    unsynced.sync()?;
    writer.lock().as_mut().set_synced(&unsynced);
    Ok(unsynced.last)
}

/// Removes the segments up to `number`, which need not be synced. The durable manifest must cover their batches.
pub fn discard_until(disk: &Disk, dir: &Path, number: u64) -> Result<()> {
    let opened = Dir::open(disk, dir)?;
    // A directory without any segment would count as corrupt.
    opened.sync()?;
    remove_until(dir, number)?;
    // A segment that a power cut brought back could be torn, and would hide the later ones.
    opened.sync()
}

/// Removes the segments up to `number`. They and a later flush mark must be synced.
pub fn remove_until(dir: &Path, number: u64) -> Result<()> {
    for (segment, path) in segments(dir)? {
        if segment <= number {
            fs::remove_file(&path).map_err(|e| Error::from_io("remove WAL", dir, e))?;
        }
    }
    Ok(())
}

/// Bytes of all segments.
pub fn disk_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Segments by number, ascending.
fn segments(dir: &Path) -> Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(|e| Error::from_io("list WAL segments", dir, e))? {
        let path = entry.map_err(|e| Error::from_io("list WAL segments", dir, e))?.path();
        if path.extension().is_some_and(|extension| extension == disk::NEW) {
            continue;
        }
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let number = name.strip_suffix(".log").and_then(|name| u64::from_str_radix(name, 16).ok());
        let number = number.ok_or_else(|| Error::Corrupt {
            what: format!("{} is not a WAL segment", path.display()),
        })?;
        found.push((number, path));
    }
    found.sort();
    Ok(found)
}

/// The result of WAL recovery.
#[derive(Debug, Default)]
pub struct Found {
    /// The last record of the chain, or the last flushed one if that is later.
    pub last: u64,
    /// All batches up to this one are in SSTs.
    pub flushed: u64,
    /// The highest segment.
    pub segment: u64,
    /// The keys of the batches in all segments.
    pub usage: Usage,
}

/// Reads the WAL, and passes every unflushed batch to `apply` in order. `flushed` is the last batch that the manifest covers.
///
/// The chain of records ends at the first one that is missing or corrupt. A crash can do that to unsynced records. If any valid
/// header shows that later records were synced, acknowledged data is lost, and the result is [`Error::Corrupt`]. Otherwise the
/// unreachable tail is truncated, so that it is never read again.
pub fn replay(dir: &Path, key: u32, keyring: &Keyring, flushed: u64, apply: impl FnMut(u64, Vec<Op>)) -> Result<Found> {
    let (found, tails) = read_chain(dir, key, keyring, flushed, apply)?;
    for (path, at) in tails {
        cut(dir, &path, at)?;
    }
    // These records now count as durable, but after a crash or a failed sync they may exist only in the page cache.
    for (_, path) in segments(dir)? {
        disk::renew(&path).map_err(|e| Error::from_io("rewrite WAL", dir, e))?;
    }
    Ok(found)
}

/// The part of [`replay`] that changes nothing. Also returns the segments with an unreachable tail, and where it starts.
pub fn read_chain(
    dir: &Path,
    key: u32,
    keyring: &Keyring,
    flushed: u64,
    mut apply: impl FnMut(u64, Vec<Op>),
) -> Result<(Found, Vec<(PathBuf, u64)>)> {
    let paths = segments(dir)?;
    let segment = paths
        .last()
        .ok_or_else(|| Error::Corrupt {
            what: format!("{} contains no WAL", dir.display()),
        })?
        .0;
    let (marked, synced) = scan_watermarks(dir, key, &paths)?;
    let flushed = flushed.max(marked);
    let mut last = flushed;
    let (mut tails, mut usage) = (Vec::new(), Usage::default());
    for (_, path) in &paths {
        let bytes = read(dir, path)?;
        let mut at = 0;
        while tails.is_empty()
            && let Some(record) = record::decode(key, &bytes[at..])
        {
            let Header { seqno, prev, .. } = record.header;
            if !record.is_mark() && seqno > last {
                if prev != last {
                    break;
                }
                let ops = (record.ops(keyring)).map_err(|e| Error::from_crypto(path, &format!("record {seqno}"), e))?;
                let ops = ops.ok_or_else(|| Error::Corrupt {
                    what: format!("record {seqno} of {}", path.display()),
                })?;
                apply(seqno, ops);
                last = seqno;
            }
            if !record.is_mark() {
                usage.add(record.key(), record.len as u64);
            }
            at += record.len;
        }
        if at < bytes.len() {
            tails.push((path.clone(), at as u64));
        }
    }
    if last < synced {
        let place = tails.first().map_or(String::new(), |(path, at)| {
            format!(", corrupt at byte {at} of {}", path.display())
        });
        return Err(Error::Corrupt {
            what: format!("WAL ends at record {last}, but {synced} records were synced{place}"),
        });
    }
    let found = Found {
        last,
        flushed,
        segment,
        usage,
    };
    Ok((found, tails))
}

/// Returns the highest `flushed` and `synced` in any valid header. Skips the bodies of valid records.
fn scan_watermarks(dir: &Path, key: u32, paths: &[(u64, PathBuf)]) -> Result<(u64, u64)> {
    let (mut flushed, mut synced) = (0, 0);
    let mut note = |header: Header| {
        flushed = flushed.max(header.flushed);
        synced = synced.max(header.synced);
    };
    for (_, path) in paths {
        let bytes = read(dir, path)?;
        let mut rest = &bytes[..];
        while let Some(record) = record::decode(key, rest) {
            note(record.header);
            rest = &rest[record.len..];
        }
        record::scan_headers(key, rest).for_each(&mut note);
    }
    Ok((flushed, synced))
}

fn read(dir: &Path, path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(|e| Error::from_io("read WAL", dir, e))
}

fn cut(dir: &Path, path: &Path, len: u64) -> Result<()> {
    tracing::info!(segment = %path.display(), bytes = len, "truncating the unsynced tail of the WAL");
    let file = OpenOptions::new().write(true).open(path);
    file.and_then(|file| file.set_len(len).and_then(|()| file.sync_all()))
        .map_err(|e| Error::from_io("truncate WAL", dir, e))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next sync must cover records that were written and sealed during a sync.
    #[test]
    fn a_segment_that_is_sealed_during_a_sync_is_synced_again() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut writer = Writer::create(&Disk::new(dir.path()), dir.path(), 7, &Found::default()).expect("creates");
        writer.append(1, &Body::default()).expect("appends");
        let first = writer.unsynced().expect("writes");
        writer.append(2, &Body::default()).expect("appends");
        writer.seal().expect("seals");
        first.sync().expect("syncs");
        writer.set_synced(&first);
        let next = writer.unsynced().expect("writes");
        assert!(next.files.iter().any(|dirty| dirty.segment == first.files[0].segment));
        next.sync().expect("syncs");
        writer.set_synced(&next);
        assert_eq!(
            writer.unsynced().expect("writes").files.len(),
            1,
            "only the current one is left"
        );
    }

    #[test]
    fn the_last_mark_of_a_flushed_segment_is_synced_before_later_ones_count() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut writer = Writer::create(&Disk::new(dir.path()), dir.path(), 7, &Found::default()).expect("creates");
        writer.append(1, &Body::default()).expect("appends");
        writer.sync_locked().expect("syncs, and leaves a mark");
        writer.seal().expect("seals");
        writer.set_flushed(1);
        assert_eq!(writer.unsynced().expect("writes").files.len(), 2);
        writer.on_removed(1);
        assert_eq!(writer.unsynced().expect("writes").files.len(), 1);
    }

    /// Data that a failed sync left in the page cache must not count as durable.
    #[test]
    fn recovery_rewrites_the_segments() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().expect("a folder");
        let mut writer = Writer::create(&Disk::new(dir.path()), dir.path(), 7, &Found::default()).expect("creates");
        let delete = Op::Delete {
            cf: crate::Cf::Default,
            key: "k".into(),
        };
        writer.append(1, &Body::encode(&[delete])).expect("appends");
        writer.close().expect("writes");
        let inode = || fs::metadata(&segments(dir.path()).expect("lists")[0].1).expect("there").ino();
        let before = inode();
        assert_eq!(
            replay(dir.path(), 7, &Keyring::default(), 0, |_, _| {}).expect("reads").last,
            1
        );
        assert_ne!(inode(), before);
    }
}
