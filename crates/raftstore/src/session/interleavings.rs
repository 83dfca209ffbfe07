//! A model of a heartbeat that arrives while a peer ends its session.

use sync::model::{self, spawn};

use super::*;

#[test]
fn a_heartbeat_counts_only_if_the_peer_that_ends_the_session_sees_it() {
    model::must_hold(|| {
        let session = Arc::new(Session {
            id: 1,
            heard: AtomicU64::new(1),
            confirmed: AtomicU64::new(1),
        });
        let for_network = session.clone();
        let heartbeat = spawn(move || for_network.hear(MonoTime(2)));
        session.end();
        let heard = session.heard();
        heartbeat.join() == (heard == MonoTime(2)) && session.heard() == heard
    });
}
