//! Finds keys that were ingested more than once. TiDB uses this to check unique indexes.

use base::Ts;
use bytes::Bytes;
use engine::kv::SnapshotRef;
use engine::{Cf, Cursor};
use proto::import_sstpb::{DuplicateDetectRequest, KvPair};
use txn::{Key, Write, WriteKind};

use super::{Error, Importer, Result};
use crate::call::{self, Call};
use crate::txn::keys::encode_boundary;

const BATCH_BYTES: usize = 1 << 20;
/// Bounds the time for which a batch occupies its thread.
const BATCH_RECORDS: usize = 65_536;

/// Lists the puts of each key that has several with no delete between them, if the newest is above `min_commit_ts`.
pub struct Duplicates {
    snapshot: SnapshotRef,
    records: Box<dyn Cursor>,
    min_commit_ts: Ts,
    key_only: bool,
    key: Option<Key>,
    state: State,
}

/// What the newer versions of the current key have shown.
enum State {
    NoVersion,
    OnePut(Ts, Write),
    Duplicate,
    /// Older versions do not matter.
    Done,
}

impl Importer {
    /// Starts a search in the part of the request's range that the call's region holds.
    pub async fn duplicates(&self, call: &Call, request: &DuplicateDetectRequest) -> Result<Duplicates> {
        if !request.end_key.is_empty() && request.start_key > request.end_key {
            return Err(crate::txn::Error::InvertedRange.into());
        }
        let snapshot = call::snapshot(&*self.parts.kv, call, call.now)
            .await
            .map_err(Error::not_proposed)?;
        Ok(Duplicates {
            records: snapshot.cursor(
                Cf::Write,
                &encode_boundary(&request.start_key),
                &encode_boundary(&request.end_key),
            )?,
            snapshot,
            min_commit_ts: Ts(request.min_commit_ts),
            key_only: request.key_only,
            key: None,
            state: State::NoVersion,
        })
    }
}

impl Duplicates {
    /// Returns the next pairs, which may be none, or `None` at the end of the range. May block.
    pub fn next_batch(&mut self) -> Result<Option<Vec<KvPair>>> {
        self.scan().map_err(|error| Error::Txn(error.into()))
    }

    fn scan(&mut self) -> txn::Result<Option<Vec<KvPair>>> {
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        for _ in 0..BATCH_RECORDS {
            let Some((versioned, record)) = self.records.next()? else {
                return Ok((!pairs.is_empty()).then_some(pairs));
            };
            let ((key, commit_ts), record) = (Key::split(&versioned)?, Write::decode(&record)?);
            if self.key.replace(key.clone()).as_ref() != Some(&key) {
                self.state = State::NoVersion;
            }
            for (commit_ts, put) in self.step(commit_ts, record) {
                let (key, value, commit_ts) = (key.user()?, self.value(&key, put)?, commit_ts.0);
                bytes += key.len() + value.len();
                pairs.push(KvPair { key, value, commit_ts });
            }
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        Ok(Some(pairs))
    }

    /// Takes the next older record of the current key, and returns the puts that it proves to be duplicates.
    fn step(&mut self, commit_ts: Ts, record: Write) -> Vec<(Ts, Write)> {
        if !record.is_version() {
            return Vec::new();
        }
        let (state, duplicates) = match std::mem::replace(&mut self.state, State::Done) {
            _ if record.kind == WriteKind::Delete => (State::Done, Vec::new()),
            State::NoVersion => (State::OnePut(commit_ts, record), Vec::new()),
            State::OnePut(ts, newest) => (State::Duplicate, vec![(ts, newest), (commit_ts, record)]),
            State::Duplicate => (State::Duplicate, vec![(commit_ts, record)]),
            State::Done => (State::Done, Vec::new()),
        };
        if commit_ts > self.min_commit_ts {
            self.state = state;
        }
        duplicates
    }

    fn value(&self, key: &Key, put: Write) -> txn::Result<Bytes> {
        match put.short_value {
            _ if self.key_only => Ok(Bytes::new()),
            Some(value) => Ok(value),
            None => (self.snapshot.get(Cf::Default, &key.at(put.start_ts))?).ok_or(txn::Error::Corrupt { what: "value" }),
        }
    }
}
