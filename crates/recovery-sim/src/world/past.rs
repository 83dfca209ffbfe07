//! [`Past`]: the states and timestamps that a cluster has had. A copy starts with its original's. It is pure.

use std::collections::BTreeMap;

use base::{MonoTime, Ts, WallTime};
use client::Check;
use history::timeline::{Timeline, Window};
use pd::role::Role;

#[derive(Clone, Default)]
pub struct Past {
    pub timeline: Timeline,
    /// The timestamps that the model has taken, each with its time.
    pub samples: Vec<(Ts, WallTime)>,
    /// GC may have dropped the versions before this.
    pub collected: Ts,
    /// The timeline lacks what a follower has written in these periods.
    pub as_standby: Vec<Period>,
    /// The windows of the writes in the timeline.
    pub writes: Vec<Window>,
    /// The keys of each restore that has started.
    pub restored: Vec<&'static str>,
    pub closures: Vec<Closure>,
    /// The end of the latest switchover that may have fenced keys, or zero. Only giving it up ends it.
    pub fenced_until: Ts,
    /// The locks of all dead clients have expired by then.
    pub locks_expire: MonoTime,
    pub settings: Settings,
    /// Every attempt to change a setting, with its new value, in order.
    pub toggles: Vec<(Setting, bool, Window)>,
    /// The times at which the guest's keyspace certainly had its data (true), or was certainly removed (false).
    pub guest: Vec<(bool, Window)>,
    /// The values of the etcd key, as those of a raw key.
    pub etcd: Timeline,
    /// The guards of the clients that have released the lock.
    pub former_holders: Vec<Check>,
}

/// A time in which keys were certainly a standby that has caught up, or certainly fenced.
#[derive(Clone, Copy)]
pub struct Closure {
    pub role: Role,
    pub keys: &'static str,
    pub window: Window,
    /// The start of the window.
    pub since: WallTime,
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
        self.end_closure(now);
        if keys.is_empty() {
            self.set_guest(None, now);
        }
    }

    pub fn on_restore_started(&mut self, keys: &'static str, now: Ts) {
        self.restored.push(keys);
        if keys.is_empty() {
            self.set_guest(None, now);
        }
    }

    pub fn closure(&self) -> Option<Closure> {
        self.closures.last().copied().filter(|closure| closure.window.to == Ts::MAX)
    }

    /// The closure starts at the latest sample, unless it has started already.
    pub fn begin_closure(&mut self, role: Role, keys: &'static str) {
        if let (None, Some(&(now, since))) = (self.closure(), self.samples.last()) {
            let window = Window::new(now, Ts::MAX);
            self.closures.push(Closure {
                role,
                keys,
                window,
                since,
            });
        }
    }

    pub fn end_closure(&mut self, now: Ts) {
        if let Some(last) = self.closures.last_mut() {
            last.window.to = last.window.to.min(now);
        }
    }

    /// Sets whether the guest's keyspace has its data from now on. `None` means that this is unknown.
    pub fn set_guest(&mut self, is_present: Option<bool>, now: Ts) {
        if let Some((_, window)) = self.guest.last_mut() {
            window.to = window.to.min(now);
        }
        self.guest
            .extend(is_present.map(|is_present| (is_present, Window::new(now, Ts::MAX))));
    }

    pub fn guest_at(&self, ts: Ts) -> Option<bool> {
        let known = self.guest.iter().find(|(_, window)| window.contains(ts));
        known.map(|(is_present, _)| *is_present)
    }

    /// Returns the values that a restore or a standby at `ts` must still have, although they were changed later.
    pub fn settings_before_changes(&self, ts: Ts) -> Settings {
        let mut earlier = Settings::new();
        for &(setting, is_on, window) in self.toggles.iter().rev().filter(|(.., window)| window.to >= ts) {
            let may_act_early =
                setting.is_permanent() || (!is_on && matches!(setting, Setting::Grant(_) | Setting::SpareKeyspace));
            if window.from > ts && !may_act_early {
                earlier.insert(setting, (!is_on, ts));
            } else {
                earlier.remove(&setting);
            }
        }
        earlier
    }

    pub fn on_promoted(&mut self, now: Ts) {
        let period = self.as_standby.last_mut().expect("only a standby is promoted");
        period.window.to = now;
        self.timeline.add_break(period.keys, Window::up_to(now));
    }

    /// Returns true if some write has certainly happened after `from` and by `to`.
    pub fn has_write_between(&self, from: Ts, to: Ts) -> bool {
        self.writes.iter().any(|write| from < write.from && write.to <= to)
    }

    /// Returns false if a log must have no gap for a switchover at `ts`.
    pub fn may_be_fenced_at(&self, ts: Ts) -> bool {
        self.fenced_until > Ts(0) && !self.has_write_between(self.fenced_until, ts)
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
