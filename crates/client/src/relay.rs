//! Chooses the path to a node: direct, or through one other node that relays the requests.
//!
//! A caller keeps one [`Path`] to PD's leader. It checks that path when a request has waited for [`CHECK_AFTER`], and every
//! [`CHECK_INTERVAL`] while the path has a relay. A check sends a probe along each of [`Path::candidates`], in rounds, and the
//! first path that brings a response from the target wins. Without a response, the path stays as it is.
//!
//! For example, A leads, and the caller shares a machine with B, whose link to A breaks:
//!
//! ```text
//!    0 ms  a request to A gets no response
//!  700 ms  round 1 probes A
//! 1000 ms  round 2 probes A through B and through C. Only C delivers a response, so the request is sent again through C
//! 2000 ms  round 1 probes A, and round 2 probes it through C. This repeats until A responds in round 1
//! ```
//!
//! A relay never uses a relay of its own, so requests cannot loop. This module performs no I/O, and [`probe`] runs the checks.

pub mod probe;

use std::time::Duration;

/// How long a request waits before its path is checked.
pub const CHECK_AFTER: Duration = Duration::from_millis(700);
/// The shortest time between two checks.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two rounds of a check. A round starts earlier if all probes before it have failed.
pub const HEAD_START: Duration = Duration::from_millis(300);
/// How long a probe waits for its response.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// The most new relays that one check tries. It covers all other members of the largest PD group.
const RELAYS_MAX: usize = 6;

/// How requests reach `target`. `N` names a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path<N = String> {
    pub target: N,
    pub relay: Option<N>,
}

impl<N: Clone + PartialEq> Path<N> {
    pub fn direct(target: N) -> Path<N> {
        Path { target, relay: None }
    }

    /// Returns the path through `node`, which is direct if that is the target.
    pub fn through(node: N, target: N) -> Path<N> {
        let relay = (node != target).then_some(node);
        Path { target, relay }
    }

    /// Returns the node that the caller connects to.
    pub fn first_hop(&self) -> &N {
        self.relay.as_ref().unwrap_or(&self.target)
    }

    pub fn is_relayed(&self) -> bool {
        self.relay.is_some()
    }

    /// Returns the rounds of a check: the direct path, the current relay, and then other `nodes`. The current relay has a round
    /// of its own, because a change of path interrupts streams.
    pub fn candidates(&self, nodes: &[N]) -> Vec<Vec<Path<N>>> {
        let others = nodes.iter().filter(|node| **node != self.target && *node != self.first_hop());
        let others = others.map(|node| Path::through(node.clone(), self.target.clone()));
        let mut rounds = vec![
            vec![Path::direct(self.target.clone())],
            Vec::from_iter(self.is_relayed().then(|| self.clone())),
            others.take(RELAYS_MAX).collect(),
        ];
        rounds.retain(|round| !round.is_empty());
        rounds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first_hops(path: Path<u8>, nodes: &[u8]) -> Vec<Vec<u8>> {
        let hops = |round: Vec<Path<u8>>| round.iter().map(|path| *path.first_hop()).collect();
        path.candidates(nodes).into_iter().map(hops).collect()
    }

    #[test]
    fn a_check_prefers_the_direct_path_and_then_the_current_relay() {
        assert_eq!(first_hops(Path::direct(1), &[1]), [[1]]);
        assert_eq!(first_hops(Path::direct(2), &[1, 2, 3]), [vec![2], vec![1, 3]]);
        assert_eq!(first_hops(Path::through(3, 2), &[1, 2, 3]), [[2], [3], [1]]);
        assert_eq!(first_hops(Path::direct(0), &Vec::from_iter(0..100))[1].len(), RELAYS_MAX);
        assert_eq!(Path::through(2, 2), Path::direct(2));
    }
}
