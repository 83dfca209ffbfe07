//! [`Windows`]: the times that the log of a [`Catalog`] restores.

use std::collections::BTreeMap;

use base::{ClockMap, Ts};
use proto::ferrite_backup;
use proto::keyspacepb::KeyspaceMeta;

use super::Catalog;
use crate::log::{Hole, Interval, clock, gaps, intervals, track_name};
use crate::stored::{Entry, is_removed};
use crate::{Coverage, Result, policy, span};

/// What a log and its bases can restore.
pub struct Windows {
    pub location: String,
    pub keys: Coverage,
    /// `txn`, `raw`, or both.
    pub data: Vec<&'static str>,
    /// In ascending order. There are several if the log was interrupted.
    pub windows: Vec<Interval>,
    /// The exceptions within the windows.
    pub gaps: Vec<Gap>,
    /// Those after the start of the first window.
    pub holes: Vec<Hole>,
    pub clock: ClockMap,
    /// Why `clock` lacks the jumps.
    pub clock_error: Option<String>,
    /// All that the log knows, including the removed ones.
    pub keyspaces: Vec<KeyspaceMeta>,
    /// The gaps before they were merged, which may widen them.
    recorded: Vec<ferrite_backup::Gap>,
    followed: Vec<ferrite_backup::Span>,
}

/// Times at which the log does not determine some keys.
pub struct Gap {
    pub times: Interval,
    pub keys: Coverage,
    /// `txn` or `raw`.
    pub data: &'static str,
    /// Such as `a restore`.
    pub cause: String,
}

impl Catalog {
    /// Describes the log, if there is one.
    pub async fn windows(&self) -> Result<Option<Windows>> {
        let Some(log) = &self.log else { return Ok(None) };
        let windows = log.windows(&self.backups);
        let mut gaps = Vec::<Gap>::new();
        let mut recorded = log.gaps(windows.first().map_or(Ts::MAX, |window| window.from)).await?;
        let keyspaces = self.keyspaces().await?;
        // A restore leaves a removed keyspace empty, so its destruction prevents nothing.
        for gap in &mut recorded {
            let id = span::keyspace_of(gap.span.as_slice());
            if let Some(removed) = keyspaces.iter().find(|known| Some(known.id) == id && is_removed(known)) {
                gap.before_ts = gap
                    .before_ts
                    .min(log.clock.ts_at(clock::of_seconds(removed.state_changed_at)).0);
            }
        }
        for (times, cause, span) in gaps::merge(recorded.clone()) {
            gaps.extend(windows.iter().filter_map(|window| window.intersect(times)).map(|times| Gap {
                times,
                keys: Coverage::of_any(log.api(), &span),
                data: track_name(&span),
                cause: cause.clone(),
            }));
        }
        gaps.sort_by_key(|gap| gap.times.from);
        // An interrupted prune can leave holes before every base.
        let mut holes = log.holes();
        holes.retain(|hole| windows.first().is_none_or(|first| hole.times.from > first.from));
        Ok(Some(Windows {
            location: log.directory.location.to_string(),
            keys: Coverage::of(log.api(), &log.header.spans),
            data: log.header.spans.iter().map(track_name).collect(),
            windows,
            gaps,
            holes,
            keyspaces,
            recorded,
            followed: log.header.spans.clone(),
            clock: log.clock.clone(),
            clock_error: log.clock_error.as_ref().map(ToString::to_string),
        }))
    }

    /// Returns the latest known version of each keyspace of the log. An old log may have more in its segments.
    pub(super) async fn keyspaces(&self) -> Result<Vec<KeyspaceMeta>> {
        let Some(log) = &self.log else { return Ok(Vec::new()) };
        let latest = log.tenants().await?;
        let bases = self
            .backups
            .iter()
            .filter(|base| log.window(base).is_some())
            .filter_map(Entry::restorable_header);
        let versions = bases
            .flat_map(|base| base.keyspaces.clone())
            .chain(latest.unwrap_or_default().keyspaces);
        let mut known = BTreeMap::new();
        known.extend(versions.map(|keyspace| (keyspace.id, keyspace)));
        known.retain(|id, _| policy::has_keyspace(&log.header.spans, *id));
        Ok(known.into_values().collect())
    }
}

impl Windows {
    /// Returns the times at which one keyspace, or else all keys, can be restored, in ascending order.
    pub fn restorable(&self, keyspace: Option<u32>) -> Vec<Interval> {
        let mut selected = self.followed.clone();
        if let Some(id) = keyspace {
            selected = Vec::from_iter(
                span::of_keyspace(id)
                    .iter()
                    .filter_map(|all| span::select(all, &self.followed)),
            );
        }
        let gaps = gaps::preventing(self.recorded.clone(), &selected);
        let mut life = Interval {
            from: Ts(0),
            to: Ts::MAX,
        };
        if let Some(known) = self.keyspaces.iter().find(|known| Some(known.id) == keyspace) {
            // PD records whole seconds.
            life.from = self.clock.ts_at(clock::of_seconds(known.created_at.saturating_add(1)));
            if is_removed(known) {
                life.to = Ts(self
                    .clock
                    .ts_at(clock::of_seconds(known.state_changed_at))
                    .0
                    .saturating_sub(1));
            }
        }
        let (windows, gaps) = (
            self.windows.iter().filter_map(|window| window.intersect(life)),
            Interval::of_gaps(&gaps),
        );
        windows.flat_map(|times| intervals::without(times, &gaps)).collect()
    }
}
