//! The encryption of the Raft log.
//!
//! Entries are sealed before `raft-engine` sees them, so its checksums and its recovery work on the stored bytes. A sealed entry
//! keeps its index, term and type, and has the deprecated flag `sync_log`. Its data is a record with the length of the context
//! (4, little endian), the context and the data.
//!
//! The crate copies old entries without decoding them, and recycles files without erasing them. The log therefore cannot tell
//! which keys its files contain. It records the keyring's epoch whenever [`EngineLog::reseal`] has replaced all of them, and
//! claims every key while that record is out of date.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io;
use std::sync::atomic::Ordering;

use base::RegionId;
use bytes::Bytes;
use crypto::{Key, KeyId, Purpose, Usage};
use raft::eraftpb::Entry;
use raft_engine::LogBatch;
use raft_engine::internals::LogQueue;

use super::{EngineLog, Entries, LINEAGE, STATE, STORE_GROUP, describe};
use crate::log::{Error, RaftLog, Result};

/// The key of the epoch in [`STORE_GROUP`].
const EPOCH: &[u8] = b"key-epoch";

pub(super) fn seal<'a>(key: &Key, region: RegionId, entries: &'a [Entry]) -> Cow<'a, [Entry]> {
    if key.is_plain() {
        return Cow::Borrowed(entries);
    }
    let seal = |entry: &Entry| {
        let parts = [&(entry.context.len() as u32).to_le_bytes()[..], &entry.context, &entry.data];
        let record = key.seal(Purpose::RaftLog, &position(region, entry), &parts);
        Entry {
            entry_type: entry.entry_type,
            term: entry.term,
            index: entry.index,
            data: record.expect("the key is not plain").into(),
            sync_log: true,
            ..Entry::default()
        }
    };
    entries.iter().map(seal).collect()
}

/// The readable fields of an entry, which its tag covers.
fn position(region: RegionId, entry: &Entry) -> [u8; 32] {
    let fields = [region.0, entry.index, entry.term, entry.entry_type as u64].map(u64::to_le_bytes);
    fields.as_flattened().try_into().expect("four fields")
}

impl EngineLog {
    /// Counts all files under the oldest key that they may contain.
    pub fn key_usage(&self) -> Usage {
        let (mut usage, epoch) = (Usage::default(), self.sealed_epoch());
        if epoch == self.keyring.epoch() {
            // The key is missing if the epoch is one of plain text.
            usage.add(
                self.keyring.get(epoch).map_or(KeyId::PLAIN, |key| key.id()),
                self.disk_bytes(),
            );
            return usage;
        }
        let keys = self.keyring.ids();
        keys.iter().for_each(|key| usage.add(*key, 0));
        usage.add(if keys.contains(&epoch) { epoch } else { KeyId::PLAIN }, self.disk_bytes());
        usage
    }

    /// Returns the most bytes that [`EngineLog::reseal`] would write, or `None` if the log has only the current key.
    pub fn bytes_to_reseal(&self) -> Option<u64> {
        (self.sealed_epoch() != self.keyring.epoch()).then(|| self.engine.get_used_size() as u64)
    }

    /// Writes all entries again with the current key, and deletes all older files. Writes wait while one region is copied.
    ///
    /// A copy replaces a region's entries as a new leader's would, in one atomic batch. A crash at any point thus leaves the
    /// same entries.
    pub fn reseal(&self) -> Result<()> {
        let _purging = self.purging.lock();
        self.files.discards_recycled.store(true, Ordering::Release);
        let outcome = self.replace_files();
        self.files.discards_recycled.store(false, Ordering::Release);
        outcome
    }

    pub(super) fn unseal(&self, region: RegionId, mut entries: Vec<Entry>) -> Result<Vec<Entry>> {
        let (dir, mut permits_plain) = (&self.dir, false);
        for entry in &mut entries {
            let opened = if entry.sync_log {
                self.open_entry(region, entry)
            } else if std::mem::replace(&mut permits_plain, true) {
                Ok(())
            } else {
                self.keyring.get(KeyId::PLAIN).map(drop)
            };
            opened.map_err(|source| match source {
                crypto::Error::Forged => Error::Corrupt {
                    dir: dir.clone(),
                    message: format!("entry {} of region {region}: {source}", entry.index),
                },
                source => Error::Key {
                    dir: dir.clone(),
                    source,
                },
            })?;
        }
        Ok(entries)
    }

    fn open_entry(&self, region: RegionId, entry: &mut Entry) -> crypto::Result<()> {
        let plain = Bytes::from((self.keyring).open_record(Purpose::RaftLog, &position(region, entry), &entry.data)?);
        let split = |(length, rest): (&[u8; 4], _)| <[u8]>::split_at_checked(rest, u32::from_le_bytes(*length) as usize);
        let (context, data) = plain.split_first_chunk().and_then(split).ok_or(crypto::Error::Forged)?;
        (entry.context, entry.data, entry.sync_log) = (plain.slice_ref(context), plain.slice_ref(data), false);
        Ok(())
    }

    fn sealed_epoch(&self) -> KeyId {
        let stored = self.engine.get(STORE_GROUP, EPOCH).and_then(|bytes| bytes.try_into().ok());
        stored.map_or(KeyId::PLAIN, |bytes| KeyId(u32::from_le_bytes(bytes)))
    }

    fn replace_files(&self) -> Result<()> {
        let manager = self.engine.purge_manager();
        let writing = self.start_file()?;
        let epoch = self.keyring.epoch();
        let last_old = [
            (LogQueue::Append, self.engine.file_span(LogQueue::Append).1 - 1),
            (LogQueue::Rewrite, self.engine.file_span(LogQueue::Rewrite).1),
        ];
        drop(writing);

        self.regions().into_iter().try_for_each(|region| self.copy_region(region))?;
        self.sync()?;

        let writing = self.writing.write();
        manager.must_rewrite_append_queue(Some(last_old[0].1), None);
        manager.must_rewrite_rewrite_queue();
        drop(writing);
        if last_old.iter().any(|(queue, last)| self.engine.file_span(*queue).0 <= *last) {
            return Err(Error::Backend {
                act: "reseal",
                dir: self.dir.clone(),
                message: "an old file is still in use".into(),
            });
        }
        (self.delete_recycled()).map_err(|e| describe(raft_engine::Error::Io(e), "delete old files", &self.dir))?;

        let (_writing, mut batch) = (self.writing.read(), LogBatch::default());
        (batch.put(STORE_GROUP, EPOCH.to_vec(), epoch.0.to_le_bytes().to_vec())).map_err(self.failed("write"))?;
        self.write_batch(&mut batch, true)
    }

    pub(in crate::log) fn copy_region(&self, region: RegionId) -> Result<()> {
        let _writing = self.writing.write();
        let (mut batch, failed) = (LogBatch::default(), |error| describe(error, "reseal", &self.dir));
        if let Some((first, last)) = self.engine.first_index(region.0).zip(self.engine.last_index(region.0)) {
            let mut stored = Vec::new();
            let fetched = (self.engine).fetch_entries_to::<Entries>(region.0, first, last + 1, None, &mut stored);
            assert_eq!(
                fetched.map_err(failed)? as u64,
                last + 1 - first,
                "a shorter copy would truncate the log"
            );
            let entries = self.unseal(region, stored)?;
            (batch.add_entries::<Entries>(region.0, &seal(&self.keyring.current(), region, &entries))).map_err(failed)?;
        }
        for key in [STATE, LINEAGE] {
            if let Some(value) = self.engine.get(region.0, key) {
                batch.put(region.0, key.to_vec(), value).map_err(failed)?;
            }
        }
        self.write_batch(&mut batch, false)
    }

    /// Deletes the files that wait for reuse. The oldest goes first, because recovery reads them as a part of the log.
    fn delete_recycled(&self) -> io::Result<()> {
        let first_live = self.engine.file_span(LogQueue::Append).0;
        let is_recycled = |name: &str| {
            let number = name.strip_suffix(".raftlog").and_then(|number| number.parse::<u64>().ok());
            name.ends_with(".reserved") || number.is_some_and(|number| number < first_live)
        };
        let mut names: Vec<_> = (fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.file_name()))).collect::<io::Result<_>>()?;
        names.retain(|name| name.to_str().is_some_and(is_recycled));
        names.sort();
        let mut deleted = Vec::new();
        for path in names.iter().map(|name| self.dir.join(name)) {
            // A write that starts a new file may delete one at the same time.
            match File::options()
                .write(true)
                .open(&path)
                .and_then(|file| fs::remove_file(&path).map(|()| file))
            {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => deleted.push(file?),
            }
        }
        File::open(&self.dir)?.sync_all()?;
        // The crate keeps these files open, which would keep their space.
        deleted.iter().try_for_each(|file| file.set_len(0))
    }
}
