//! Region heartbeats: what a leader reports to PD, and when.

use std::time::Duration;

use base::{MonoTime, PeerId};
use proto::metapb;
use raft::ProgressState;

use super::{Effects, Peer};
use crate::region;

/// A peer not heard of for this many election timeouts is reported as down.
const DOWN_ELECTIONS: u32 = 20;

/// A peer that is behind or silent, as a leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lacking {
    peer: u64,
    /// Needs a snapshot, or has nothing yet.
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
    /// Unreachable peers, with the seconds since their last message.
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
    pub lacking: Vec<Lacking>,
    /// Shortens the interval after a membership change or leader transfer has failed. PD retries only in response to a report.
    pub retry_after: Option<Duration>,
}

impl Peer {
    /// How long the placement driver waits at most for news. A tick when peers catch up, fall behind or fall silent, and not long when
    /// what it asked for was not done: it answers each report with what it wants next.
    pub(super) fn report_interval(&self, now: MonoTime) -> Duration {
        match self.lacking(now).eq(self.reporting.lacking.iter().copied()) {
            true => self.reporting.retry_after.unwrap_or(self.config.region_heartbeat.0),
            false => self.config.tick.0,
        }
    }

    /// The peers that cannot stand in for the leader now.
    pub(super) fn lacking(&self, now: MonoTime) -> impl Iterator<Item = Lacking> {
        let truncated = self.node.store().truncated().index;
        let down_after = self.config.election_timeout() * DOWN_ELECTIONS;
        let others = self.region.peers.iter().filter(|peer| peer.id != self.me.id);
        let lacking = others.map(move |peer| {
            let progress = self.node.raft.prs().get(peer.id);
            Lacking {
                peer: peer.id,
                is_pending: self.rebuild.is_requested_by(peer.id)
                    || progress.is_none_or(|p| p.matched < truncated || p.matched == 0 || p.state == ProgressState::Snapshot),
                is_down: self.silence(now, peer.id) >= down_after,
            }
        });
        lacking.filter(|peer| peer.is_pending || peer.is_down)
    }

    /// Tells the placement driver of the region.
    pub(super) fn report(&mut self, now: MonoTime, fx: &mut Effects) {
        let since = now.since(self.reporting.last);
        self.reporting.last = now;
        self.reporting.retry_after = None;
        self.reporting.lacking = self.lacking(now).collect();
        let (mut pending, mut down) = (Vec::new(), Vec::new());
        for lacking in &self.reporting.lacking {
            let Some(peer) = region::peer_of(&self.region, PeerId(lacking.peer)) else {
                continue;
            };
            if lacking.is_pending {
                pending.push(*peer);
            }
            if lacking.is_down {
                down.push((*peer, self.silence(now, peer.id).as_secs()));
            }
        }
        let (region, leader) = ((*self.region).clone(), self.me);
        let (bytes, keys) = self.size.about();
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
