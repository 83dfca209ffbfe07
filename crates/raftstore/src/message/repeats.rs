//! Keeps the repeats of an append off a connection that is still sending the original.
//!
//! # Problem
//!
//! The `raft` crate takes each heartbeat response for a sign that its last append was lost, and repeats it. But heartbeats
//! [overtake](super::is_control) appends. While an entry of 6 MB takes 2 s to reach a follower that is being probed, ten more
//! copies would join the queue, and block it for 20 s.
//!
//! # Rule
//!
//! A connection loses nothing while it lasts. So an append is dropped if it repeats the previous one to that follower, and that
//! one is still on its way. The sender cannot see into the socket's buffer. After the write, it therefore waits as long again as
//! the append has waited for it, up to [`LINGER_MAX`]. Later repeats pass, because the receiver may have dropped the original.
//!
//! Small appends on a connection without a backlog are not tracked. Raft tolerates any loss, so safety does not depend on this.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::MonoTime;

use crate::RaftMessage;

/// An append is tracked if it and the unwritten messages before it have this many bytes.
const BACKLOG_BYTES_MIN: usize = 64 << 10;
const LINGER_MAX: Duration = Duration::from_secs(1);

/// The IDs of a region and of a peer.
type Follower = (u64, u64);

/// The appends that are on their way over one connection, which must write its messages in order.
#[derive(Default)]
pub struct Repeats {
    /// The number of admitted messages, of any kind.
    admitted: u64,
    /// Each follower's latest append and its number, while that is in `unwritten` or `lingering`.
    latest: BTreeMap<Follower, (Append, u64)>,
    /// With the time of admission.
    unwritten: VecDeque<(Follower, u64, MonoTime)>,
    /// With the time at which the append counts as delivered.
    lingering: VecDeque<(Follower, u64, MonoTime)>,
}

/// What an append shares with its repeats. They may have further entries, which follow the acknowledgement in any case.
#[derive(PartialEq)]
struct Append {
    term: u64,
    index: u64,
    /// The commit index, if the append has no entries.
    commit: Option<u64>,
}

impl Repeats {
    /// Returns false for a repeat. Otherwise the caller must queue the message. `backlog_bytes` includes the message itself.
    pub fn admit(&mut self, message: &RaftMessage, backlog_bytes: usize, now: impl FnOnce() -> MonoTime) -> bool {
        let has_backlog = backlog_bytes >= BACKLOG_BYTES_MIN;
        if super::is_append(message.kind) && (has_backlog || !self.latest.is_empty()) {
            let now = now();
            self.forget_delivered(now);
            let follower = (message.region_id, message.to.map_or(0, |to| to.id));
            let append = Append {
                term: message.term,
                index: message.index,
                commit: message.entries.is_empty().then_some(message.commit),
            };
            if self.latest.get(&follower).is_some_and(|(latest, _)| *latest == append) {
                return false;
            }
            if has_backlog {
                self.latest.insert(follower, (append, self.admitted));
                self.unwritten.push_back((follower, self.admitted, now));
            } else {
                self.latest.remove(&follower);
            }
        }
        self.admitted += 1;
        true
    }

    /// Records that the connection has written all admitted messages but the last `queued` ones.
    pub fn on_written(&mut self, queued: usize, now: impl FnOnce() -> MonoTime) {
        if self.unwritten.is_empty() {
            return;
        }
        let (written, now) = (self.admitted.saturating_sub(queued as u64), now());
        while let Some((follower, number, since)) = self.unwritten.pop_front_if(|(_, number, _)| *number < written) {
            self.lingering
                .push_back((follower, number, now + now.since(since).min(LINGER_MAX)));
        }
    }

    fn forget_delivered(&mut self, now: MonoTime) {
        while let Some((follower, number, _)) = self.lingering.pop_front_if(|(_, _, until)| *until <= now) {
            if self.latest.get(&follower).is_some_and(|(_, latest)| *latest == number) {
                self.latest.remove(&follower);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType;

    use super::*;

    fn append(region_id: u64, index: u64, entries: usize, commit: u64) -> RaftMessage {
        RaftMessage {
            region_id,
            kind: MessageType::MsgAppend as u32,
            index,
            commit,
            entries: vec![Default::default(); entries],
            ..RaftMessage::default()
        }
    }

    fn at(ms: u64) -> impl FnOnce() -> MonoTime {
        move || MonoTime::default() + Duration::from_millis(ms)
    }

    #[test]
    fn a_repeat_passes_once_the_original_has_had_time_to_arrive() {
        for (written_ms, delivered_ms) in [(300, 600), (5000, 6000)] {
            let (mut repeats, probe) = (Repeats::default(), append(1, 5, 1, 0));
            assert!(repeats.admit(&probe, BACKLOG_BYTES_MIN, at(0)));
            repeats.on_written(1, at(1));
            assert!(!repeats.admit(&probe, BACKLOG_BYTES_MIN, at(written_ms)));
            repeats.on_written(0, at(written_ms));
            assert!(!repeats.admit(&probe, 0, at(delivered_ms - 1)));
            assert!(repeats.admit(&probe, 0, at(delivered_ms)));
            assert!(repeats.latest.is_empty() && repeats.unwritten.is_empty() && repeats.lingering.is_empty());
        }
    }

    #[test]
    fn only_the_previous_append_to_the_same_follower_counts() {
        let mut repeats = Repeats::default();
        for (message, is_admitted) in [
            (append(1, 5, 1, 4), true),
            (append(2, 5, 1, 4), true),
            (append(1, 5, 2, 5), false),
            (append(1, 6, 0, 5), true),
            (append(1, 6, 0, 5), false),
            (append(1, 6, 0, 6), true),
            // The follower has rejected those.
            (append(1, 5, 1, 6), true),
        ] {
            assert_eq!(repeats.admit(&message, BACKLOG_BYTES_MIN, at(0)), is_admitted, "{message:?}");
        }
    }

    #[test]
    fn small_appends_read_no_clock() {
        let mut repeats = Repeats::default();
        for _ in 0..2 {
            assert!(repeats.admit(&append(1, 5, 1, 0), 100, || unreachable!()));
            repeats.on_written(0, || unreachable!());
        }
    }
}
