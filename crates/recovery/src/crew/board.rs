//! [`Board`]: the keys in PD's etcd store through which the processes of a crew communicate, for one kind of data.
//!
//! | Key | Writer | Value |
//! |---|---|---|
//! | `helpers/ID` | That helper, once it is ready | Empty |
//! | `round`, `round/details` | The coordinator | The [`Round`], and what else its workers need |
//! | `progress/files` | Any process | Empty. Its version counts the round's files |
//! | `progress/notes/ID` | That process, while it works | The key that it has reached |
//! | `progress/done/ID` | That process | Its report |
//!
//! A new round deletes the progress. Writing either requires that the round is still the one that the writer has read, so a
//! paused process or a delayed request cannot disturb a later round.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use backup::{Result, span};
use base::{KeyRange, runtime};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use proto::ferrite_backup::Span;

use super::Round;
use crate::{Connections, lease};

const HELPERS: &str = "helpers/";
const ROUND: &str = "round";
const DETAILS: &str = "round/details";
const PROGRESS: &str = "progress/";
const FILES: &str = "progress/files";
const NOTES: &str = "progress/notes/";
const DONE: &str = "progress/done/";

pub struct Board<'a> {
    pub cluster: &'a Connections,
    /// Of the board's keys.
    pub prefix: String,
    /// The keys that are divided.
    pub span: Span,
    /// How often a process with a share looks for the next round, or for the reports.
    pub poll_interval: Duration,
}

/// The board as it was read.
#[derive(Default)]
pub struct Posted {
    pub round: Round,
    pub details: Bytes,
    /// Of the round, or zero without one.
    pub revision: i64,
    pub ready: Vec<u64>,
    pub notes: BTreeMap<u64, Bytes>,
    pub done: BTreeMap<u64, Bytes>,
}

/// The part of one process in one round.
pub struct Share<'a> {
    board: &'a Board<'a>,
    pub posted: &'a Posted,
    /// The helper's ID, or zero for the coordinator.
    pub id: u64,
    pub span: Span,
}

impl Board<'_> {
    pub(super) async fn read(&self) -> Result<Posted> {
        self.read_below("", false).await
    }

    /// Reads only the round's revision. Any change counts, because a recovery of PD can lower it.
    pub(super) async fn revision(&self) -> Result<i64> {
        Ok(self.read_below(ROUND, true).await?.revision)
    }

    /// Replaces the round that has this `revision`. Returns the current one, which differs if another process was faster.
    pub(super) async fn post(&self, revision: i64, round: &Round, details: Bytes) -> Result<Posted> {
        let ops = vec![
            delete(KeyRange::prefix(self.key(PROGRESS))),
            self.put(ROUND, round.encode_to_vec().into()),
            self.put(DETAILS, details),
        ];
        self.write(Some(revision), ops).await?;
        // The write's own result is wrong if it was sent twice.
        self.read().await
    }

    pub(super) async fn add_helper(&self, id: u64) -> Result<()> {
        let ready = self.put(&format!("{HELPERS}{id}"), Bytes::new());
        self.write(None, vec![ready]).await.map(drop)
    }

    pub(super) async fn remove_helper(&self, id: u64) -> Result<()> {
        let key = KeyRange::key(self.key(&format!("{HELPERS}{id}")));
        self.write(None, vec![delete(key)]).await.map(drop)
    }

    /// Other clients can write to PD's etcd store, so a round must not lead outside the divided keys or a log's directory.
    pub(super) fn share<'s>(&'s self, posted: &'s Posted, id: u64) -> Option<Share<'s>> {
        let Round { segment_id, shares, .. } = &posted.round;
        let is_plain = segment_id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        let own = shares.iter().find(|share| is_plain && share.helper_id == id)?;
        Some(Share {
            board: self,
            posted,
            id,
            span: span::select(&self.span, own.span.as_slice())?,
        })
    }

    async fn read_below(&self, directory: &str, keys_only: bool) -> Result<Posted> {
        let KeyRange { start, end } = KeyRange::prefix(self.key(directory));
        let request = RangeRequest {
            key: start,
            range_end: end,
            keys_only,
            ..RangeRequest::default()
        };
        let range = async |channel| KvClient::new(channel).range(request.clone()).await;
        let mut posted = Posted::default();
        for pair in self.cluster.call_pd(range).await?.kvs {
            let name = String::from_utf8_lossy(&pair.key[self.prefix.len()..]);
            let id_in = |directory| name.strip_prefix(directory)?.parse::<u64>().ok();
            if name == ROUND {
                (posted.round, posted.revision) = (Round::decode(pair.value).unwrap_or_default(), pair.mod_revision);
            } else if name == DETAILS {
                posted.details = pair.value;
            } else if let Some(id) = id_in(NOTES) {
                posted.notes.insert(id, pair.value);
            } else if let Some(id) = id_in(DONE) {
                posted.done.insert(id, pair.value);
            } else {
                posted.ready.extend(id_in(HELPERS));
            }
        }
        Ok(posted)
    }

    /// Returns the last response, or `None` if the round no longer has this `revision`.
    async fn write(&self, revision: Option<i64>, ops: Vec<Op>) -> Result<Option<Response>> {
        let is_current = revision.map(|revision| Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: self.key(ROUND),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::ModRevision(revision)),
        });
        let request = TxnRequest {
            compare: Vec::from_iter(is_current),
            success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
            failure: Vec::new(),
        };
        let txn = async |channel| KvClient::new(channel).txn(request.clone()).await;
        Ok(self.cluster.call_pd(txn).await?.responses.pop().and_then(|op| op.response))
    }

    fn put(&self, name: &str, value: Bytes) -> Op {
        Op::RequestPut(PutRequest {
            key: self.key(name),
            value,
            prev_kv: name == FILES,
            ..PutRequest::default()
        })
    }

    fn key(&self, name: &str) -> Bytes {
        format!("{}{name}", self.prefix).into()
    }
}

impl Share<'_> {
    /// Returns the number of a new file. A repeated request skips a number. If the round was replaced, it waits to be cancelled.
    pub async fn next_file(&self) -> Result<u32> {
        let Some(Response::ResponsePut(put)) = self.put(FILES, Bytes::new()).await? else {
            return std::future::pending().await;
        };
        let earlier = put.prev_kv.map_or(0, |pair| pair.version as u32);
        Ok(self.posted.round.first_file.saturating_add(earlier))
    }

    /// Keeps telling the coordinator below which key the work is done. Returns only an error.
    pub async fn keep_noting(&self, reached: &Cell<Option<Bytes>>) -> Result<()> {
        loop {
            runtime::sleep(self.board.cluster.timings().job_renewal).await;
            if let Some(key) = reached.take() {
                self.put(&format!("{NOTES}{}", self.id), key).await?;
            }
        }
    }

    pub(super) async fn set_done(&self, report: Bytes) -> Result<()> {
        self.put(&format!("{DONE}{}", self.id), report).await.map(drop)
    }

    async fn put(&self, name: &str, value: Bytes) -> Result<Option<Response>> {
        let put = self.board.put(name, value);
        self.board.write(Some(self.posted.revision), vec![put]).await
    }
}

/// Deletes the boards below `prefix`, whose processes have ended.
pub async fn forget_boards(cluster: &Connections, prefix: String) -> Result<()> {
    lease::transact(cluster, None, vec![delete(KeyRange::prefix(prefix))])
        .await
        .map(drop)
}

fn delete(KeyRange { start, end }: KeyRange) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest {
        key: start,
        range_end: end,
        ..DeleteRangeRequest::default()
    })
}
