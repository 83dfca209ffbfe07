//! More Raft snapshots than their receiver has slots for.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_that_has_not_learned_a_higher_store_limit_refuses_no_snapshot() {
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let sink = Sink::start(CLUSTER, port);
    network.set_snapshot_limits(&TransportConfig::default(), 64);

    let sends = (0..64).map(|_| async {
        let (message, generated) = make_snapshot(&network, 10);
        send_snapshot(&network, message, generated.key).await
    });
    assert_eq!(futures::future::join_all(sends).await, [true; 64]);
    assert_eq!(sink.indexes().len(), 64);
}

#[tokio::test]
async fn a_repair_overtakes_the_queued_balancing_moves() {
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let sink = Sink::start(CLUSTER, port);
    let config = TransportConfig {
        snapshots_max: 1,
        ..TransportConfig::default()
    };
    network.set_snapshot_limits(&config, 0);
    (1..=3).for_each(|learner| network.on_balancing(PeerId(learner)));
    let (mut message, generated) = make_snapshot(&network, 1);
    for learner in 1..=4 {
        let to = message.to.as_mut().expect("a receiver");
        (message.index, to.id, to.role) = (learner, learner, proto::metapb::PeerRole::Learner as i32);
        network.send_snapshot(message.clone(), generated.key, Box::new(drop));
    }
    must("all snapshots arrive", || sink.indexes().len() == 4).await;
    assert_eq!(sink.indexes(), [1, 4, 2, 3]);
}
