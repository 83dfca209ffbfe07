//! Decides whether a store can validate a transaction's reads and commit it in one step (RFC 44).
//!
//! The prewrite then carries the reads. It is only an offer: after a split, for example, the store writes the locks of 2PC, and
//! the client validates as usual.

use base::apply::Condition;
use proto::kvrpcpb::{self, ReadSet};

use super::Core;
use super::apply::wire_check;
use super::plan::Plan;
use super::reads::{Seen, Validation};
use crate::Error;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::route::{PART_BYTES_MAX, PART_ITEMS_MAX};

impl Core {
    /// Returns true if one request to one region can carry the writes of `plan` and all that it must validate.
    pub(super) async fn fits_one_step(&self, call: &mut Call, plan: &Plan) -> Result<bool, Error> {
        let (
            form,
            Validation {
                keys, ranges, guards, ..
            },
        ) = (&self.router.form, &plan.validation);
        if plan.parts() > 0 || !plan.validation.is_small() {
            return Ok(false);
        }
        let region = self.router.region(call, &form.boundary(&plan.primary)).await?;
        let bounds = KeyRange::new(region.start(), region.end());
        let read = keys.iter().map(|(key, _)| key).chain(guards.iter().map(|(key, _)| key));
        let mut keys = read.chain(plan.steps.iter().map(|step| &step.mutation.key));
        let mut ranges = ranges.iter().map(|(range, _)| form.boundaries(range));
        Ok(keys.all(|key| bounds.contains(&form.boundary(key)))
            && ranges.all(|range| range.start >= bounds.start && !range.outlasts(&bounds)))
    }
}

impl Validation {
    pub fn to_wire(&self) -> ReadSet {
        let range = |(range, _): &(KeyRange, usize)| kvrpcpb::KeyRange {
            start_key: range.start.clone(),
            end_key: range.end.clone(),
        };
        let mut reads = ReadSet {
            read_ts: self.read_ts.0,
            keys: Vec::with_capacity(self.keys.len()),
            ranges: self.ranges.iter().map(range).collect(),
            guards: self
                .guards
                .iter()
                .map(|(key, condition)| wire_check(key.clone(), condition))
                .collect(),
        };
        for (key, seen) in &self.keys {
            match seen {
                Seen::Exists => reads.guards.push(wire_check(key.clone(), &Condition::Exists)),
                Seen::Absent | Seen::Value | Seen::LargeValue => reads.keys.push(key.clone()),
            }
        }
        reads
    }

    /// The pairs of a range count as items, because the store reads them while it holds latches.
    fn is_small(&self) -> bool {
        let keys = self.keys.iter().map(|(key, _)| (1, key.len()));
        let ranges = self
            .ranges
            .iter()
            .map(|(range, pairs)| (1 + pairs, range.start.len() + range.end.len()));
        let guards = self
            .guards
            .iter()
            .map(|(key, condition)| (1, key.len() + condition.value_bytes()));
        let (items, bytes) = keys
            .chain(ranges)
            .chain(guards)
            .fold((0, 0), |sum: (usize, usize), item| (sum.0 + item.0, sum.1 + item.1));
        items <= PART_ITEMS_MAX && bytes <= PART_BYTES_MAX
    }
}
