//! Region heartbeats: what a leader reports to PD, and when.

use std::time::Duration;

use base::{MonoTime, PeerId};
use proto::metapb;
use raft::ProgressState;

use super::{Effects, Peer};
use crate::config::DOWN_ELECTIONS;
use crate::region;

/// A peer that the leader considers pending or down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnhealthyPeer {
    pub peer: u64,
    /// The peer needs a snapshot or has no entries yet.
    is_pending: bool,
    is_down: bool,
}

/// The contents of a region heartbeat.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    pub region: metapb::Region,
    pub leader: metapb::Peer,
    pub term: u64,
    /// Peers that are far behind or have no data yet.
    pub pending: Vec<metapb::Peer>,
    /// Unreachable peers, with the seconds since their last response.
    pub down: Vec<(metapb::Peer, u64)>,
    /// The approximate size of the region, or zero if it is unknown.
    pub bytes: u64,
    pub keys: u64,
    /// The amount written since the last report.
    pub put_bytes: u64,
    pub put_keys: u64,
    /// The time since the last report, or zero if it is unknown.
    pub since: Duration,
}

#[derive(Default)]
pub(super) struct Reporting {
    /// The time of the last report.
    pub last: MonoTime,
    /// The peers that were pending or down in that report.
    pub unhealthy: Vec<UnhealthyPeer>,
    /// Shortens the interval after a membership change or leader transfer has failed. PD retries only in response to a report.
    pub retry_after: Option<Duration>,
    /// The last such interval, which doubles with each consecutive failure.
    backoff: Duration,
}

impl Reporting {
    pub fn reset_backoff(&mut self) {
        self.backoff = Duration::ZERO;
    }
}

impl Peer {
    /// Returns the maximum time between reports. It is one tick if the pending or down peers have changed. It is also short after
    /// a failed operator, because PD sends the next step only in response to a report.
    pub(super) fn report_interval(&self, now: MonoTime) -> Duration {
        if self.has_reported_health(now) {
            self.reporting.retry_after.unwrap_or(self.config.region_heartbeat.0)
        } else {
            self.config.tick.0
        }
    }

    /// Schedules a report after an operator has failed, so that PD sends it again.
    pub(super) fn retry_operator_soon(&mut self) {
        self.reporting.backoff = (2 * self.reporting.backoff).clamp(self.config.tick.0, self.config.election_timeout());
        self.reporting.retry_after = Some(self.reporting.backoff);
    }

    /// Returns true if the last report named exactly the peers that are pending or down now.
    pub(super) fn has_reported_health(&self, now: MonoTime) -> bool {
        self.unhealthy(now).eq(self.reporting.unhealthy.iter().copied())
    }

    /// Returns the peers that are pending or down.
    pub(super) fn unhealthy(&self, now: MonoTime) -> impl Iterator<Item = UnhealthyPeer> {
        let truncated = self.node.store().truncated().index;
        let down_after = self.config.election_timeout() * DOWN_ELECTIONS;
        let others = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let unhealthy = others.map(move |peer| {
            let progress = self.node.raft.prs().get(peer.id);
            UnhealthyPeer {
                peer: peer.id,
                is_pending: self.rebuild.is_requested_by(peer.id)
                    || progress.is_none_or(|p| p.matched < truncated || p.matched == 0 || p.state == ProgressState::Snapshot),
                is_down: self.silence(now, peer.id) >= down_after,
            }
        });
        unhealthy.filter(|peer| peer.is_pending || peer.is_down)
    }

    /// Sends a region heartbeat to PD.
    pub(super) fn report(&mut self, now: MonoTime, fx: &mut Effects) {
        let since = now.since(self.reporting.last);
        self.reporting.last = now;
        self.reporting.retry_after = None;
        self.reporting.unhealthy = self.unhealthy(now).collect();
        let (mut pending, mut down) = (Vec::new(), Vec::new());
        for unhealthy in &self.reporting.unhealthy {
            let Some(peer) = region::peer_of(&self.region, PeerId(unhealthy.peer)) else {
                continue;
            };
            if unhealthy.is_pending {
                pending.push(*peer);
            }
            if unhealthy.is_down {
                down.push((*peer, self.silence(now, peer.id).as_secs()));
            }
        }
        let (region, leader) = ((*self.region).clone(), self.me);
        let (bytes, keys) = self.size.estimate();
        let (put_bytes, put_keys) = self.size.take_flow();
        fx.report = Some(Report {
            region,
            leader,
            term: self.term(),
            pending,
            down,
            bytes,
            keys,
            put_bytes,
            put_keys,
            since,
        });
    }
}
