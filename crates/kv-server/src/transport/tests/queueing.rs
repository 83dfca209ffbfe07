//! Raft snapshots that wait for their receiver.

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
async fn a_cancellation_ends_the_transfers_to_one_store() {
    // The port accepts connections, and never responds.
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let (message, generated) = make_snapshot(&network, 1);
    let store = StoreId(message.to.expect("a receiver").store_id);
    let mut sending = std::pin::pin!(send_snapshot(&network, message, generated.key));
    assert!(futures::poll!(&mut sending).is_pending());
    network.cancel_snapshots(StoreId(store.0 + 1));
    tokio::task::yield_now().await;
    assert!(futures::poll!(&mut sending).is_pending());
    network.cancel_snapshots(store);
    tokio::task::yield_now().await;
    assert_eq!(futures::poll!(&mut sending), std::task::Poll::Ready(false));
}
