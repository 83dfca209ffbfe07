//! What a snapshot derives from the [summaries](crate::summary): its slices, its size, and the parts that a cursor may skip.

#[cfg(test)]
mod tests;

use base::Ts;
use base::expiry::Expiry;

use super::run::Run;
use super::snapshot::ReadState;
use crate::span::Span;
use crate::summary::{Builder, Slice, Summary};
use crate::{Cf, Result, prefix};

/// The pairs that the user of a cursor needs.
#[derive(Clone, Copy)]
pub enum Wanted {
    NewerThan(Ts),
    ExpiredBy { time: Expiry, is_v2: bool },
}

impl Wanted {
    fn may_be_in(self, summary: &Summary) -> bool {
        match self {
            Wanted::NewerThan(ts) => summary.ts_max > ts,
            Wanted::ExpiredBy { time, is_v2 } => {
                let first = if is_v2 {
                    summary.expiring_v2.first
                } else {
                    summary.expiring.first
                };
                first.is_some() && first <= time
            }
        }
    }
}

impl ReadState {
    /// See [`Snapshot::slices`](crate::Snapshot::slices). The cost for a memtable follows its entries in `span`.
    pub fn slices(&self, cf: Cf, span: &Span) -> Result<Vec<Slice>> {
        let (mut slices, mut source) = (Vec::new(), 0);
        if span.is_empty() {
            return Ok(slices);
        }
        for entries in self.unflushed(cf, span) {
            let mut builder = Builder::new(cf);
            entries.for_each(|entry| builder.add_scanned(&entry.key, entry.value.as_deref().map(|value| (value.len(), value))));
            slices.extend(builder.finish().into_iter().map(|slice| Slice { source, ..slice }));
            source += 1;
        }
        for (source, (_, run)) in (source..).zip(self.family(cf).runs()) {
            let first = slices.len();
            for extent in run.overlapping(span) {
                slices.extend(extent.sst.slices(cf, &extent.span.intersection(span), source)?);
            }
            if cf == prefix::CF {
                link_versions(&mut slices[first..]);
            }
        }
        Ok(slices)
    }

    /// The stored bytes of the slices, without loading those of whole files. As a flush ends, its pairs count twice for a moment.
    pub fn stored_bytes(&self, cf: Cf, span: &Span) -> Result<u64> {
        if span.is_empty() {
            return Ok(0);
        }
        let unflushed = self.unflushed(cf, span).flatten();
        let sizes = unflushed.map(|entry| (entry.key.len() + entry.value.map_or(0, |value| value.len())) as u64);
        let mut bytes = sizes.sum::<u64>();
        for extent in self.family(cf).overlapping(span) {
            let part = extent.span.intersection(span);
            bytes += if part == extent.sst.span {
                extent.sst.bytes
            } else {
                Summary::of(&extent.sst.slices(cf, &part, 0)?).stored_bytes
            };
        }
        Ok(bytes)
    }

    /// Returns the runs within `span`, newest first, without the slices that have no `wanted` pair.
    pub fn runs_with(&self, cf: Cf, span: &Span, wanted: Wanted) -> Result<Vec<Run>> {
        let mut runs = Vec::new();
        for (_, run) in self.family(cf).runs() {
            let mut extents = Vec::new();
            for extent in run.overlapping(span) {
                let parts = (extent.sst).spans_where(&extent.span.intersection(span), |summary| wanted.may_be_in(summary))?;
                extents.extend(parts.iter().map(|part| extent.narrow(part)));
            }
            runs.extend(Run::new(extents));
        }
        Ok(runs)
    }
}

/// Lowers `garbage_at` where a key's versions continue from the previous slice of a run, which may be in another SST.
fn link_versions(slices: &mut [Slice]) {
    for number in 1..slices.len() {
        let (end, start) = (&slices[number - 1].end, &slices[number].start);
        if let Some(key) = prefix::of_key(start).filter(|key| end.starts_with(key)) {
            let hidden_at = Ts(!prefix::suffix(end, key.len()));
            let summary = &mut slices[number].summary;
            if summary.pairs() > 0 {
                summary.garbage_at = summary.garbage_at.min(hidden_at);
                summary.garbage = summary.garbage.max(1);
            }
            if summary.has_long_values {
                summary.urgent_at = summary.urgent_at.min(hidden_at);
            }
        }
    }
}
