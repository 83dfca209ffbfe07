//! The requests of table clients, and their responses.

use std::fmt;
use std::ops::Range;

use base::{MonoTime, Ts};
use bytes::Bytes;
use engine::kv;
use txn::Command;

use crate::store::ingest::{Content, RawPair};

#[derive(Clone, Debug)]
pub struct TableRequest {
    pub id: u64,
    pub ctx: kv::Context,
    pub is_stale_read: bool,
    /// The store proposes nothing after this time.
    pub deadline: MonoTime,
    pub action: TableAction,
}

/// Reads are transactional if they have a timestamp, and raw otherwise.
#[derive(Clone, Debug)]
pub enum TableAction {
    /// A batch get, or a get if there is only one key.
    Get {
        keys: Vec<Bytes>,
        ts: Option<Ts>,
    },
    Scan {
        range: Range<Bytes>,
        options: ScanOptions,
        ts: Option<Ts>,
    },
    /// A batch put and a batch delete.
    RawWrite(Vec<RawPair>),
    RawDeleteRange(Range<Bytes>),
    Command(Command),
    Ingest(Content),
}

#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    pub limit: usize,
    pub reverse: bool,
    pub key_only: bool,
}

#[derive(Clone, Debug)]
pub struct TableResponse {
    pub id: u64,
    pub result: Result<Pairs, TableError>,
}

/// What a read found. A write returns none.
pub type Pairs = Vec<(Bytes, Bytes)>;

#[derive(Clone, Debug)]
pub enum TableError {
    /// The client retries.
    Region(kv::Error),
    /// A range deletion or an ingestion has made the read's timestamp unreadable. Only stores with feeds record those.
    BrokenHistory,
    /// No correct store returns this error for a valid request.
    Unexpected(String),
}

/// A summary for the trace.
impl fmt::Display for TableAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TableAction::Get { keys, ts } => write!(f, "get {} keys from {:?} at {ts:?}", keys.len(), keys.first()),
            TableAction::Scan { range, options, ts } => write!(f, "scan {range:?} {options:?} at {ts:?}"),
            TableAction::RawWrite(pairs) => write!(
                f,
                "write {} pairs from {:?}",
                pairs.len(),
                pairs.first().map(|pair| &pair.key)
            ),
            TableAction::RawDeleteRange(range) => write!(f, "delete {range:?}"),
            TableAction::Command(Command::DeleteRange { start, end, .. }) => write!(f, "delete {start:?}..{end:?}"),
            TableAction::Command(command) => write!(f, "{} from {:?}", command.name(), command.keys().next()),
            TableAction::Ingest(content) => write!(f, "ingest {content}"),
        }
    }
}
