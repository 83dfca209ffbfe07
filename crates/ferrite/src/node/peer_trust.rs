//! Checks that the other nodes accept new connections with this node's TLS files.
//!
//! The files can be valid and still not fit the cluster, for example if all three come from another one. The node uses such files,
//! because the other nodes may be about to get theirs. Its open connections keep working, so nothing else would show the fault.

use futures::future::join_all;
use net::security::SecurityConfig;
use tls::{Dialer, Handshake};

/// A process has up to two addresses, so one with wrong files is never the majority of this many.
const PROBES_MAX: usize = 4;

/// Returns an error that names the files if most of the nodes that respond have certificates that do not fit them.
pub(super) async fn mismatch(dialer: &Dialer, others: &[String], files: &SecurityConfig) -> Option<String> {
    let handshakes = join_all(others.iter().take(PROBES_MAX).map(|address| probe(dialer, address))).await;
    let (index, reason) = majority_rejection(&handshakes)?;
    Some(format!(
        "{} and {} do not fit the other nodes; a new connection to {} fails: {reason}",
        files.ca_path.display(),
        files.cert_path.display(),
        others[index]
    ))
}

/// Tries twice. If a node lost its vote by stalling, one with wrong files could be the majority, and this node would get the blame.
async fn probe(dialer: &Dialer, address: &str) -> Handshake {
    match dialer.probe(address).await {
        Handshake::Unknown => dialer.probe(address).await,
        known => known,
    }
}

/// Returns the first rejection and its index, if more handshakes were rejected than accepted.
fn majority_rejection(handshakes: &[Handshake]) -> Option<(usize, &str)> {
    let (mut accepted, mut rejections) = (0, Vec::new());
    for (index, handshake) in handshakes.iter().enumerate() {
        match handshake {
            Handshake::Accepted => accepted += 1,
            Handshake::Rejected(reason) => rejections.push((index, reason.as_str())),
            Handshake::Unknown => {}
        }
    }
    (rejections.len() > accepted).then(|| rejections[0])
}

#[cfg(test)]
mod tests {
    use tls::Handshake::{Accepted, Rejected, Unknown};

    use super::majority_rejection;

    #[test]
    fn only_a_node_in_the_minority_reports_its_files() {
        let rejected = || Rejected("why".to_owned());
        assert_eq!(majority_rejection(&[]), None);
        assert_eq!(majority_rejection(&[Unknown, Unknown]), None);
        assert_eq!(majority_rejection(&[Accepted, rejected()]), None);
        assert_eq!(majority_rejection(&[Unknown, rejected()]), Some((1, "why")));
        assert_eq!(majority_rejection(&[Accepted, rejected(), rejected()]), Some((1, "why")));
    }
}
