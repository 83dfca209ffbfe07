//! [`Past`]: the states and timestamps that a cluster has had. A copy starts with its original's. It is pure.

use std::collections::BTreeMap;

use base::{Ts, WallTime};
use history::timeline::{Timeline, Window};

#[derive(Clone, Default)]
pub struct Past {
    pub timeline: Timeline,
    /// The timestamps that the model has taken, each with its time.
    pub samples: Vec<(Ts, WallTime)>,
    /// GC may have dropped the versions before this.
    pub collected: Ts,
    /// The timeline lacks what a follower has written in these periods.
    pub as_standby: Vec<Period>,
    pub settings: Settings,
}

/// A time in which a cluster was a standby.
#[derive(Clone, Copy)]
pub struct Period {
    pub source: usize,
    pub keys: &'static str,
    pub window: Window,
}

/// Something that an admin turns on or off. The number of a grant, a quota or a life time is the index of its zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    Grant(usize),
    Quota(usize),
    /// A GC life time together with a priority.
    LifeTime(usize),
    /// A keyspace without data exists and is enabled.
    SpareKeyspace,
    Revocation(usize),
}

/// The settings whose value is known, each with a timestamp by which it had that value.
pub type Settings = BTreeMap<Setting, (bool, Ts)>;

/// A moment in the past of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    pub cluster: usize,
    pub ts: Ts,
}

impl Setting {
    pub fn is_permanent(self) -> bool {
        matches!(self, Setting::Revocation(_))
    }
}

impl Past {
    pub fn on_standby_started(&mut self, source: usize, keys: &'static str, now: Ts) {
        let window = Window::new(now, Ts::MAX);
        self.as_standby.push(Period { source, keys, window });
        self.timeline.add_break(keys, Window::up_to(now));
        self.settings.retain(|setting, _| setting.is_permanent());
    }

    pub fn on_promoted(&mut self, now: Ts) {
        let period = self.as_standby.last_mut().expect("only a standby is promoted");
        period.window.to = now;
        self.timeline.add_break(period.keys, Window::up_to(now));
    }

    /// Returns a sample that is `eighths` of the way from the latest one back to `since`.
    pub fn back(&self, eighths: usize, since: Ts) -> (Ts, WallTime) {
        let last = self.samples.len() - 1;
        let first = self.samples.partition_point(|(ts, _)| *ts < since).min(last);
        self.samples[last - (last - first) * eighths.min(8) / 8]
    }

    /// Returns a time that is not after `ts`.
    pub fn time_before(&self, ts: Ts) -> WallTime {
        let earlier = self.samples.iter().rfind(|(sample, _)| *sample <= ts);
        earlier.map(|(_, time)| *time).unwrap_or_default()
    }

    /// Returns the timestamps that may have been issued within `margin_ms` of `time`.
    pub fn window_of(&self, time: WallTime, margin_ms: u64) -> Window {
        let before = self.samples.iter().rfind(|(_, sample)| sample.0 + margin_ms < time.0);
        let after = self.samples.iter().find(|(_, sample)| sample.0 > time.0 + margin_ms);
        Window::new(before.map_or(Ts(0), |(ts, _)| *ts), after.map_or(Ts::MAX, |(ts, _)| *ts))
    }

    /// Returns true if no restore, standby or range deletion has changed these keys since `ts`.
    pub fn is_unbroken_since(&self, keys: &str, ts: Ts) -> bool {
        let has_keys = |period: &Period| period.keys.starts_with(keys) || keys.starts_with(period.keys);
        let was_standby = self.as_standby.iter().any(|it| has_keys(it) && ts <= it.window.to);
        !was_standby && !self.timeline.is_broken(keys, Window::new(ts, Ts::MAX))
    }
}
