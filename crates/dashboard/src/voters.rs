//! The stores on which regions have their voters. PD counts a rolled-back replica as a voter, so the health model checks the
//! quorums itself. That visits every region, so collectors ask only while a store is behind.

use std::collections::BTreeSet;

use bytes::Bytes;
use pd::{ClusterRequest, Handle, KeyRange, Reply};
use pd_server::service::ask;
use proto::metapb::PeerRole;

pub const LEADER_PATH: &str = "/pd/api/dashboard/voters";
/// Regions per request. Each request blocks lookups and heartbeats while it runs.
const PAGE: usize = 200;

/// The store ids of each region's voters. Regions on the same stores share an entry.
pub type VoterSets = BTreeSet<BTreeSet<u64>>;

/// Fails on a follower.
pub async fn read(pd: &Handle) -> Result<VoterSets, pd::Error> {
    let (mut sets, mut start) = (VoterSets::new(), Bytes::new());
    loop {
        let scan = ClusterRequest::Scan {
            ranges: vec![KeyRange {
                start,
                ..KeyRange::default()
            }],
            limit: Some(PAGE),
            no_gaps: false,
        };
        let Reply::Scanned(page) = ask(pd, scan).await? else {
            unreachable!("unexpected reply type");
        };
        for info in &page {
            let voters = info.region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
            sets.insert(voters.map(|peer| peer.store_id).collect());
        }
        match page.last() {
            Some(last) if !last.region.end_key.is_empty() => start = last.region.end_key.clone(),
            _ => return Ok(sets),
        }
    }
}
