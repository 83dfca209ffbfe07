//! [`Board`]: the current round of a track, in PD's etcd store.
//!
//! Every write requires that the round is still the one that the writer has read. A paused process and a delayed request therefore
//! cannot disturb a later round.

use backup::log::track_name;
use backup::{Error, Result};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use proto::ferrite_backup::{LogRound, Span};

use crate::{Connections, lease};

/// Followed by the names of a schedule, a track, and one of the keys below.
const PREFIX: &str = "/ferrite/logs";
const ROUND: &str = "round";
/// Its version counts the round's files.
const FILES: &str = "progress/files";
/// Followed by the ID of a helper that has written its report.
const DONE: &str = "progress/done/";

pub struct Board<'a> {
    cluster: &'a Connections,
    prefix: String,
}

/// A round as it was read. Without one, the revision is zero.
#[derive(Default)]
pub struct Posted {
    pub round: LogRound,
    pub revision: i64,
    /// The helpers that have reported.
    pub done: Vec<u64>,
}

impl<'a> Board<'a> {
    pub fn new(cluster: &'a Connections, schedule: &str, track: &Span) -> Board<'a> {
        let prefix = format!("{PREFIX}/{schedule}/{}/", track_name(track));
        Board { cluster, prefix }
    }

    /// Leaves out what has not changed after the revision `known`.
    pub async fn read(&self, known: i64) -> Result<Posted> {
        let (key, range_end) = self.below("");
        let request = RangeRequest {
            key,
            range_end,
            min_mod_revision: known + 1,
            ..RangeRequest::default()
        };
        let range = async |channel| KvClient::new(channel).range(request.clone()).await;
        let mut posted = Posted::default();
        for pair in self.cluster.call_pd(range).await?.kvs {
            let name = String::from_utf8_lossy(&pair.key[self.prefix.len()..]);
            if name == ROUND {
                posted.round = LogRound::decode(pair.value.clone()).unwrap_or_default();
                posted.revision = pair.mod_revision;
            }
            posted
                .done
                .extend(name.strip_prefix(DONE).and_then(|id| id.parse::<u64>().ok()));
        }
        Ok(posted)
    }

    /// Replaces the current round. One without shares makes the helpers close their feeds.
    pub async fn post(&self, round: &LogRound) -> Result<Posted> {
        let (key, range_end) = self.below("progress/");
        let reset = Op::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            ..DeleteRangeRequest::default()
        });
        let ops = vec![reset, self.put(ROUND, round.encode_to_vec().into())];
        self.write(&self.read(0).await?, ops).await?;
        // The write's own result is wrong if it was sent twice.
        let posted = self.read(0).await?;
        if posted.round == *round {
            Ok(posted)
        } else {
            Err(Error::LeaseLost)
        }
    }

    /// Returns the number of a new change file, or `None` if the round was replaced. A repeated request skips a number.
    pub async fn next_file(&self, posted: &Posted) -> Result<Option<u32>> {
        let Some(Response::ResponsePut(put)) = self.write(posted, vec![self.put(FILES, Bytes::new())]).await? else {
            return Ok(None);
        };
        Ok(posted
            .round
            .first_file
            .checked_add(put.prev_kv.map_or(0, |pair| pair.version as u32)))
    }

    pub async fn set_done(&self, posted: &Posted, helper_id: u64) -> Result<()> {
        let done = self.put(&format!("{DONE}{helper_id}"), Bytes::new());
        self.write(posted, vec![done]).await.map(drop)
    }

    /// Returns the last response, or `None` if the round was replaced.
    async fn write(&self, posted: &Posted, ops: Vec<Op>) -> Result<Option<Response>> {
        let is_current = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: format!("{}{ROUND}", self.prefix).into(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::ModRevision(posted.revision)),
        };
        let request = TxnRequest {
            compare: vec![is_current],
            success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
            failure: Vec::new(),
        };
        let txn = async |channel| KvClient::new(channel).txn(request.clone()).await;
        Ok(self.cluster.call_pd(txn).await?.responses.pop().and_then(|op| op.response))
    }

    fn put(&self, name: &str, value: Bytes) -> Op {
        let key = format!("{}{name}", self.prefix).into();
        Op::RequestPut(PutRequest {
            key,
            value,
            prev_kv: name == FILES,
            ..PutRequest::default()
        })
    }

    fn below(&self, directory: &str) -> (Bytes, Bytes) {
        let range = base::KeyRange::prefix(format!("{}{directory}", self.prefix));
        (range.start, range.end)
    }
}

/// Deletes the rounds of a schedule whose runs have ended.
pub(crate) async fn forget_rounds(cluster: &Connections, schedule: &str) -> Result<()> {
    let range = base::KeyRange::prefix(format!("{PREFIX}/{schedule}/"));
    let request = DeleteRangeRequest {
        key: range.start,
        range_end: range.end,
        ..DeleteRangeRequest::default()
    };
    lease::transact(cluster, None, vec![Op::RequestDeleteRange(request)])
        .await
        .map(drop)
}
