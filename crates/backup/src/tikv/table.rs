//! [`Table`]: reads the entries of one of TiKV's tables.

use base::{Ts, codec};
use bytes::Bytes;
use rocksdb_table::Reader;

use super::record::{self, Change};
use super::{DATA_PREFIX, EncryptionKey, cipher};
use crate::error::Defect;
use crate::{Error, Result, envelope, migrate};

/// A decrypted file. All methods block.
pub struct Table {
    /// For messages.
    path: String,
    content: Bytes,
}

/// The newest change of a transactional key.
pub struct Commit<'a> {
    /// A region key.
    pub key: &'a [u8],
    pub change: Change<'a>,
    pub start_ts: Ts,
    pub commit_ts: Ts,
}

/// Looks up ascending keys in a `default` table.
pub struct Lookup<'a> {
    table: &'a Table,
    reader: Reader<'a>,
    key: Vec<u8>,
}

impl Table {
    pub fn new(path: String, content: Bytes, key: Option<&EncryptionKey>, iv: &[u8]) -> Result<Table> {
        match cipher::decrypt(key, iv, content) {
            Ok(content) => Ok(Table { path, content }),
            Err(defect) => Err(Error::File { path, defect }),
        }
    }

    /// Visits each key and value of a table whose keys have no timestamps.
    pub fn for_each_pair<E: From<Error>>(&self, mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>) -> Result<(), E> {
        let mut reader = self.reader()?;
        while reader.advance().map_err(|error| self.defective(error))? {
            let key = reader.key().strip_prefix(&[DATA_PREFIX]);
            visit(key.ok_or_else(|| self.corrupt("a key lacks TiKV's prefix"))?, reader.value())?;
        }
        Ok(())
    }

    /// Visits the newest version of each key: its region key, timestamp and value.
    pub fn for_each_newest<E: From<Error>>(&self, mut visit: impl FnMut(&[u8], Ts, &[u8]) -> Result<(), E>) -> Result<(), E> {
        self.for_each_version::<E>(|key, ts, value| visit(key, ts, value).map(|()| true))
    }

    /// Visits the newest change of each key in a `write` table.
    pub fn for_each_commit<E: From<Error>>(&self, mut visit: impl FnMut(Commit) -> Result<(), E>) -> Result<(), E> {
        if envelope::has_header(&self.content) {
            let defective = |defect| self.defective(defect).into();
            return migrate::for_each_version_of_table(&self.content, defective, |version| {
                visit(Commit {
                    key: version.key,
                    change: version.value.map_or(Change::Delete, Change::Put),
                    start_ts: version.start_ts,
                    commit_ts: version.commit_ts,
                })
            });
        }
        self.for_each_version::<E>(|key, commit_ts, value| {
            let (start_ts, change) = record::decode(value).ok_or_else(|| self.corrupt("invalid commit record"))?;
            let Some(change) = change else { return Ok(false) };
            if start_ts == Ts(0) || commit_ts < start_ts {
                return Err(self.corrupt("a commit record has invalid timestamps").into());
            }
            let commit = Commit {
                key,
                change,
                start_ts,
                commit_ts,
            };
            visit(commit).map(|()| true)
        })
    }

    pub fn lookup(&self) -> Result<Lookup<'_>> {
        Ok(Lookup {
            table: self,
            reader: self.reader()?,
            key: Vec::new(),
        })
    }

    pub fn size(&self) -> u64 {
        self.content.len() as u64
    }

    pub fn corrupt(&self, reason: &'static str) -> Error {
        self.defective(Defect::Corrupt(reason))
    }

    /// Visits the versions of each key from new to old, until `visit` returns true.
    fn for_each_version<E: From<Error>>(&self, mut visit: impl FnMut(&[u8], Ts, &[u8]) -> Result<bool, E>) -> Result<(), E> {
        let mut finished_key = Vec::new();
        self.for_each_pair::<E>(|versioned, value| {
            let split = codec::decode_ts_desc(versioned).ok();
            let (key, ts) = split
                .filter(|(key, _)| codec::is_encoded(key))
                .ok_or_else(|| self.corrupt("invalid key"))?;
            if key != finished_key.as_slice() && visit(key, ts, value)? {
                key.clone_into(&mut finished_key);
            }
            Ok(())
        })
    }

    fn reader(&self) -> Result<Reader<'_>> {
        Reader::open(&self.content).map_err(|error| self.defective(error))
    }

    fn defective(&self, defect: impl Into<Defect>) -> Error {
        Error::File {
            path: self.path.clone(),
            defect: defect.into(),
        }
    }
}

impl Lookup<'_> {
    pub fn find(&mut self, region_key: &[u8], start_ts: Ts) -> Result<Option<&[u8]>> {
        self.key.clear();
        self.key.push(DATA_PREFIX);
        self.key.extend_from_slice(region_key);
        codec::encode_ts_desc(start_ts, &mut self.key);
        while self.reader.key() < self.key.as_slice() {
            if !self.reader.advance().map_err(|error| self.table.defective(error))? {
                return Ok(None);
            }
        }
        Ok((self.reader.key() == self.key.as_slice()).then_some(self.reader.value()))
    }
}
