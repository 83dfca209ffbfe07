//! The marks in PD's etcd store: those of each claim on a directory, and the lineage of the cluster's backups.

use backup::Result;
use base::clock_map::JumpCause;
use base::{Ts, runtime};
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{Compare, PutRequest, RangeRequest};
use proto::ferrite_backup::{Mark, Marks};
use proto::identity::{CLAIMS, LINEAGE, MOVED};

use crate::Connections;
use crate::lease::{delete, transact};

/// Of one key. A claim needs one for each writer that is between PD and the directory.
const MARKS_MAX: usize = 256;

/// Returns the marks of the cluster's latest backups.
pub async fn lineage(connections: &Connections) -> Result<Marks> {
    Ok(read_lineage(connections).await?.0)
}

/// Adds the mark of a new backup, and returns the lineage that ends with it.
pub async fn extend_lineage(connections: &Connections) -> Result<Marks> {
    loop {
        let (mut lineage, revision) = read_lineage(connections).await?;
        // The timestamp follows the read, so each lineage has all marks that are older than its last.
        if let Some(dropped) = push(&mut lineage, new(connections).await?) {
            lineage.raise_floor(dropped.ts);
        }
        if replace(connections, LINEAGE, revision, &lineage).await? {
            return Ok(lineage);
        }
    }
}

/// Records that the cluster at its new addresses is the original, and not a copy.
pub async fn confirm_move(connections: &Connections) -> Result<()> {
    transact(connections, None, vec![delete(MOVED, "")]).await.map(drop)
}

/// Returns true if the claim is older than a move that the operator has not confirmed.
pub(super) async fn is_suspended(connections: &Connections, claim: u64) -> Result<bool> {
    let (_, moved) = read(connections, MOVED).await?;
    Ok(moved > 0 && read(connections, &key_of(claim)).await?.1 < moved)
}

pub(super) async fn of_claim(connections: &Connections, claim: u64) -> Result<Marks> {
    Ok(read(connections, &key_of(claim)).await?.0)
}

/// Returns the new marks. `change` is repeated if another writer was faster.
pub(super) async fn update_claim(connections: &Connections, claim: u64, change: impl Fn(&mut Marks)) -> Result<Marks> {
    let key = key_of(claim);
    loop {
        let (mut marks, revision) = read(connections, &key).await?;
        change(&mut marks);
        if replace(connections, &key, revision, &marks).await? {
            return Ok(marks);
        }
    }
}

/// Returns the timestamp up to which a recovery of PD may have lost marks, or zero.
pub(super) async fn lost_until(connections: &Connections) -> Result<u64> {
    let clock = connections.clock_map().await?;
    let recovery = clock.jumps().iter().rfind(|jump| jump.cause == JumpCause::Recovery);
    Ok(recovery.map_or(0, |jump| Ts::compose(jump.from_ms, 0).0))
}

pub(super) async fn new(connections: &Connections) -> Result<Mark> {
    let (Ts(ts), token) = (connections.timestamp().await?, runtime::random());
    Ok(Mark { ts, token })
}

/// Returns the oldest mark if it had to make room.
pub(super) fn push(known: &mut Marks, mark: Mark) -> Option<Mark> {
    known.marks.push(mark);
    (known.marks.len() > MARKS_MAX).then(|| known.marks.remove(0))
}

fn key_of(claim: u64) -> String {
    format!("{CLAIMS}{claim:016x}")
}

async fn read_lineage(connections: &Connections) -> Result<(Marks, i64)> {
    let (mut lineage, revision) = read(connections, LINEAGE).await?;
    lineage.raise_floor(lost_until(connections).await?);
    Ok((lineage, revision))
}

/// Also returns the revision of the key's last change, or zero if it is absent.
pub(super) async fn read(connections: &Connections, key: &str) -> Result<(Marks, i64)> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    };
    let range = async |channel| KvClient::new(channel).range(request.clone()).await;
    let pair = connections.call_pd(range).await?.kvs.pop().unwrap_or_default();
    Ok((Marks::decode(pair.value).unwrap_or_default(), pair.mod_revision))
}

/// Returns false if the key has changed since `revision`.
async fn replace(connections: &Connections, key: &str, revision: i64, marks: &Marks) -> Result<bool> {
    let put = PutRequest {
        key: key.to_owned().into(),
        value: marks.encode_to_vec().into(),
        ..PutRequest::default()
    };
    let is_unchanged = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: put.key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    transact(connections, is_unchanged, vec![Op::RequestPut(put)]).await
}
