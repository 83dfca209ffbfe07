//! Reads the latest values of one replica without a quorum, so that an operator can save them before a recovery.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base::{RegionId, Ts, WallTime, codec};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{RegionSnapshot, RegionView};
use proto::ferrite_rescue::scan_replica_answer::Pair;
use proto::ferrite_rescue::{ScanReplicaAnswer, ScanReplicaRequest};
use raftstore::region;
use raftstore::shell::RaftStore;
use storage::ApiVersion;
use storage::raw::api;
use txn::mvcc::{self, ChangeSink, Locks, Version};

/// A page ends when this much has been read.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Default)]
struct Page {
    answer: ScanReplicaAnswer,
    bytes: usize,
}

/// Returns the first page of the request's range. Blocks.
pub(super) fn page(raft: &RaftStore, api: ApiVersion, request: &ScanReplicaRequest) -> Result<ScanReplicaAnswer> {
    let (id, snapshot) = (RegionId(request.region_id), raft.engine().snapshot());
    // These checks follow the snapshot, so that they notice whatever has begun to delete its data.
    let region = raft
        .replica(id)
        .filter(|region| region::epoch(region).version == request.version);
    let view = RegionView::new(
        snapshot,
        Arc::new(region.context("the replica has changed its range, or is gone")?),
        0,
    );
    let truncated = raft.raft_log().peek(id).map_or(0, |(state, _)| state.truncated_index);
    ensure!(view.applied()? >= truncated, "the replica is installing a Raft snapshot");
    let mut page = Page::default();
    if request.is_txn {
        page.read_txn(&view, &request.start, &request.end)?;
    } else {
        page.read_raw(&view, api, &request.start, &request.end)?;
    }
    Ok(page.answer)
}

impl Page {
    fn read_raw(&mut self, view: &RegionView, version: ApiVersion, start: &[u8], end: &[u8]) -> Result<()> {
        let mut cursor = view.cursor(Cf::RawDefault, start, end)?;
        while let Some((key, stored)) = cursor.next()? {
            if self.bytes >= PAGE_BYTES {
                self.answer.next = key;
                break;
            }
            self.bytes += size_of::<Pair>() + key.len() + stored.len();
            if let Some(value) = api::decode_value(version, stored, WallTime(0))? {
                self.answer.pairs.push(Pair {
                    key: api::user_key(version, key)?,
                    value: value.user,
                    expires_at: value.expiry,
                });
            }
        }
        Ok(())
    }

    fn read_txn(&mut self, view: &RegionView, start: &[u8], end: &[u8]) -> Result<()> {
        let next = mvcc::scan_changes(view, (start, end), (Ts(0), Ts::MAX), self)?;
        for pair in &mut self.answer.pairs {
            pair.key = codec::decode_bytes(&pair.key)?.0.into();
        }
        let in_memory = BTreeMap::new();
        let mut locks = Locks::open(view, &in_memory, start, next.as_deref().unwrap_or(end))?;
        while locks.next()?.is_some() {
            self.answer.locks += 1;
        }
        self.answer.next = next.clone().unwrap_or_default();
        Ok(())
    }
}

impl ChangeSink for Page {
    fn proceed(&mut self, scanned_bytes: usize) -> bool {
        self.bytes += scanned_bytes;
        self.bytes < PAGE_BYTES
    }

    fn on_change(&mut self, version: Version) {
        let Some(value) = version.value else { return };
        self.bytes += size_of::<Pair>() + value.len();
        self.answer.pairs.push(Pair {
            key: Bytes::copy_from_slice(version.key),
            value: Bytes::copy_from_slice(value),
            expires_at: version.expires_at.seconds(),
        });
    }
}
