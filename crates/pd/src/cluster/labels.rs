//! Region label rules, which attach labels to key ranges. TiDB stores table attributes in them, and importers pause scheduling.
//!
//! PD acts on two labels. `schedule=deny` stops balancing and merging, but not replica repair. `merge_option=deny` stops merging.
//! Regions are split at the boundaries of rules that have a permanent label, and are never merged across them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use bytes::Bytes;
use prost::Message;
use proto::ferrite_pd::{LabelPatch, LabelRule, RegionLabel};
use proto::metapb::Region;

use crate::Error;
use crate::cluster::regions::{ends_after, invalid_reason};

/// Limits on all rules together. A TiDB table has one range per partition, and up to 8,192 partitions.
const RANGES_MAX: usize = 16_384;
const BYTES_MAX: usize = 2 << 20;

/// The label rules in the replicated state, by id.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LabelRules(BTreeMap<String, LabelRule>);

impl LabelRules {
    pub fn new(rules: impl IntoIterator<Item = LabelRule>) -> LabelRules {
        LabelRules(rules.into_iter().map(|rule| (rule.id.clone(), rule)).collect())
    }

    /// The rules without their expired labels. A rule expires with its last label.
    pub fn live(&self, now_seconds: u64) -> impl Iterator<Item = LabelRule> {
        self.0.values().cloned().filter_map(move |mut rule| {
            rule.labels.retain(|label| expiry(label) > now_seconds);
            (!rule.labels.is_empty()).then_some(rule)
        })
    }

    /// Applies the whole patch or nothing.
    pub fn apply(&mut self, patch: &LabelPatch) -> Result<(), Error> {
        let LabelRules(mut rules) = LabelRules::new(self.live(patch.now_seconds));
        for id in &patch.deletes {
            rules.remove(id);
        }
        for mut rule in patch.sets.iter().cloned() {
            check(&rule)?;
            for label in &mut rule.labels {
                label.start_seconds = patch.now_seconds;
            }
            rules.insert(rule.id.clone(), rule);
        }
        let ranges: usize = rules.values().map(|rule| rule.ranges.len()).sum();
        let bytes: usize = rules.values().map(Message::encoded_len).sum();
        if ranges > RANGES_MAX || bytes > BYTES_MAX {
            return Err(invalid_reason(format!(
                "label rules would have {ranges} key ranges and {bytes} bytes; the limits are {RANGES_MAX} and {BYTES_MAX}"
            )));
        }
        self.0 = rules;
        Ok(())
    }
}

/// The start and end keys of a rule's ranges.
pub(crate) fn boundaries(rule: &LabelRule) -> impl Iterator<Item = &Bytes> {
    rule.ranges.iter().flat_map(|range| [&range.start_key, &range.end_key])
}

fn expiry(label: &RegionLabel) -> u64 {
    match label.ttl_seconds {
        0 => u64::MAX,
        ttl => label.start_seconds.saturating_add(ttl),
    }
}

fn check(rule: &LabelRule) -> Result<(), Error> {
    let problem = if rule.id.is_empty() {
        "has no id"
    } else if rule.labels.is_empty() || rule.ranges.is_empty() {
        "requires at least one label and one key range"
    } else if rule.labels.iter().any(|label| label.key.is_empty() || label.value.is_empty()) {
        "has a label with an empty key or value"
    } else if !rule.ranges.iter().all(|range| ends_after(&range.end_key, &range.start_key)) {
        "has a range whose end key is not greater than its start key"
    } else {
        return Ok(());
    };
    Err(invalid_reason(format!("label rule {:?} {problem}", rule.id)))
}

/// Label rules, indexed by key for the schedulers. The default value is stale: call [`LabelMap::refresh`] before a lookup.
#[derive(Debug, Default)]
pub(crate) struct LabelMap {
    /// The first key of each segment, ascending from the empty key. The same rules apply throughout a segment.
    starts: Vec<Bytes>,
    /// One flag per segment.
    denies_scheduling: Vec<bool>,
    denies_merging: Vec<bool>,
    split_keys: BTreeSet<Bytes>,
    /// When the next label expires.
    valid_until_seconds: u64,
}

impl LabelMap {
    /// Rebuilds the map if it is stale.
    pub fn refresh(&mut self, rules: &LabelRules, now_seconds: u64) {
        if now_seconds < self.valid_until_seconds {
            return;
        }
        let mut rules: Vec<LabelRule> = rules.live(now_seconds).collect();
        rules.sort_by_key(|rule| rule.index);
        let starts: BTreeSet<Bytes> = rules.iter().flat_map(boundaries).cloned().chain([Bytes::new()]).collect();
        self.starts = starts.into_iter().collect();
        self.denies_scheduling = self.denied(&rules, "schedule");
        self.denies_merging = self.denied(&rules, "merge_option");
        let is_permanent = |rule: &&LabelRule| rule.labels.iter().any(|label| label.ttl_seconds == 0);
        self.split_keys = rules.iter().filter(is_permanent).flat_map(boundaries).cloned().collect();
        self.valid_until_seconds = rules
            .iter()
            .flat_map(|rule| &rule.labels)
            .map(expiry)
            .min()
            .unwrap_or(u64::MAX);
    }

    /// Returns true if no key of `region` is labelled `schedule=deny`.
    pub fn allows_scheduling(&self, region: &Region) -> bool {
        !self.denies_scheduling[self.segments(&region.start_key, &region.end_key)].contains(&true)
    }

    /// Returns true if `region`, which is `source` or its neighbour, may take part in a merge of `source`.
    pub fn allows_merging(&self, source: &Region, region: &Region) -> bool {
        let shared_boundary = (&source.start_key).max(&region.start_key);
        (source.id == region.id || !self.split_keys.contains(shared_boundary))
            && self.allows_scheduling(region)
            && !self.denies_merging[self.segments(&region.start_key, &region.end_key)].contains(&true)
    }

    /// The keys at which `region` must be split, ascending.
    pub fn split_keys<'a>(&'a self, region: &'a Region) -> impl Iterator<Item = &'a Bytes> {
        let after_start = self
            .split_keys
            .range::<Bytes, _>((Bound::Excluded(&region.start_key), Bound::Unbounded));
        after_start.take_while(|key| ends_after(&region.end_key, key))
    }

    /// For each segment, whether the label `key` has the value `deny`. Later rules win.
    fn denied(&self, rules: &[LabelRule], key: &str) -> Vec<bool> {
        let mut denied = vec![false; self.starts.len()];
        for rule in rules {
            if let Some(label) = rule.labels.iter().find(|label| label.key == key) {
                for range in &rule.ranges {
                    denied[self.segments(&range.start_key, &range.end_key)].fill(label.value.eq_ignore_ascii_case("deny"));
                }
            }
        }
        denied
    }

    /// The indexes of the segments that overlap `[start, end)`.
    fn segments(&self, start: &Bytes, end: &Bytes) -> Range<usize> {
        let first = self.starts.partition_point(|key| key <= start) - 1;
        first..first + self.starts[first..].partition_point(|key| ends_after(end, key))
    }
}
