//! A member's log on disk.
//!
//! The directory contains `log`, `snapshot` and `lock`. The first two consist of frames (`super::frame`). A frame of `log` has a
//! `LogWrite`, and the frames are numbered from 1. The first write names the position that the log follows. The frame of
//! `snapshot` has a `MemberSnapshot`, and its number is the index of the last command in it.
//!
//! A new snapshot is written first, and the log is then rewritten without the entries that the snapshot covers. At the first
//! start the log is written first, so a missing log always means data loss. If the log does not contain the snapshot's index and
//! term, a crash has interrupted the installation of another member's snapshot, and the entries are dropped.
//!
//! Each start rewrites the log. After a failed sync, the kernel may return bytes that never reached the disk and never sync them
//! again, so data is not durable just because it is readable.
//!
//! On a full disk the log continues in place instead of being written again, and appends use the space of a [`Ballast`] file.
//!
//! Data of format 1 is converted to format 2 when it is opened.
//!
//! The log has format 3 and the snapshot format 6 if their payloads are sealed. After the data key has changed, the next write
//! replaces both files, and then retires the old keys.

mod seal;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use base::ClusterLevel;
use crypto::{Key, KeyId, Keyring, Purpose, Usage};
use prost::Message;
use proto::ferrite_pd::{LogWrite, MemberSnapshot};
use raftstore::log::LogPosition;
use raftstore::shell::Ballast;

use self::seal::{Opener, SEALED_FORMAT, SEALED_SNAPSHOT_FORMAT};
pub use self::seal::{is_encrypted, key_usage};
use super::frame::{self, Frames, LOG_MAGIC, SNAPSHOT_MAGIC, corrupt, io_error, write_new};
use super::{Error, HardState, Identity, Snapshot, Stored, Write};
use crate::MemberId;

/// The format that `migrate` converts.
const FIRST_FORMAT: u32 = 1;
/// The format of a plain log.
const FORMAT: u32 = 2;
/// The format of a plain snapshot. Those of formats 2 and 4 have the same layout, as do the sealed ones of formats 3 and 6.
const SNAPSHOT_FORMAT: u32 = 5;
/// Enough for several hours of timestamp bounds, which reads depend on.
const BALLAST_BYTES: u64 = 1 << 20;

/// An open log directory.
#[derive(Debug)]
pub struct FileLog {
    dir: PathBuf,
    /// `None` until [`FileLog::begin`] is called on a new log.
    file: Option<File>,
    /// The number of writes in the file.
    writes: u64,
    stored: Stored,
    ballast: Ballast,
    keyring: Keyring,
    /// The key of the log's file, which is also used to append to it.
    key: Key,
    /// The keyring's epoch when both files were last replaced by this process.
    epoch: KeyId,
    /// Held for as long as the log is open.
    _lock: base::FileLock,
}

/// The contents of a directory.
enum Found {
    Nothing,
    /// A log, and the end of its file if more writes can be appended there.
    Log(Box<Stored>, Option<End>),
    /// Data of format 1, converted to the current format.
    Old(Box<Stored>),
}

/// The end of the intact frames in a log's file.
struct End {
    writes: u64,
    bytes: u64,
    key: KeyId,
}

impl FileLog {
    /// Opens the log in `dir`, creating the directory if necessary. A new member gets the id `member_if_new`. A torn last write
    /// is truncated, and any other corruption is an error.
    pub fn open(dir: &Path, member_if_new: MemberId) -> Result<FileLog, Error> {
        FileLog::open_with(dir, member_if_new, Keyring::default())
    }

    /// As [`FileLog::open`], with the keys of `dir`.
    pub fn open_with(dir: &Path, member_if_new: MemberId, keyring: Keyring) -> Result<FileLog, Error> {
        fs::create_dir_all(dir).map_err(io_error("create", dir))?;
        let lock = frame::lock(&dir.join("lock"))?;
        let found = read(dir, member_if_new, &keyring)?;
        let (mut writes, mut key) = (1, keyring.current());
        match &found {
            Found::Nothing => {}
            Found::Old(stored) => write_whole(dir, stored, &key)?,
            Found::Log(stored, end) => match (write_log(dir, stored, &key), end) {
                // A plain log must not continue once encryption is on.
                (Err(error), Some(end)) if error.is_disk_full() && (key.is_plain() || end.key != KeyId::PLAIN) => {
                    sync_in_place(&dir.join("log"), end.bytes)?;
                    key = keyring.get(end.key).map_err(seal::key_error(dir))?;
                    writes = end.writes;
                }
                (written, _) => written?,
            },
        }
        let mut log = FileLog {
            dir: dir.to_owned(),
            file: None,
            writes,
            ballast: Ballast::open(dir, BALLAST_BYTES).map_err(io_error("open the ballast file in", dir))?,
            stored: Stored::joining(member_if_new, 0, Vec::new()),
            keyring,
            key,
            epoch: KeyId::PLAIN,
            _lock: lock,
        };
        if let Found::Old(stored) | Found::Log(stored, _) = found {
            log.stored = *stored;
            log.open_file()?;
        }
        Ok(log)
    }

    /// Returns what [`FileLog::open_with`] would find in `dir`, which need not exist. Changes nothing.
    pub fn peek(dir: &Path, member_if_new: MemberId, keyring: &Keyring) -> Result<Stored, Error> {
        Ok(match read(dir, member_if_new, keyring)? {
            Found::Nothing => Stored::joining(member_if_new, 0, Vec::new()),
            Found::Old(stored) | Found::Log(stored, _) => *stored,
        })
    }

    /// Returns true if nothing is on disk yet. Call [`FileLog::begin`] before the first write.
    pub fn is_new(&self) -> bool {
        self.file.is_none()
    }

    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Returns the durable contents.
    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    /// Replaces all contents with `stored`, when a member enters a group.
    pub fn begin(&mut self, stored: Stored) -> Result<(), Error> {
        self.stored = stored;
        self.rewrite()
    }

    /// Makes a write durable. If it fails because [the disk is full](Error::is_disk_full), only the same write may follow.
    pub fn write(&mut self, write: &Write) -> Result<(), Error> {
        self.stored.apply(write);
        self.ballast.refill();
        loop {
            match self.persist(write) {
                Err(error) if error.is_disk_full() && self.ballast.release() => {}
                result => return result,
            }
        }
    }

    fn persist(&mut self, write: &Write) -> Result<(), Error> {
        if write.snapshot.is_some() || self.epoch != self.keyring.epoch() {
            match self.rewrite() {
                // The log is also valid without the member's own snapshot, which only shortens it, and with its old key.
                Err(error) if error.is_disk_full() && !write.reset && !self.is_new() => {}
                result => return result,
            }
        }
        let record = LogWrite {
            lineage: write.lineage.clone(),
            ..log_write(self.stored.hard_state, None, write.entries.clone())
        };
        let payload = record.encode_to_vec();
        let frame = seal::frame(&self.key, Purpose::PdLog, self.writes + 1, &payload);
        let path = self.dir.join("log");
        let file = self.file.as_mut().expect("a member begins before it writes");
        let length = |file: &File| file.metadata().map(|meta| meta.len()).map_err(io_error("inspect", &path));
        let end = length(file)?;
        if let Err(error) = file.write_all(&frame) {
            // The next frame must not follow a partial one.
            if length(file)? != end {
                file.set_len(end).map_err(io_error("sync", &path))?;
            }
            return Err(io_error("write", &path)(error));
        }
        file.sync_data().map_err(io_error("sync", &path))?;
        self.writes += 1;
        Ok(())
    }

    /// Makes all further writes fail as on a full disk.
    #[cfg(all(test, target_os = "linux"))]
    pub(crate) fn fill_disk(&mut self) {
        self.file = Some(OpenOptions::new().append(true).open("/dev/full").expect("every Linux has it"));
    }

    fn rewrite(&mut self) -> Result<(), Error> {
        // The epoch comes first, so that a rotation in between causes another rewrite.
        let (epoch, key) = (self.keyring.epoch(), self.keyring.current());
        if self.is_new() {
            write_log(&self.dir, &self.stored, &key)?;
        }
        write_whole(&self.dir, &self.stored, &key)?;
        (self.writes, self.key, self.epoch) = (1, key, epoch);
        self.open_file()?;
        if let Err(error) = self.retire_keys() {
            tracing::warn!(error = %base::log::chain(&error), "cannot retire old data keys before the next snapshot");
        }
        Ok(())
    }

    /// Both files must be durable with `self.key`.
    fn retire_keys(&self) -> crypto::Result<()> {
        let mut usage = Usage::default();
        usage.add(self.key.id(), 0);
        self.keyring.retire(|| Ok::<_, crypto::Error>(usage), || Ok(()))?;
        self.keyring.maybe_delete()
    }

    fn open_file(&mut self) -> Result<(), Error> {
        let path = self.dir.join("log");
        self.file = Some(OpenOptions::new().append(true).open(&path).map_err(io_error("open", &path))?);
        Ok(())
    }
}

/// Truncates a torn write at the end of the log, and syncs the rest.
fn sync_in_place(path: &Path, bytes: u64) -> Result<(), Error> {
    let file = OpenOptions::new().write(true).open(path).map_err(io_error("open", path))?;
    file.set_len(bytes).map_err(io_error("truncate", path))?;
    file.sync_all().map_err(io_error("sync", path))
}

/// Rewrites both files, the snapshot first.
fn write_whole(dir: &Path, stored: &Stored, key: &Key) -> Result<(), Error> {
    let Identity { member, group, founders } = stored.identity.clone();
    let position = stored.snapshot.position;
    let snapshot = MemberSnapshot {
        member_id: member.0,
        group,
        founders,
        term: position.term,
        conf_state: Some(stored.snapshot.conf_state.clone()),
        state: Some(stored.snapshot.state.clone()),
    };
    let format = if key.is_plain() {
        SNAPSHOT_FORMAT
    } else {
        SEALED_SNAPSHOT_FORMAT
    };
    let mut bytes = frame::head(SNAPSHOT_MAGIC, format);
    bytes.extend(seal::frame(
        key,
        Purpose::PdSnapshot,
        position.index,
        &snapshot.encode_to_vec(),
    ));
    write_new(dir, "snapshot", &bytes)?;
    write_log(dir, stored, key)
}

/// Rewrites the log file.
fn write_log(dir: &Path, stored: &Stored, key: &Key) -> Result<(), Error> {
    let position = stored.snapshot.position;
    let write = LogWrite {
        lineage: Some(stored.lineage.clone()).filter(|lineage| *lineage != Default::default()),
        ..log_write(stored.hard_state, Some(position), stored.entries.iter().cloned().collect())
    };
    let mut bytes = frame::head(LOG_MAGIC, seal::format(key));
    bytes.extend(seal::frame(key, Purpose::PdLog, 1, &write.encode_to_vec()));
    write_new(dir, "log", &bytes)
}

fn log_write(hard_state: HardState, after: Option<LogPosition>, entries: Vec<proto::ferrite_raft::Entry>) -> LogWrite {
    let HardState { term, vote, commit } = hard_state;
    let after = after.unwrap_or_default();
    LogWrite {
        term,
        vote,
        commit,
        entries,
        after_index: after.index,
        after_term: after.term,
        lineage: None,
    }
}

fn read(dir: &Path, member_if_new: MemberId, keyring: &Keyring) -> Result<Found, Error> {
    let (log_path, snapshot_path) = (dir.join("log"), dir.join("snapshot"));
    let (log, snapshot) = (read_file(&log_path)?, read_file(&snapshot_path)?);
    let log_format = format(&log_path, log.as_deref(), LOG_MAGIC)?;
    let snapshot_format = format(&snapshot_path, snapshot.as_deref(), SNAPSHOT_MAGIC)?;
    let log_opener = Opener::new(&log_path, log_format, Purpose::PdLog, keyring)?;
    let snapshot_opener = Opener::new(&snapshot_path, snapshot_format, Purpose::PdSnapshot, keyring)?;
    match (log.as_deref(), snapshot.as_deref()) {
        (None, None) => Ok(Found::Nothing),
        (None, Some(_)) => Err(corrupt(&log_path, 0, "the log is missing, but a snapshot exists")),
        // The process crashed during the format conversion.
        (Some(_), Some(snapshot)) if log_format == Some(FIRST_FORMAT) && snapshot_format != Some(FIRST_FORMAT) => {
            Ok(Found::Old(Box::new(read_snapshot(&snapshot_opener, snapshot)?)))
        }
        (Some(log), snapshot) if log_format == Some(FIRST_FORMAT) => {
            let snapshot = snapshot.map(|bytes| (&*snapshot_path, bytes));
            let stored = Stored::from_format_1((&log_path, log), snapshot, member_if_new)?;
            Ok(Found::Old(Box::new(stored)))
        }
        // The process crashed during its first start, before any other member depended on it.
        (Some(log), None) if is_first_write(&log_opener, log)? => Ok(Found::Nothing),
        (Some(_), None) => Err(corrupt(&snapshot_path, 0, "the snapshot is missing, but a log exists")),
        (Some(log), Some(snapshot)) => {
            let stored = read_snapshot(&snapshot_opener, snapshot)?;
            read_log(&log_opener, log, stored)
        }
    }
}

fn read_snapshot(opener: &Opener<'_>, bytes: &[u8]) -> Result<Stored, Error> {
    let (path, at) = (opener.path, frame::HEAD_BYTES);
    let (index, payload) = frame::read_frame(&bytes[at..]).map_err(|what| corrupt(path, at, what))?;
    let (_, payload) = opener.open(index, payload)?;
    let read = MemberSnapshot::decode(&payload[..]).map_err(|_| corrupt(path, at, "the snapshot cannot be decoded"))?;
    let state = read.state.unwrap_or_default();
    let level = ClusterLevel::from(state.feature_level);
    if level > ClusterLevel::NEWEST {
        let path = path.display().to_string();
        return Err(Error::Level { path, level });
    }
    let position = LogPosition { index, term: read.term };
    Ok(Stored {
        identity: Identity {
            member: MemberId(read.member_id),
            group: read.group,
            founders: read.founders,
        },
        snapshot: Snapshot {
            position,
            conf_state: read.conf_state.unwrap_or_default(),
            state,
        },
        hard_state: HardState {
            term: position.term,
            vote: 0,
            commit: position.index,
        },
        ..Stored::default()
    })
}

fn read_log(opener: &Opener<'_>, bytes: &[u8], mut stored: Stored) -> Result<Found, Error> {
    let (path, mut key) = (opener.path, KeyId::PLAIN);
    let (mut frames, mut writes) = (Frames::new(path, bytes), 0);
    let mut after = LogPosition::default();
    while let Some((number, payload)) = frames.next()? {
        writes += 1;
        if number != writes {
            return Err(corrupt(path, frames.end, "a preceding record is missing"));
        }
        let plain;
        (key, plain) = opener.open(number, payload)?;
        let write = LogWrite::decode(&plain[..]).map_err(|_| corrupt(path, frames.end, "a record cannot be decoded"))?;
        if writes == 1 {
            after = LogPosition {
                index: write.after_index,
                term: write.after_term,
            };
        }
        let last = stored.entries.back().map_or(after.index, |entry| entry.index);
        let follow = write
            .entries
            .iter()
            .zip(write.entries.iter().skip(1))
            .all(|(a, b)| b.index == a.index + 1);
        if !follow || write.entries.first().is_some_and(|first| first.index > last + 1) {
            return Err(corrupt(path, frames.end, "preceding entries are missing"));
        }
        stored.apply(&Write {
            entries: write.entries,
            lineage: write.lineage,
            hard_state: Some(HardState {
                term: write.term,
                vote: write.vote,
                commit: write.commit,
            }),
            ..Write::default()
        });
    }
    if writes == 0 {
        return Err(corrupt(path, frames.end, "the first record is missing"));
    }
    if frames.end < bytes.len() {
        tracing::info!(path = %path.display(), "truncated a torn write after a crash");
    }
    let bytes = frames.end as u64;
    let end = fit_to_snapshot(&mut stored, after).then_some(End { writes, bytes, key });
    Ok(Found::Log(Box::new(stored), end))
}

/// Drops the entries that the snapshot covers. If the log does not match the snapshot, drops all entries and returns false.
fn fit_to_snapshot(stored: &mut Stored, after: LogPosition) -> bool {
    let position = stored.snapshot.position;
    let at = stored.entries.iter().find(|entry| entry.index == position.index);
    let term = at
        .map(|entry| entry.term)
        .or_else(|| (after.index == position.index).then_some(after.term));
    if term == Some(position.term) {
        stored.entries.retain(|entry| entry.index > position.index)
    } else {
        stored.entries.clear()
    }
    let last = stored.entries.back().map_or(position.index, |entry| entry.index);
    stored.hard_state.commit = stored.hard_state.commit.clamp(position.index, last);
    stored.hard_state.term = stored.hard_state.term.max(position.term);
    term == Some(position.term)
}

fn read_file(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(io_error("read", path)(e)),
    }
}

fn format(path: &Path, bytes: Option<&[u8]>, magic: &[u8; 8]) -> Result<Option<u32>, Error> {
    let Some(bytes) = bytes else { return Ok(None) };
    let wanted = if magic == SNAPSHOT_MAGIC {
        SEALED_SNAPSHOT_FORMAT
    } else {
        SEALED_FORMAT
    };
    match frame::format_of(path, bytes, magic)? {
        found if (FIRST_FORMAT..=wanted).contains(&found) => Ok(Some(found)),
        found => Err(Error::Format {
            path: path.display().to_string(),
            found,
            wanted,
        }),
    }
}

/// Returns true if the log contains only the initial write.
fn is_first_write(opener: &Opener<'_>, bytes: &[u8]) -> Result<bool, Error> {
    let mut frames = Frames::new(opener.path, bytes);
    let first = frames.next()?.map(|(number, payload)| opener.open(number, payload));
    let first = first
        .transpose()?
        .and_then(|(_, payload)| LogWrite::decode(&payload[..]).ok());
    Ok(first.is_some_and(|first| first.entries.is_empty() && first.vote == 0) && frames.next()?.is_none())
}

#[cfg(test)]
mod tests;
