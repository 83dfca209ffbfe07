//! The cluster's metrics over the last hours, in memory.

use std::collections::VecDeque;

use base::Timings;
use serde::Serialize;
use serde_json::{Value, json};

use crate::sampler::Counters;

pub const RETENTION_MS: u64 = 6 * 3600 * 1000;
/// The shortest slot. With shorter timings, a slot averages several points and the history is shorter.
const INTERVAL_MS: u64 = Timings::DEFAULT.dashboard_poll.as_millis() as u64;

/// Consecutive time slots of equal length.
#[derive(Clone, Copy, Serialize)]
pub struct Timeline {
    start_ms: u64,
    step_ms: u64,
    slots: u64,
}

impl Timeline {
    /// Covers `seconds`, up to the slot that contains `end_ms`.
    pub fn new(end_ms: u64, seconds: u64) -> Timeline {
        let span_ms = seconds.clamp(60, RETENTION_MS / 1000) * 1000;
        // After 15 minutes, the heat map has one column per minute.
        let step_ms = match seconds {
            ..=300 => INTERVAL_MS,
            301..=900 => 2 * INTERVAL_MS,
            901..=7200 => 60_000,
            _ => 180_000,
        };
        let slots = span_ms / step_ms;
        Timeline {
            start_ms: (end_ms / step_ms + 1).saturating_sub(slots) * step_ms,
            step_ms,
            slots,
        }
    }

    /// Returns the items of each slot.
    pub fn group<T>(self, items: impl Iterator<Item = T>, time_ms: impl Fn(&T) -> u64) -> Vec<Vec<T>> {
        let mut slots: Vec<_> = (0..self.slots).map(|_| Vec::new()).collect();
        for item in items {
            let offset = time_ms(&item).checked_sub(self.start_ms);
            if let Some(slot) = offset.and_then(|offset| slots.get_mut((offset / self.step_ms) as usize)) {
                slot.push(item);
            }
        }
        slots
    }
}

/// The sum over all nodes in one interval.
#[derive(Default)]
pub struct Point {
    pub time_ms: u64,
    pub rates: Counters,
    pub disk_used: u64,
}

#[derive(Default)]
pub struct History(VecDeque<Point>);

impl History {
    pub fn push(&mut self, point: Point) {
        if self.0.len() as u64 == RETENTION_MS / INTERVAL_MS {
            self.0.pop_front();
        }
        self.0.push_back(point);
    }

    /// One entry per slot, or null where nothing was collected.
    pub fn series(&self, timeline: Timeline) -> Vec<Value> {
        let slots = timeline.group(self.0.iter(), |point| point.time_ms);
        slots.iter().map(|points| summarize(points)).collect()
    }
}

/// Quantiles come from the merged histograms, because quantiles cannot be averaged.
fn summarize(points: &[&Point]) -> Value {
    let Some(last) = points.last() else { return Value::Null };
    let mut mean = Counters::default();
    points
        .iter()
        .for_each(|point| mean.add(&point.rates, 1.0 / points.len() as f64));
    json!({
        "reads": mean.reads.count(),
        "writes": mean.writes.count(),
        "read_p50": mean.reads.quantile(0.5),
        "read_p99": mean.reads.quantile(0.99),
        "write_p50": mean.writes.quantile(0.5),
        "write_p99": mean.writes.quantile(0.99),
        "log_p50": mean.log_writes.quantile(0.5),
        "log_p99": mean.log_writes.quantile(0.99),
        "region_errors": mean.region_errors,
        "key_errors": mean.key_errors,
        "other_errors": mean.other_errors,
        "disk_used": last.disk_used,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_average_their_points_and_leave_gaps_empty() {
        let mut history = History::default();
        for (time_ms, key_errors) in [
            (5, 9.0),
            (7_080_000, 1.0),
            (7_200_000, 2.0),
            (7_205_000, 4.0),
            (9_000_000, 9.0),
        ] {
            history.push(Point {
                time_ms,
                rates: Counters {
                    key_errors,
                    ..Counters::default()
                },
                disk_used: 0,
            });
        }
        let series = history.series(Timeline::new(7_205_000, 3600));
        let errors: Vec<_> = series.iter().map(|point| point["key_errors"].as_f64()).collect();
        assert_eq!(errors[57..], [Some(1.0), None, Some(3.0)]);
        assert!(errors[..57].iter().all(Option::is_none));
    }
}
