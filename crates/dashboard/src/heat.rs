//! Load over the key space and time, from sampled keys.
//!
//! Each interval becomes a column of at most `2 * RESOLUTION + 1` key spans, in which a hot key keeps a span of its own. The rows
//! are chosen for each query, so the map follows the keys in use whether the cluster has one region or a million.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::history::{RETENTION_MS, Timeline};
use crate::keys;

const RESOLUTION: usize = 64;
const ROWS_MAX: usize = 48;
/// This many columns are kept as they are. Older ones are merged in groups of [`MERGED`].
const RECENT_MAX: usize = 192;
const MERGED: usize = 12;
const HOT_MAX: usize = 10;
/// A key with fewer samples may have been drawn by chance.
const HOT_SAMPLES_MIN: u32 = 4;

type Key = Arc<[u8]>;

/// Keys read, keys written and bytes, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    pub reads: f32,
    pub writes: f32,
    pub bytes: f32,
}

impl Load {
    fn keys(self) -> f32 {
        self.reads + self.writes
    }

    fn add(&mut self, other: Load, factor: f32) {
        self.reads += other.reads * factor;
        self.writes += other.writes * factor;
        self.bytes += other.bytes * factor;
    }
}

/// The load of one sampled key.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct KeyLoad {
    pub hex: String,
    pub region: u64,
    pub samples: u32,
    pub load: Load,
}

#[derive(Clone, Serialize)]
pub struct HotSpot {
    region: u64,
    /// `None` for a whole region.
    key: Option<String>,
    load: Load,
    /// Of the cluster's load.
    share: f32,
}

/// The keys from `first` to `last`, inclusive.
#[derive(Clone)]
struct Span {
    first: Key,
    last: Key,
    load: Load,
}

struct Column {
    time_ms: u64,
    /// The intervals that the loads are summed over.
    intervals: usize,
    spans: Vec<Span>,
}

#[derive(Default)]
pub struct Heat {
    old: VecDeque<Column>,
    recent: VecDeque<Column>,
    hot_regions: Vec<HotSpot>,
    hot_keys: Vec<HotSpot>,
}

#[derive(Serialize)]
pub struct HeatMap {
    timeline: Timeline,
    rows: Vec<Row>,
    /// Reads, writes and bytes for each row. A column without data is empty.
    columns: Vec<Vec<[f32; 3]>>,
    hot_regions: Vec<HotSpot>,
    hot_keys: Vec<HotSpot>,
}

#[derive(Serialize)]
struct Row {
    start_key: String,
    start_hex: String,
}

impl Heat {
    pub fn push(&mut self, time_ms: u64, sampled: &[KeyLoad]) {
        self.find_hot_spots(sampled);
        let span = |sample: &KeyLoad| {
            let key: Key = hex::decode(&sample.hex).ok()?.into();
            Some(Span {
                first: key.clone(),
                last: key,
                load: sample.load,
            })
        };
        let spans = compress(sampled.iter().filter_map(span).collect());
        self.recent.push_back(Column {
            time_ms,
            intervals: 1,
            spans,
        });
        if self.recent.len() == RECENT_MAX + MERGED {
            let time_ms = self.recent[MERGED / 2].time_ms;
            let spans = compress(self.recent.drain(..MERGED).flat_map(|column| column.spans).collect());
            self.old.push_back(Column {
                time_ms,
                intervals: MERGED,
                spans,
            });
        }
        self.old.retain(|column| time_ms.abs_diff(column.time_ms) <= RETENTION_MS);
    }

    /// `boundaries` are region keys in hexadecimal. They give rows to the parts of the key space that have data but no load.
    pub fn map(&self, timeline: Timeline, boundaries: &[String]) -> HeatMap {
        let slots = timeline.group(self.old.iter().chain(&self.recent), |column| column.time_ms);
        let spans = slots.iter().flatten().flat_map(|column| &column.spans);
        let mut starts = evenly(sorted(spans.map(|span| span.first.clone()).collect()), ROWS_MAX);
        starts.extend(boundaries.iter().filter_map(|key| hex::decode(key).ok().map(Key::from)));
        let starts = sorted(starts);
        let row = |key: &Key| Row {
            start_key: keys::region_key(key),
            start_hex: hex::encode(key),
        };
        HeatMap {
            timeline,
            rows: starts.iter().map(row).collect(),
            columns: slots.iter().map(|columns| cells(columns, &starts)).collect(),
            hot_regions: self.hot_regions.clone(),
            hot_keys: self.hot_keys.clone(),
        }
    }

    fn find_hot_spots(&mut self, sampled: &[KeyLoad]) {
        let (mut regions, mut keys) = (BTreeMap::<_, Load>::new(), BTreeMap::<_, Load>::new());
        for sample in sampled {
            regions.entry((sample.region, None)).or_default().add(sample.load, 1.0);
            if sample.samples >= HOT_SAMPLES_MIN {
                let key = hex::decode(&sample.hex).ok().map(|key| keys::region_key(&key));
                keys.entry((sample.region, key)).or_default().add(sample.load, 1.0);
            }
        }
        let total: f32 = regions.values().map(|load| load.keys()).sum();
        [self.hot_regions, self.hot_keys] = [regions, keys].map(|loads| {
            let spots = loads.into_iter().map(|((region, key), load)| HotSpot {
                region,
                key,
                load,
                share: load.keys() / total,
            });
            let mut spots: Vec<_> = spots.collect();
            spots.sort_by(|a, b| b.share.total_cmp(&a.share));
            spots.into_iter().take(HOT_MAX).collect()
        });
    }
}

/// Picks at most `count` evenly spaced items, starting with the first.
pub fn evenly<T: Clone>(items: Vec<T>, count: usize) -> Vec<T> {
    let count = count.min(items.len());
    (0..count).map(|index| items[index * items.len() / count].clone()).collect()
}

fn sorted(mut keys: Vec<Key>) -> Vec<Key> {
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Merges neighbors while their load stays below an equal share.
fn compress(mut spans: Vec<Span>) -> Vec<Span> {
    spans.sort_unstable_by(|a, b| (&a.first, &a.last).cmp(&(&b.first, &b.last)));
    let share = spans.iter().map(|span| span.load.keys()).sum::<f32>() / RESOLUTION as f32;
    spans.dedup_by(|next, kept| {
        let merges = kept.first == next.last || kept.load.keys() + next.load.keys() <= share;
        if merges {
            kept.load.add(next.load, 1.0);
            kept.last = (&kept.last).max(&next.last).clone();
        }
        merges
    });
    spans.shrink_to_fit();
    spans
}

/// The mean load of each row. A span that covers several rows is divided equally among them.
fn cells(columns: &[&Column], starts: &[Key]) -> Vec<[f32; 3]> {
    if columns.is_empty() {
        return Vec::new();
    }
    let intervals: usize = columns.iter().map(|column| column.intervals).sum();
    let row_of = |key: &Key| starts.partition_point(|start| start <= key) - 1;
    let mut rows = vec![Load::default(); starts.len()];
    for span in columns.iter().flat_map(|column| &column.spans) {
        let covered = &mut rows[row_of(&span.first)..=row_of(&span.last)];
        let factor = 1.0 / (covered.len() * intervals) as f32;
        covered.iter_mut().for_each(|row| row.add(span.load, factor));
    }
    rows.iter()
        .map(|load| [load.reads, load.writes, load.bytes].map(|rate| (rate * 10.0).round() / 10.0))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(region: u64, samples: u32) -> KeyLoad {
        let load = Load {
            reads: samples as f32,
            ..Load::default()
        };
        KeyLoad {
            hex: hex::encode(format!("key{region:06}")),
            region,
            samples,
            load,
        }
    }

    #[test]
    fn hot_key_stands_out_among_100_000_regions() {
        let sampled: Vec<_> = (0..100_000)
            .map(|region| sample(region, if region == 777 { 25_001 } else { 1 }))
            .collect();
        let mut heat = Heat::default();
        heat.push(1_000_000, &sampled);
        assert!(heat.recent[0].spans.len() <= 2 * RESOLUTION + 1);
        let map = heat.map(Timeline::new(1_000_000, 300), &[]);
        assert_eq!((map.hot_keys.len(), map.hot_keys[0].key.as_deref()), (1, Some("key000777")));
        assert_eq!((map.hot_regions.len(), map.hot_regions[0].region), (HOT_MAX, 777));
        let column = map.columns.last().unwrap();
        let row = map
            .rows
            .iter()
            .rposition(|row| row.start_key.as_str() <= "key000777")
            .unwrap();
        assert!(column[row][0] >= 25_001.0 && map.rows.len() <= ROWS_MAX);
        assert!((column.iter().map(|cell| cell[0]).sum::<f32>() - 125_000.0).abs() < 10.0);
    }

    #[test]
    fn old_columns_keep_their_rate_until_they_expire() {
        let (mut heat, end) = (Heat::default(), 2 * RETENTION_MS);
        (0..=end).step_by(5000).for_each(|time| heat.push(time, &[sample(1, 7)]));
        assert!(heat.old.len() + heat.recent.len() < 600);
        for seconds in [300, 900, 3600, 21_600] {
            let map = heat.map(Timeline::new(end, seconds), &[]);
            assert!(
                map.columns.iter().all(|column| column[..] == [[7.0, 0.0, 0.0]]),
                "{seconds} s"
            );
        }
    }
}
