//! The text of a stale snapshot, with which later requests read the same recovery point through any node.
//!
//! It is `CLUSTER_ID.START.END.TS.STALE_TIME_MS`, with keys in hexadecimal, and with a time of 0 on a primary. The stores trust the
//! timestamp, which is no recovery point in another standby of the same keys.

use client::{KeyRange, RecoveryPoint};

use crate::failure::Failure;
use crate::request::parse_ts;

#[derive(Debug)]
pub struct StaleSnapshot {
    pub cluster_id: u64,
    pub point: RecoveryPoint,
}

pub fn format(StaleSnapshot { cluster_id, point }: &StaleSnapshot) -> String {
    let (start, end) = (hex::encode(&point.keys.start), hex::encode(&point.keys.end));
    format!(
        "{cluster_id}.{start}.{end}.{}.{}",
        point.ts.0,
        point.stale_time_ms.unwrap_or(0)
    )
}

pub fn parse(text: &str) -> Result<StaleSnapshot, Failure> {
    let snapshot = || {
        let [cluster_id, start, end, ts, time_ms] = <[&str; 5]>::try_from(Vec::from_iter(text.splitn(5, '.'))).ok()?;
        let point = RecoveryPoint {
            keys: KeyRange::from(hex::decode(start).ok()?..hex::decode(end).ok()?),
            ts: parse_ts(ts).ok()?,
            stale_time_ms: Some(parse_ts(time_ms).ok()?.0).filter(|time| *time > 0),
        };
        let cluster_id = cluster_id.parse().ok()?;
        Some(StaleSnapshot { cluster_id, point })
    };
    snapshot().ok_or_else(|| Failure::invalid("expected a whole stale snapshot, from the operation `stale-snapshot`"))
}
