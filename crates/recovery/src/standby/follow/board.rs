//! [`Board`]: the etcd keys in the target through which a follower and its helpers communicate, for one kind of data.
//!
//! | Key | Writer | Value |
//! |---|---|---|
//! | `goals/OWNER` | The follower | [`StandbyGoal`] |
//! | `parts/OWNER/HELPER` | The follower, before the first goal | [`StandbyPart`] |
//! | `reports/HELPER` | That helper | [`StandbyReport`] |
//!
//! `OWNER` is the owner of the write fence, and only the highest one counts. So a follower that was replaced disturbs nothing. A
//! delayed write can bring back an earlier goal or report. Those are still true, and both sides repeat theirs.

use std::collections::BTreeMap;
use std::time::Duration;

use backup::Result;
use base::Ts;
use client::KeyRange;
use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use proto::ferrite_backup::{StandbyGoal, StandbyPart, StandbyReport};

use crate::lease::{delete, transact};
use crate::transfer::Dataset;

/// How often a process looks for the next goal, or for the reports on one. A round takes about twice this longer.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The keys in parts and reports are shortened to this.
pub const KEY_BYTES_MAX: usize = 256;

#[derive(Clone, Copy)]
pub struct Board<'a>(pub &'a Dataset);

impl Board<'_> {
    pub async fn goal(self) -> Result<Option<StandbyGoal>> {
        Ok(self.list("goals/").await?.into_values().next_back())
    }

    pub async fn set_goal(self, goal: StandbyGoal) -> Result<()> {
        self.put(&format!("goals/{:020}", goal.fence_owner), &goal).await
    }

    pub async fn part(self, fence_owner: u64, helper: u64) -> Result<Option<StandbyPart>> {
        Ok(self.list(&format!("parts/{fence_owner:020}/")).await?.remove(&helper))
    }

    pub async fn assign(self, helper: u64, part: &StandbyPart) -> Result<()> {
        self.put(&format!("parts/{:020}/{helper}", part.fence_owner), part).await
    }

    /// Deletes the goals and parts of earlier owners, which stops their helpers.
    pub async fn clear_before(self, Ts(owner): Ts) -> Result<()> {
        let below = |directory: &str| {
            Op::RequestDeleteRange(DeleteRangeRequest {
                key: self.key(directory).into(),
                range_end: self.key(&format!("{directory}{owner:020}")).into(),
                ..DeleteRangeRequest::default()
            })
        };
        self.write(vec![below("goals/"), below("parts/")]).await
    }

    pub async fn reports(self) -> Result<BTreeMap<u64, StandbyReport>> {
        self.list("reports/").await
    }

    pub async fn report(self, helper: u64, report: &StandbyReport) -> Result<()> {
        self.put(&format!("reports/{helper}"), report).await
    }

    pub async fn remove_report(self, helper: u64) -> Result<()> {
        self.write(vec![delete(&self.key("reports/"), &helper.to_string())]).await
    }

    /// Returns the values by the numbers that name them. Invalid ones are skipped.
    async fn list<M: Message + Default>(self, directory: &str) -> Result<BTreeMap<u64, M>> {
        let KeyRange { start, end } = KeyRange::prefix(self.key(directory));
        let request = RangeRequest {
            key: start.clone(),
            range_end: end,
            ..RangeRequest::default()
        };
        let range = async |channel| KvClient::new(channel).range(request.clone()).await;
        let pairs = self.0.connections.call_pd(range).await?.kvs.into_iter();
        let entries = pairs.filter_map(|pair| {
            let number: u64 = str::from_utf8(pair.key.get(start.len()..)?).ok()?.parse().ok()?;
            Some((number, M::decode(pair.value).ok()?))
        });
        Ok(entries.collect())
    }

    async fn put(self, name: &str, value: &impl Message) -> Result<()> {
        let put = PutRequest {
            key: self.key(name).into(),
            value: value.encode_to_vec().into(),
            ..PutRequest::default()
        };
        self.write(vec![Op::RequestPut(put)]).await
    }

    async fn write(self, ops: Vec<Op>) -> Result<()> {
        transact(&self.0.connections, None, ops).await.map(drop)
    }

    fn key(self, name: &str) -> String {
        let data = if self.0.is_txn() { "txn" } else { "raw" };
        format!("/ferrite/standby/{data}/{name}")
    }
}
