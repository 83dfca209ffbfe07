//! The log: what makes batches durable until they are in tables, as segment files `log/<number>.log`.
//!
//! [`Writer`] stands under the engine's writer lock and only copies into memory and hands full buffers to the system.
//! [`Log::sync`] is a group commit: of the callers at a time one syncs, without the writer lock, for all of them.
//!
//! On a full disk, appended records stay in the buffer and syncs fail with a transient error. The limit on the memtables also
//! limits the buffer.

use std::fs::{self, File, OpenOptions};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

use super::dir::{Dir, fatal};
use super::ignore_transient;
use super::record::{self, Head};
use crate::disk::{self, Disk};
use crate::{Error, Op, Result, metrics};

/// The buffer goes to the system when it holds this much. Nothing is durable before a sync anyway.
const BUFFER_BYTES: usize = 64 << 10;

/// The end of the log, where records are appended. Lives inside the engine's writer lock.
pub struct Writer {
    disk: Disk,
    dir: Arc<Dir>,
    /// Of the directory, see [`record`].
    key: u32,
    segment: Segment,
    buffer: Vec<u8>,
    /// Files with records that no sync has covered yet, oldest first; without the current one.
    unsynced: Vec<Arc<File>>,
    /// The directory has a new file whose name may not be durable.
    dir_unsynced: bool,
    /// Number of the last record.
    last: u64,
    /// See [`Head`].
    synced: u64,
    flushed: u64,
}

struct Segment {
    number: u64,
    /// Missing if the engine was opened on a disk that was too full to create it.
    file: Option<Arc<File>>,
    len: u64,
    /// The durable part of `len`.
    synced_len: u64,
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
    /// Continues behind what was found, in a new segment.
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
        })
    }

    /// Number of the last record.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Appends a batch. An error is never transient.
    pub fn append(&mut self, seqno: u64, ops: &[Op]) -> Result<()> {
        let head = Head::new(seqno, self.last, self.synced, self.flushed);
        record::encode(self.key, head, ops, &mut self.buffer);
        self.last = seqno;
        if self.buffer.len() >= BUFFER_BYTES {
            ignore_transient(self.write_out().map(drop))?;
        }
        Ok(())
    }

    /// Appends a mark: what is synced and flushed by now.
    fn mark(&mut self) {
        let head = Head::new(self.last, self.last, self.synced, self.flushed);
        record::encode(self.key, head, &[], &mut self.buffer);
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

    /// Ends the current segment, whose number it returns, and begins the next.
    pub fn seal(&mut self) -> Result<u64> {
        let file = self.write_out()?;
        let mut next = Segment::new(self.segment.number + 1);
        next.file(&self.disk, &self.dir.path)?;
        self.buffer.shrink_to(BUFFER_BYTES * 2);
        self.unsynced.push(file);
        self.dir_unsynced = true;
        Ok(std::mem::replace(&mut self.segment, next).number)
    }

    /// Tells, once this is synced, that everything up to record `flushed` is in tables and its segments may go. They are synced all the same:
    /// a power cut may bring them back, and a torn mark at the end of one would hide all later ones.
    pub fn set_flushed(&mut self, flushed: u64) {
        self.flushed = flushed;
        self.mark();
    }

    /// Leaves what is known at a clean end to the next start.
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

    /// What a sync has to cover.
    fn unsynced(&mut self) -> Result<Unsynced> {
        let mut files = self.unsynced.clone();
        files.push(self.write_out()?);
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
        // The last one was still written to, and may have been sealed since.
        let whole = done.files.split_last().map_or(&[][..], |(_, whole)| whole);
        self.unsynced
            .retain(|file| !whole.iter().any(|synced| Arc::ptr_eq(synced, file)));
        if done.end.0 == self.segment.number {
            self.segment.synced_len = self.segment.synced_len.max(done.end.1);
        }
        self.dir_unsynced &= done.new_name != Some(self.segment.number);
        if self.last == done.last && self.synced < done.last {
            // No record tells of this sync yet. Best effort: without it, less damage can be told from a lost tail.
            self.synced = done.last;
            self.mark();
            let _ = self.write_out();
        }
        self.synced = self.synced.max(done.last);
    }

    /// Makes everything durable under the writer lock: for the rare caller that must keep writers out.
    pub fn sync_locked(&mut self) -> Result<()> {
        let unsynced = self.unsynced()?;
        unsynced.sync()?;
        self.set_synced(&unsynced);
        Ok(())
    }
}

/// Files that hold all records up to `last` which were not known to be durable.
struct Unsynced {
    last: u64,
    /// The newest segment and its length.
    end: (u64, u64),
    files: Vec<Arc<File>>,
    /// Segment whose name is not durable yet.
    new_name: Option<u64>,
    dir: Arc<Dir>,
}

impl Unsynced {
    fn sync(&self) -> Result<()> {
        let timer = metrics::SYNC_SECONDS.start_timer();
        for file in &self.files {
            file.sync_data().map_err(|e| fatal("sync WAL", &self.dir.path, e))?;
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
    /// A sync failed: what is on disk is unknown, and a second try could claim what the first one lost.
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
        self.sync_unless(|state| state.synced >= target, writer)
    }

    /// Returns once everything written before is durable, marks too.
    pub fn sync_marks<W: AsMut<Writer>>(&self, writer: &Mutex<W>) -> Result<()> {
        self.sync_unless(|_| false, writer)
    }

    fn sync_unless<W: AsMut<Writer>>(&self, enough: impl Fn(&SyncState) -> bool, writer: &Mutex<W>) -> Result<()> {
        let mut state = self.state.lock();
        loop {
            if state.failed {
                return Err(Error::Poisoned);
            }
            if enough(&state) {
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

/// Makes everything written so far durable; returns the last record.
fn lead<W: AsMut<Writer>>(writer: &Mutex<W>) -> Result<u64> {
    let unsynced = writer.lock().as_mut().unsynced()?;
    unsynced.sync()?;
    writer.lock().as_mut().set_synced(&unsynced);
    Ok(unsynced.last)
}

/// Removes the segments up to `number`.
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

/// What a start found in the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Found {
    /// The last record of the chain, or of the tables when that is later.
    pub last: u64,
    /// Everything up to this one is in tables.
    pub flushed: u64,
    /// The highest segment.
    pub segment: u64,
}

/// Reads the log and hands every batch that is not in tables to `apply`, in order.
///
/// The chain of records ends where one is missing or damaged. That is what a crash does to records that no sync covered; but if
/// any sound head tells that the disk once held more, acknowledged data is gone and the answer is [`Error::Corrupt`].
/// An unreachable rest is cut off, so that it is never looked at again.
pub fn replay(dir: &Path, key: u32, mut apply: impl FnMut(u64, Vec<Op>)) -> Result<Found> {
    let paths = segments(dir)?;
    let segment = paths
        .last()
        .ok_or_else(|| Error::Corrupt {
            what: format!("{} contains no WAL", dir.display()),
        })?
        .0;
    let (flushed, synced) = survey(dir, key, &paths)?;
    let mut last = flushed;
    let mut rests = Vec::new();
    for (_, path) in &paths {
        let bytes = read(dir, path)?;
        let mut at = 0;
        while rests.is_empty()
            && let Some(record) = record::decode(key, &bytes[at..])
        {
            let Head { seqno, prev, .. } = record.head;
            if !record.is_mark() && seqno > last {
                if prev != last {
                    break;
                }
                let ops = record.ops().ok_or_else(|| Error::Corrupt {
                    what: format!("record {seqno} of {}", path.display()),
                })?;
                apply(seqno, ops);
                last = seqno;
            }
            at += record.len;
        }
        if at < bytes.len() {
            rests.push((path, at as u64));
        }
    }
    if last < synced {
        let place = rests.first().map_or(String::new(), |(path, at)| {
            format!(", corrupt at byte {at} of {}", path.display())
        });
        return Err(Error::Corrupt {
            what: format!("WAL ends at record {last}, but {synced} records were synced{place}"),
        });
    }
    for (path, at) in rests {
        cut(dir, path, at)?;
    }
    // From here on these records count as durable, but after a crash or a failed sync they may stand in the system's cache alone.
    for (_, path) in &paths {
        disk::renew(path).map_err(|e| Error::from_io("rewrite WAL", dir, e))?;
    }
    Ok(Found { last, flushed, segment })
}

/// The highest `flushed` and `synced` that any sound head tells. Bodies of sound records are stepped over.
fn survey(dir: &Path, key: u32, paths: &[(u64, PathBuf)]) -> Result<(u64, u64)> {
    let (mut flushed, mut synced) = (0, 0);
    let mut note = |head: Head| {
        flushed = flushed.max(head.flushed);
        synced = synced.max(head.synced);
    };
    for (_, path) in paths {
        let bytes = read(dir, path)?;
        let mut rest = &bytes[..];
        while let Some(record) = record::decode(key, rest) {
            note(record.head);
            rest = &rest[record.len..];
        }
        record::scan_heads(key, rest).for_each(&mut note);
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

    /// What was written while a sync was under way, and then sealed, is covered by the next one.
    #[test]
    fn a_segment_that_is_sealed_during_a_sync_is_synced_again() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut writer = Writer::create(&Disk::new(dir.path()), dir.path(), 7, &Found::default()).expect("creates");
        writer.append(1, &[]).expect("appends");
        let first = writer.unsynced().expect("writes");
        writer.append(2, &[]).expect("appends");
        writer.seal().expect("seals");
        first.sync().expect("syncs");
        writer.set_synced(&first);
        let next = writer.unsynced().expect("writes");
        assert!(next.files.iter().any(|file| Arc::ptr_eq(file, &first.files[0])));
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
        writer.append(1, &[]).expect("appends");
        writer.sync_locked().expect("syncs, and leaves a mark");
        writer.seal().expect("seals");
        writer.set_flushed(1);
        assert_eq!(writer.unsynced().expect("writes").files.len(), 2);
    }

    /// What a failed sync left in the system's cache must not be taken for durable.
    #[test]
    fn segments_that_a_start_reads_are_written_anew() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().expect("a folder");
        let mut writer = Writer::create(&Disk::new(dir.path()), dir.path(), 7, &Found::default()).expect("creates");
        let delete = Op::Delete {
            cf: crate::Cf::Default,
            key: "k".into(),
        };
        writer.append(1, &[delete]).expect("appends");
        writer.close().expect("writes");
        let inode = || fs::metadata(&segments(dir.path()).expect("lists")[0].1).expect("there").ino();
        let before = inode();
        assert_eq!(replay(dir.path(), 7, |_, _| {}).expect("reads").last, 1);
        assert_ne!(inode(), before);
    }
}
