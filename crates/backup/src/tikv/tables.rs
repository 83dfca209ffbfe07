//! [`Tables`]: reads the tables of one span as Ferrite's pairs.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use proto::ferrite_backup::{Family, Span, TikvFiles};
use storage::ApiVersion;
use txn::mvcc::Version;

use super::{Change, EncryptionKey, Table, raw_user_value, sha256};
use crate::directory::Directory;
use crate::error::Defect;
use crate::{Error, Result, span};

/// Files whose checksums have been verified. All methods block.
pub struct Tables {
    api: ApiVersion,
    span: Option<Span>,
    snapshot_ts: Ts,
    /// Commit records, or raw pairs.
    primary: Table,
    long_values: Option<Table>,
}

impl Tables {
    /// A span has a primary table, and possibly one of long values.
    pub const FILES_MAX: usize = 2;

    /// Verifies and decrypts `contents`, which has an entry for each described file.
    pub fn new(api: ApiVersion, directory: &Directory, described: TikvFiles, contents: Vec<Bytes>) -> Result<Tables> {
        let key = EncryptionKey::from_wire(described.cipher.as_ref())?;
        let mut tables = described.files.iter().zip(contents).map(|(file, content)| {
            if sha256(&content) != file.sha256 {
                return Err(directory.defective(&file.name, Defect::Corrupt("its SHA-256 differs from the one in backupmeta")));
            }
            Table::new(directory.show(&file.name), content, key.as_ref(), &file.cipher_iv)
        });
        Ok(Tables {
            api,
            primary: tables.next().ok_or(Error::Unsupported("a span without tables"))??,
            long_values: tables.next().transpose()?,
            span: described.span.clone(),
            snapshot_ts: Ts(described.snapshot_ts),
        })
    }

    pub fn stored_bytes(&self) -> u64 {
        self.primary.size() + self.long_values.as_ref().map_or(0, Table::size)
    }

    /// Reads every pair. A checksum only proves that a table is unchanged, not that Ferrite can read it.
    pub fn check(&self) -> Result<()> {
        match &self.span {
            Some(span) => self.for_each(span.family(), |_| Ok(())),
            None => Ok(()),
        }
    }

    /// Visits the newest version of each key, in key order, with its region key and stored value.
    pub fn for_each<E: From<Error>>(&self, family: Family, mut visit: impl FnMut(Version) -> Result<(), E>) -> Result<(), E> {
        let table = &self.primary;
        let span = self.span.as_ref().filter(|span| span.family() == family);
        let span = span.ok_or_else(|| table.corrupt("it holds another kind of data"))?;
        let mut emit = |version: Version| -> Result<(), E> {
            if version.key < span.start || !span::is_before(version.key, &span.end) || version.commit_ts > self.snapshot_ts {
                return Err(table.corrupt("a pair is outside its range or snapshot").into());
            }
            visit(version)
        };
        if family == Family::Txn {
            return self.for_each_txn::<E>(emit);
        }
        let mut emit_raw = |key: &[u8], stored: &[u8]| -> Result<(), E> {
            match raw_user_value(self.api, stored) {
                Ok(Some(_)) => emit(Version {
                    key,
                    value: Some(stored),
                    start_ts: Ts(0),
                    commit_ts: Ts(0),
                    expires_at: Expiry::NEVER,
                }),
                Ok(None) => Ok(()),
                Err(_) => Err(table.corrupt("a value does not have the form of its API version").into()),
            }
        };
        match self.api {
            ApiVersion::V1 | ApiVersion::V1Ttl => table.for_each_pair::<E>(emit_raw),
            ApiVersion::V2 => table.for_each_newest::<E>(|key, _, stored| emit_raw(key, stored)),
        }
    }

    fn for_each_txn<E: From<Error>>(&self, mut visit: impl FnMut(Version) -> Result<(), E>) -> Result<(), E> {
        let mut long_values = self.long_values.as_ref().map(Table::lookup).transpose()?;
        let missing = || self.primary.corrupt("a long value is missing from its `default` table");
        self.primary.for_each_commit::<E>(|commit| {
            let value = match commit.change {
                Change::Put(value) => Some(value),
                Change::Delete => None,
                Change::PutLong => {
                    let lookup = long_values.as_mut().ok_or_else(missing)?;
                    Some(lookup.find(commit.key, commit.start_ts)?.ok_or_else(missing)?)
                }
            };
            visit(Version {
                key: commit.key,
                value,
                start_ts: commit.start_ts,
                commit_ts: commit.commit_ts,
                expires_at: Expiry::NEVER,
            })
        })
    }
}
