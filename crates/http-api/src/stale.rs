//! The text of a stale snapshot, with which later requests read the same recovery point through any node.
//!
//! It is `START.END.TS.STALE_TIME_MS`, with keys in hexadecimal, and with a time of 0 on a primary.

use client::{KeyRange, RecoveryPoint};

use crate::failure::Failure;
use crate::request::parse_ts;

pub fn format(point: &RecoveryPoint) -> String {
    let (start, end) = (hex::encode(&point.keys.start), hex::encode(&point.keys.end));
    format!("{start}.{end}.{}.{}", point.ts.0, point.stale_time_ms.unwrap_or(0))
}

pub fn parse(text: &str) -> Result<RecoveryPoint, Failure> {
    let point = || {
        let [start, end, ts, time_ms] = <[&str; 4]>::try_from(Vec::from_iter(text.splitn(4, '.'))).ok()?;
        Some(RecoveryPoint {
            keys: KeyRange::from(hex::decode(start).ok()?..hex::decode(end).ok()?),
            ts: parse_ts(ts).ok()?,
            stale_time_ms: Some(parse_ts(time_ms).ok()?.0).filter(|time| *time > 0),
        })
    };
    point().ok_or_else(|| Failure::invalid("expected a whole stale snapshot, from the operation `stale-snapshot`"))
}
