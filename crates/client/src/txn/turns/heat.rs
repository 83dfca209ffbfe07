//! Remembers which subjects are hot, without I/O.
//!
//! A client that always wins has no conflict from which to learn that others wait. So it *probes* the turn of a subject that it
//! keeps committing.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;

const HOT_FOR: Duration = Duration::from_secs(1);
const HAS_READERS_FOR: Duration = Duration::from_secs(10);
const SUBJECTS_MAX: usize = 1024;
/// Two probes of a subject are at least this far apart, in commits and in time.
const PROBE_COMMITS: u32 = 16;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// A slow attempt counts as a further commit for each such time, because the others would wait too long for its probe.
const TIME_PER_COMMIT: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct Heat {
    hot: BTreeMap<Bytes, Hot>,
    /// By hash, modulo [`SUBJECTS_MAX`].
    streaks: BTreeMap<usize, Streak>,
}

#[derive(Default)]
struct Hot {
    until: MonoTime,
    has_readers_until: MonoTime,
}

/// The most frequent subject of a slot, by Boyer and Moore's majority vote.
#[derive(Default)]
struct Streak {
    hash: u64,
    commits: u32,
    next_probe: MonoTime,
}

impl Heat {
    pub fn is_hot(&self, subject: &Bytes, now: MonoTime) -> bool {
        self.hot.get(subject).is_some_and(|hot| now < hot.until)
    }

    /// Returns true if the subject is hot, and the runs that began by reading it have also written it.
    pub fn predicts_write(&self, subject: &Bytes, now: MonoTime) -> bool {
        self.hot
            .get(subject)
            .is_some_and(|hot| (hot.has_readers_until..hot.until).contains(&now))
    }

    /// Notes that the subject's turn was taken.
    pub fn on_wait(&mut self, subject: &Bytes, now: MonoTime) {
        if self.hot.len() >= SUBJECTS_MAX && !self.hot.contains_key(subject) {
            self.hot.retain(|_, hot| now < hot.until);
            if self.hot.len() >= SUBJECTS_MAX {
                return;
            }
        }
        // A slice would keep a whole response allocated.
        self.hot.entry(Bytes::copy_from_slice(subject)).or_default().until = now + HOT_FOR;
    }

    /// Notes a run that began by reading the subject, and did not write it.
    pub fn on_reader(&mut self, subject: &Bytes, now: MonoTime) {
        if let Some(hot) = self.hot.get_mut(subject) {
            hot.has_readers_until = now + HAS_READERS_FOR;
        }
    }

    /// Notes a commit without a turn, and when its attempt began. Returns true if a probe is due.
    pub fn on_commit(&mut self, subject: &Bytes, began: MonoTime, now: MonoTime) -> bool {
        let mut hasher = DefaultHasher::new();
        hasher.write(subject);
        let hash = hasher.finish();
        let streak = self.streaks.entry(hash as usize % SUBJECTS_MAX).or_default();
        if streak.commits == 0 {
            streak.hash = hash;
        }
        if streak.hash != hash {
            streak.commits -= 1;
            return false;
        }
        let further = now.since(began).div_duration_f32(TIME_PER_COMMIT) as u32;
        streak.commits = PROBE_COMMITS.min(further.saturating_add(streak.commits + 1));
        let is_due = streak.commits == PROBE_COMMITS && now >= streak.next_probe;
        if is_due {
            (streak.commits, streak.next_probe) = (0, now + PROBE_INTERVAL);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonoTime {
        MonoTime(0) + Duration::from_millis(millis)
    }

    #[test]
    fn a_subject_cools_down_and_its_readers_do_not_wait() {
        let (mut heat, key) = (Heat::default(), &Bytes::from("a"));
        heat.on_wait(key, at(0));
        assert!(heat.predicts_write(key, at(999)) && !heat.is_hot(key, at(1000)));
        heat.on_reader(key, at(0));
        for (now, is_predicted) in [(at(9000), false), (at(10_000), true)] {
            heat.on_wait(key, now);
            assert_eq!((heat.is_hot(key, now), heat.predicts_write(key, now)), (true, is_predicted));
        }
    }

    #[test]
    fn a_slow_winner_probes_after_fewer_commits() {
        let mut heat = Heat::default();
        let probes = [0, 200].map(|began| heat.on_commit(&"a".into(), at(began), at(began + 200)));
        assert_eq!(probes, [false, true]);
    }

    #[test]
    fn the_first_probe_of_a_fast_winner_does_not_wait_for_the_interval() {
        let mut heat = Heat::default();
        let probes = (1..=100).filter(|_| heat.on_commit(&"a".into(), at(0), at(0)));
        assert_eq!(Vec::from_iter(probes), [PROBE_COMMITS]);
    }

    #[test]
    fn only_a_recurring_subject_is_probed_and_memory_is_limited() {
        let (mut heat, mut probes) = (Heat::default(), 0);
        for millis in 0..1100 {
            let unique = &Bytes::from(millis.to_string());
            heat.on_wait(unique, at(0));
            assert!(!heat.on_commit(unique, at(millis), at(millis)));
            probes += u32::from(heat.on_commit(&"a".into(), at(millis), at(millis)));
        }
        assert_eq!((probes, heat.hot.len()), (5, SUBJECTS_MAX));
    }
}
