//! The data of TiDB's `TIDB_HOT_REGIONS_HISTORY`. A member samples the hottest regions while it leads, and keeps the samples in
//! memory.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get};
use base::WallTime;
use bytes::Bytes;
use parking_lot::Mutex;
use pd::schedule::hot::Rates;
use pd::{ClusterRequest, Handle, Lookup, RegionInfo, Reply};
use proto::metapb::PeerRole;
use serde::{Deserialize, Serialize};

use crate::service::ask;

/// Regions report their load at this interval by default.
const SAMPLE_EVERY: Duration = Duration::from_secs(60);
const REGIONS_PER_SAMPLE: usize = 16;
/// About 13 hours of full samples with three replicas.
const ROWS_MAX: usize = 50_000;

/// Oldest first.
type History = Mutex<VecDeque<Row>>;

/// The read or write load of one replica, per second.
#[derive(Clone, Serialize)]
struct Row {
    /// Milliseconds since 1970.
    update_time: i64,
    region_id: u64,
    store_id: u64,
    peer_id: u64,
    is_leader: bool,
    is_learner: bool,
    hot_region_type: &'static str,
    flow_bytes: u64,
    key_rate: u64,
    #[serde(serialize_with = "upper_hex")]
    start_key: Bytes,
    #[serde(serialize_with = "upper_hex")]
    end_key: Bytes,
}

#[derive(Serialize)]
struct Found {
    history_hot_region: Vec<Row>,
}

/// An empty list matches everything.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Filter {
    start_time: i64,
    end_time: Option<i64>,
    region_ids: Vec<u64>,
    store_ids: Vec<u64>,
    peer_ids: Vec<u64>,
    is_leaders: Vec<bool>,
    is_learners: Vec<bool>,
    hot_region_type: Vec<String>,
}

impl Filter {
    fn matches(&self, row: &Row) -> bool {
        fn allows<T: PartialEq<V>, V>(list: &[T], value: V) -> bool {
            list.is_empty() || list.iter().any(|allowed| *allowed == value)
        }
        (self.start_time..=self.end_time.unwrap_or(i64::MAX)).contains(&row.update_time)
            && allows(&self.region_ids, row.region_id)
            && allows(&self.store_ids, row.store_id)
            && allows(&self.peer_ids, row.peer_id)
            && allows(&self.is_leaders, row.is_leader)
            && allows(&self.is_learners, row.is_learner)
            && allows(&self.hot_region_type, row.hot_region_type)
    }
}

/// Samples until the route is dropped.
pub fn start(handle: Handle) -> MethodRouter {
    let history = Arc::new(History::default());
    tokio::spawn(keep_sampling(handle, Arc::downgrade(&history)));
    let limit = axum::extract::DefaultBodyLimit::max(16 << 10);
    get(search).layer(limit).with_state(history)
}

async fn search(State(history): State<Arc<History>>, body: Bytes) -> Result<Json<Found>, (StatusCode, Json<String>)> {
    let filter: Filter = if body.is_empty() {
        Filter::default()
    } else {
        serde_json::from_slice(&body).map_err(|error| (StatusCode::BAD_REQUEST, Json(error.to_string())))?
    };
    let history_hot_region = history.lock().iter().filter(|row| filter.matches(row)).cloned().collect();
    Ok(Json(Found { history_hot_region }))
}

async fn keep_sampling(handle: Handle, history: Weak<History>) {
    loop {
        tokio::time::sleep(SAMPLE_EVERY).await;
        let Some(history) = history.upgrade() else { return };
        let rows = sample(&handle).await;
        let mut history = history.lock();
        history.extend(rows);
        let excess = history.len().saturating_sub(ROWS_MAX);
        history.drain(..excess);
    }
}

/// Empty unless this member leads.
async fn sample(handle: &Handle) -> Vec<Row> {
    let limit = REGIONS_PER_SAMPLE;
    let Ok(Reply::Hot(hot)) = ask(handle, ClusterRequest::Hot { limit }).await else {
        return Vec::new();
    };
    let lookups = hot.regions.iter().map(|(region, ..)| Lookup::Id(*region)).collect();
    let Ok(Reply::Regions(infos)) = ask(handle, ClusterRequest::Regions(lookups)).await else {
        return Vec::new();
    };
    let now = WallTime::now();
    let regions = hot.regions.iter().zip(&infos);
    regions
        .filter_map(|((.., rates), info)| Some(rows(now, info.as_ref()?, rates)))
        .flatten()
        .collect()
}

/// Every replica writes, but only the leader reports reads.
fn rows(now: WallTime, info: &RegionInfo, rates: &Rates) -> Vec<Row> {
    let reads = [(&info.leader, "read", rates.read_bytes, rates.read_keys)];
    let writes = info
        .region
        .peers
        .iter()
        .map(|peer| (peer, "write", rates.written_bytes, rates.written_keys));
    let rows = writes.chain(reads).map(|(peer, hot_region_type, flow_bytes, key_rate)| Row {
        update_time: now.0 as i64,
        region_id: info.region.id,
        store_id: peer.store_id,
        peer_id: peer.id,
        is_leader: peer.id == info.leader.id,
        is_learner: peer.role() == PeerRole::Learner,
        hot_region_type,
        flow_bytes,
        key_rate,
        start_key: info.region.start_key.clone(),
        end_key: info.region.end_key.clone(),
    });
    rows.filter(|row| row.flow_bytes > 0 || row.key_rate > 0).collect()
}

fn upper_hex<S: serde::Serializer>(key: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{key:X}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn samples_are_filtered() {
        let region = test_pd::region(10, b"\x0a", b"\xff", 1);
        let info = RegionInfo {
            leader: region.peers[0],
            region,
            ..RegionInfo::default()
        };
        let writes = Rates {
            written_bytes: 7,
            ..Rates::default()
        };
        let both = Rates { read_keys: 9, ..writes };
        let samples = [rows(WallTime(1000), &info, &writes), rows(WallTime(2000), &info, &both)];
        let history = Arc::new(History::new(samples.concat().into()));
        let find = async |filter: &'static str| search(State(history.clone()), filter.into()).await;
        for (filter, count) in [
            ("", 3),
            (r#"{"start_time": 1001, "region_ids": [10]}"#, 2),
            (r#"{"end_time": 1000}"#, 1),
            (r#"{"hot_region_type": ["read"]}"#, 1),
            (r#"{"is_leaders": [false]}"#, 0),
        ] {
            assert_eq!(find(filter).await.unwrap().history_hot_region.len(), count, "{filter}");
        }
        assert!(find("{").await.is_err());
        assert_eq!(serde_json::to_value(&samples[0][0]).unwrap()["start_key"], "0A");
    }
}
