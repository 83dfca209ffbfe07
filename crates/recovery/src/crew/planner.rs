//! [`Planner`]: decides how many helpers a load needs, and which keys each of them gets. It is pure.
//!
//! Moving a range reopens its feed, and a standby also takes its fence again. So only a change of the helpers moves one at once.

use std::time::Duration;

use backup::span;
use base::MonoTime;
use bytes::Bytes;
use proto::ferrite_backup::Span;

use super::load::Sample;
use super::{Assignment, Load};

/// Ranges move if one has this multiple of the mean load, and of what one process should take.
const IMBALANCE_MAX: f64 = 1.5;

pub struct Planner {
    span: Span,
    /// The number of helpers drops, and uneven ranges move, only after this long.
    steady: Duration,
    sample: Sample,
    /// The number of processes that the sampled load keeps busy.
    processes: f64,
    /// The number of helpers to use, and when the load last required it.
    wanted: (usize, MonoTime),
    excluded: Vec<u64>,
    /// The helpers for which `shares` were cut, and when that was.
    planned: (Vec<u64>, MonoTime),
    shares: Vec<Assignment>,
}

impl Planner {
    pub fn new(span: Span, steady: Duration, now: MonoTime) -> Planner {
        Planner {
            span,
            steady,
            sample: Sample::default(),
            processes: 0.0,
            wanted: (0, now),
            excluded: Vec::new(),
            planned: (Vec::new(), now),
            shares: Vec::new(),
        }
    }

    pub fn has_load(&self) -> bool {
        self.processes > 0.0
    }

    pub fn is_undivided(&self) -> bool {
        self.shares.is_empty()
    }

    pub fn exclude(&mut self, id: u64) {
        self.excluded.push(id);
    }

    /// Returns the number of helpers to ask for, or `None` to keep the current ones, which may be those of a predecessor.
    pub fn set_load(&mut self, now: MonoTime, loads: Vec<Load>, processes: f64) -> Option<usize> {
        (self.sample, self.processes) = (Sample::new(loads), processes);
        let needed = (processes.ceil() as usize).saturating_sub(1);
        (needed >= self.wanted.0.max(1) || now.since(self.wanted.1) > self.steady).then(|| {
            self.wanted = (needed, now);
            needed
        })
    }

    /// Returns shares that cover the span, or none if there would be only one. `helpers` are the available ones, oldest first.
    pub fn plan(&mut self, now: MonoTime, mut helpers: Vec<u64>) -> Vec<Assignment> {
        self.excluded.retain(|id| helpers.contains(id));
        helpers.retain(|id| !self.excluded.contains(id));
        helpers.truncate(self.wanted.0);
        if self.is_undivided() || helpers != self.planned.0 || (now.since(self.planned.1) > self.steady && self.is_uneven()) {
            (self.shares, self.planned) = (self.cut(&helpers), (helpers, now));
        }
        self.shares.clone()
    }

    fn is_uneven(&self) -> bool {
        let limit = IMBALANCE_MAX * (self.processes / (self.planned.0.len() + 1) as f64).max(1.0);
        let mut spans = self.shares.iter().filter_map(|share| share.span.as_ref());
        spans.any(|span| self.sample.fraction_in(span) * self.processes > limit)
    }

    fn cut(&self, helpers: &[u64]) -> Vec<Assignment> {
        let bounds = [vec![Bytes::new()], self.sample.cuts(helpers.len() + 1), vec![Bytes::new()]].concat();
        let spans = Vec::from_iter(
            bounds
                .array_windows()
                .filter_map(|[start, end]| span::clip(&self.span, start, end)),
        );
        assert!(span::outside(&self.span, &spans).is_empty(), "the shares must cover all keys");
        if spans.len() == 1 {
            return Vec::new();
        }
        let shares = [0].iter().chain(helpers).zip(spans.into_iter().map(Some));
        shares.map(|(&helper_id, span)| Assignment { helper_id, span }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEADY: Duration = Duration::from_secs(300);

    fn load(keys: &str) -> Vec<Load> {
        let keys = Vec::from_iter(keys.bytes().map(|key| Bytes::from(vec![key])));
        let work = keys.len() as u64;
        vec![Load { work, keys }]
    }

    /// Returns the ID and the first key of each share.
    fn plan(planner: &mut Planner, now: MonoTime, helpers: &[u64]) -> String {
        let shares = planner.plan(now, helpers.to_vec()).into_iter();
        let words = shares.map(|share| format!("{}{}", share.helper_id, share.span.unwrap().start.escape_ascii()));
        Vec::from_iter(words).join(" ")
    }

    #[test]
    fn the_crew_grows_at_once_and_shrinks_after_a_steady_time() {
        let start = MonoTime::default();
        let mut planner = Planner::new(Span::default(), STEADY, start);
        let steps = [(0, 0.5), (0, 2.5), (1, 3.0), (2, 1.5), (3, 1.5), (5, 0.0)];
        let requests = steps.map(|(periods, processes)| planner.set_load(start + STEADY * periods, load("ab"), processes));
        assert_eq!(requests, [None, Some(2), Some(2), None, Some(1), Some(0)]);
    }

    #[test]
    fn the_shares_follow_the_helpers_up_to_the_needed_number() {
        let now = MonoTime::default();
        let mut planner = Planner::new(Span::default(), STEADY, now);
        planner.set_load(now, load("abcdefghijkl"), 4.0);
        let steps: [(&[u64], &str); 4] = [(&[], ""), (&[1], "0 1g"), (&[1, 2, 3, 4], "0 1d 2g 3j"), (&[1, 3], "0 1e 3i")];
        for (helpers, expected) in steps {
            assert_eq!(plan(&mut planner, now, helpers), expected, "{helpers:?}");
        }
        planner.exclude(1);
        assert_eq!(plan(&mut planner, now, &[1, 3]), "0 3g");
    }

    #[test]
    fn only_uneven_ranges_move_and_only_after_a_steady_time() {
        let start = MonoTime::default();
        let mut planner = Planner::new(Span::default(), STEADY, start);
        let steps = [
            (0, "abcd", "0 1c"),
            (1, "wxyz", "0 1c"),
            (2, "abcde", "0 1c"),
            (2, "wxyz", "0 1y"),
        ];
        for (periods, keys, expected) in steps {
            let now = start + STEADY * periods;
            planner.set_load(now, load(keys), 2.0);
            assert_eq!(plan(&mut planner, now, &[1]), expected, "{keys}");
        }
    }
}
