//! Two stores' transports over real sockets on loopback.

use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use engine::MemEngine;
use engine::{Batch, Cf, Engine, keys};
use futures::FutureExt;
use net::listen;
use proto::ferrite_raft::snapshot_part::Part as WirePart;
use proto::ferrite_raft::store_transport_client::StoreTransportClient;
use proto::ferrite_raft::{ConfState, Entry, SnapshotHead, SnapshotMeta, SnapshotPart};
use proto::metapb::{Peer, Region};
use raftstore::Transport;
use raftstore::log::LogPosition;
use raftstore::shell::poller::{Events, Poller};
use raftstore::snapshot::{Generate, Generated, Snapshots};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::io::AsyncReadExt;

use super::queue::Queue;
use super::*;

mod connections;
mod old_stores;
mod queueing;
mod slow_links;

const CLUSTER: ClusterId = ClusterId(7);
const SENDER: StoreId = StoreId(1);
const RECEIVER: StoreId = StoreId(2);
const TIMEOUT: Duration = Duration::from_secs(20);

fn message(index: u64) -> RaftMessage {
    let peer = |store: StoreId| {
        Some(Peer {
            id: store.0 * 10,
            store_id: store.0,
            ..Peer::default()
        })
    };
    RaftMessage {
        region_id: 3,
        from: peer(SENDER),
        to: peer(RECEIVER),
        index,
        ..RaftMessage::default()
    }
}

/// A store that only receives.
struct Sink {
    got: Arc<Mutex<Vec<RaftMessage>>>,
    snapshots: Arc<FileSnapshots>,
    /// The safe point at the time when the last message was delivered.
    safe_point: SafePoint,
    listener: listen::Listener,
    _reader: ReaderThread,
    _dir: tempfile::TempDir,
}

/// Stands in for the Raft threads, until it is dropped.
struct ReaderThread(Arc<Poller>);

impl ReaderThread {
    fn start() -> ReaderThread {
        let poller = Poller::new().expect("descriptors");
        let reader = ReaderThread(poller.clone());
        base::thread::spawn("reader", move || {
            let mut events = Events::default();
            while !events.has_bell() {
                poller.wait(&mut events, true);
                poller.read(&events);
            }
        });
        reader
    }
}

impl Drop for ReaderThread {
    fn drop(&mut self) {
        self.0.ring();
    }
}

impl Sink {
    fn start(cluster: ClusterId, port: TcpListener) -> Sink {
        Sink::start_with(cluster, port, None)
    }

    fn start_with(cluster: ClusterId, port: TcpListener, tls: Option<tls::Acceptor>) -> Sink {
        testkit::reserve_core();
        port.set_nonblocking(true).expect("a socket can be made non-blocking");
        let dir = tempfile::tempdir().expect("a temporary directory");
        let snapshots = Arc::new(FileSnapshots::open(dir.path()).expect("a fresh directory"));
        let got = Arc::new(Mutex::new(Vec::new()));
        let into = got.clone();
        let (reported, safe_point) = (SafePoint::default(), SafePoint::default());
        let (known, at_delivery) = (reported.clone(), safe_point.clone());
        let deliver: service::Deliver = Arc::new(move |messages| {
            at_delivery.raise(known.highest());
            into.lock().extend(messages);
        });
        let folder = snapshots.clone();
        let begin: service::BeginSnapshot = Arc::new(move |message| {
            let meta = message.snapshot.as_ref().expect("a raft snapshot");
            let key = raftstore::message::snapshot_key(RegionId(message.region_id), meta);
            folder.receive(key, meta.region.as_ref().expect("its region"))
        });
        let (config, reader) = (TransportConfig::default(), ReaderThread::start());
        let receiver = service::Receiver::new(cluster, RECEIVER, reported, deliver.clone(), deliver, begin, &config);
        let routes = tonic::service::Routes::new(receiver.clone().into_service()).into_axum_router();
        let extra_protocol = Some(receiver.into_protocol(reader.0.clone()));
        let served = listen::Served {
            routes,
            extra_protocol,
            ..listen::Served::default()
        };
        let listener = listen::serve(port, served, 100, tls).expect("a bound socket can be served");
        Sink {
            got,
            snapshots,
            safe_point,
            listener,
            _reader: reader,
            _dir: dir,
        }
    }

    fn indexes(&self) -> Vec<u64> {
        self.got.lock().iter().map(|message| message.index).collect()
    }
}

/// A network whose only other store is at `address`.
fn network(address: SocketAddr, dir: &tempfile::TempDir) -> Network {
    let resolve: Resolve = Arc::new(move |store| {
        let known = if store == RECEIVER {
            Ok(address.to_string())
        } else {
            Err("no such store".to_owned())
        };
        async move { known }.boxed()
    });
    let config = TransportConfig {
        queue_max: 128,
        ..TransportConfig::default()
    };
    let snapshots = Arc::new(FileSnapshots::open(dir.path()).expect("a fresh directory"));
    Network::new(
        CLUSTER,
        SafePoint::default(),
        &config,
        base::ByteSize::gib(1),
        resolve,
        snapshots,
        tls::Dialer::plain(),
    )
}

fn free_port() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").expect("a free port")
}

async fn must(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = MonoTime::now() + TIMEOUT;
    while !holds() {
        assert!(MonoTime::now() < deadline, "gave up waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_order_and_again_after_a_restart() {
    let port = free_port();
    let address = port.local_addr().expect("it has an address");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let network = network(address, &dir);
    let sink = Sink::start(CLUSTER, port);
    for round in 0..10 {
        network.send((0..10).map(|i| message(round * 10 + i)).collect());
    }
    must("all messages arrive", || sink.indexes().len() == 100).await;
    assert_eq!(sink.indexes(), (0..100).collect::<Vec<_>>());

    assert!(
        sink.listener.stop(TIMEOUT).await,
        "an idle raft stream does not hold up a stop"
    );
    network.send(vec![message(1000)]);
    let sink = Sink::start(CLUSTER, TcpListener::bind(address).expect("the port is free again"));
    // Keep resending, as Raft does. Messages sent while the receiver was down may be lost.
    must("messages arrive again", || {
        network.send(vec![message(2000)]);
        sink.indexes().contains(&2000)
    })
    .await;
    network.stop();
}

#[test]
fn a_full_queue_drops_the_newest() {
    let queue = Queue::new(128);
    let before = metrics::DROPPED.with_label_values(&["full"]).get();
    for index in 0..130 {
        queue.push(message(index));
    }
    assert!(metrics::DROPPED.with_label_values(&["full"]).get() >= before + 2);
    let taken: Vec<u64> = queue.take().iter().map(|message| message.index).collect();
    assert_eq!(taken, (0..128).collect::<Vec<_>>());
}

#[test]
fn a_queue_is_bounded_by_bytes_and_batches_too() {
    let queue = Queue::new(100_000);
    let large = |index| {
        let entry = Entry {
            data: vec![0; 1 << 20].into(),
            ..Entry::default()
        };
        RaftMessage {
            entries: vec![entry],
            ..message(index)
        }
    };
    (0..100).for_each(|index| queue.push(large(index)));
    let mut taken = Vec::new();
    while taken.last().is_none_or(|last| *last < 63) {
        let batch = queue.take();
        assert_eq!(batch.len(), 1, "a megabyte closes a batch");
        taken.extend(batch.iter().map(|message| message.index));
    }
    assert_eq!(taken, (0..64).collect::<Vec<_>>(), "64 MiB wait, no more");
    assert!(queue.take().is_empty(), "nothing is left");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_from_another_cluster_are_rejected() {
    // Other tests change the same metrics.
    if testkit::passed_alone() {
        return;
    }
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let sink = Sink::start(ClusterId(8), port);
    let failed = metrics::CONNECTS.with_label_values(&["ok"]).get();
    must("the stream was opened and refused twice", || {
        network.send(vec![message(1)]);
        metrics::CONNECTS.with_label_values(&["ok"]).get() >= failed + 2
    })
    .await;
    assert_eq!(sink.indexes(), [0; 0], "a message of another cluster was delivered");
}

/// Does not compress, so a snapshot has its full size on the wire.
fn value(number: usize) -> Vec<u8> {
    let mut value = vec![0; 1000];
    SmallRng::seed_from_u64(number as u64).fill_bytes(&mut value);
    value
}

/// Makes a raft snapshot of `pairs` pairs in the network's directory.
fn make_snapshot(network: &Network, pairs: usize) -> (RaftMessage, Generated) {
    let engine = Arc::new(MemEngine::new());
    let mut batch = Batch::new();
    for i in 0..pairs {
        batch.put(Cf::Default, keys::data_key(format!("k{i:06}").as_bytes()), value(i));
    }
    engine.write(batch).expect("memory takes it");
    let region = Region {
        id: 3,
        ..Region::default()
    };
    let key = Key {
        region: RegionId(3),
        position: LogPosition { index: 9, term: 2 },
    };
    let generated = network
        .0
        .snapshots
        .generate(&Generate {
            key,
            region: region.clone(),
            data: engine.snapshot(),
        })
        .expect("a snapshot is made");
    let meta = SnapshotMeta {
        index: 9,
        term: 2,
        conf_state: Some(ConfState::default()),
        region: Some(region),
    };
    (
        RaftMessage {
            snapshot: Some(meta.into()),
            ..message(9)
        },
        generated,
    )
}

/// Sends a snapshot and waits for the result.
async fn send_snapshot(network: &Network, message: RaftMessage, key: Key) -> bool {
    let (report, reported) = tokio::sync::oneshot::channel();
    network.send_snapshot(
        message,
        key,
        false,
        Box::new(move |done| report.send(done).expect("the test waits for the outcome")),
    );
    tokio::time::timeout(TIMEOUT, reported)
        .await
        .expect("an outcome comes")
        .expect("the outcome is reported")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_snapshot_is_complete_before_its_message_is_delivered() {
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let sink = Sink::start(CLUSTER, port);
    let (message, generated) = make_snapshot(&network, 2000);
    let key = generated.key;
    assert!(send_snapshot(&network, message.clone(), key).await);
    assert_eq!(*sink.got.lock(), [message]);
    assert!(sink.snapshots.contains(key));
    let target = MemEngine::new();
    sink.snapshots.load(key, &target).expect("it can be loaded");
    let last = target.get(Cf::Default, &keys::data_key(b"k001999")).expect("memory answers");
    assert_eq!(last.as_deref(), Some(&value(1999)[..]));
}

/// Otherwise, a store that cannot reach PD would serve stale reads that miss the versions that its leader has collected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_safe_point_is_raised_before_messages_are_delivered() {
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let sink = Sink::start(CLUSTER, port);
    network.0.safe_point.raise(Ts(5));
    network.send(vec![message(1)]);
    must("the message arrives", || sink.indexes() == [1]).await;
    assert_eq!(sink.safe_point.highest(), Ts(5));
    network.0.safe_point.raise(Ts(8));
    let (message, generated) = make_snapshot(&network, 10);
    assert!(send_snapshot(&network, message, generated.key).await);
    assert_eq!(sink.safe_point.highest(), Ts(8));
}

/// A proxy to `address`. It closes its first connections after the byte counts in `cuts`, and leaves later ones open.
async fn cutting_proxy(address: SocketAddr, cuts: &'static [u64], passed: Arc<AtomicU64>) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let proxy_address = listener.local_addr().expect("it has an address");
    tokio::spawn(async move {
        for number in 0.. {
            let (caller, _) = listener.accept().await.expect("a connection arrives");
            let upstream = tokio::net::TcpStream::connect(address).await.expect("the store listens");
            let (passed, limit) = (passed.clone(), cuts.get(number).copied().unwrap_or(u64::MAX));
            tokio::spawn(async move {
                let ((mut from, mut back), (mut answers, mut to)) = (caller.into_split(), upstream.into_split());
                tokio::spawn(async move { tokio::io::copy(&mut answers, &mut back).await });
                let copied = tokio::io::copy(&mut (&mut from).take(limit), &mut to).await;
                passed.fetch_add(copied.unwrap_or(0), Ordering::Relaxed);
            });
        }
    });
    proxy_address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raft_snapshot_resumes_after_a_broken_stream() {
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let passed = Arc::new(AtomicU64::new(0));
    let address = port.local_addr().expect("it has an address");
    let address = cutting_proxy(address, &[3 << 20, 3 << 20], passed.clone()).await;
    let network = network(address, &dir);
    let sink = Sink::start(CLUSTER, port);
    let (message, generated) = make_snapshot(&network, 8000);
    let key = generated.key;
    assert!(send_snapshot(&network, message.clone(), key).await);
    assert_eq!(*sink.got.lock(), [message]);
    let target = MemEngine::new();
    sink.snapshots.load(key, &target).expect("it can be loaded");
    let mut count = 0;
    let all = target.snapshot();
    let mut cursor = all.cursor(Cf::Default, b"", b"").expect("a cursor");
    while cursor.next().expect("memory answers").is_some() {
        count += 1;
    }
    assert_eq!(count, 8000);
    network.stop();
    let passed = || passed.load(Ordering::Relaxed);
    must("the last connection ended", || passed() > 8 << 20).await;
    assert!(passed() < 11 << 20, "{} bytes for 8 MiB: the transfer restarted", passed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_or_missing_raft_snapshot_is_rejected() {
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let sink = Sink::start(CLUSTER, port);
    let (message, generated) = make_snapshot(&network, 2000);
    let key = generated.key;
    let mut parts = Vec::new();
    let mut take = |part: raftstore::snapshot::Part| {
        parts.push(SnapshotPart {
            part: Some(part.into_wire()),
        });
        Ok(())
    };
    let made = network.0.snapshots.made(key).expect("just made");
    made.read(0, &mut take).expect("memory reads");
    let channel = network.connect(RECEIVER).await.expect("it listens");
    let mut client = StoreTransportClient::new(channel);
    let mut send = async |parts: Vec<SnapshotPart>| {
        let head = SnapshotHead {
            cluster_id: CLUSTER.0,
            message: Some(message.clone()),
            transfer: 1,
            ..SnapshotHead::default()
        };
        let head = SnapshotPart {
            part: Some(WirePart::Head(head)),
        };
        let all = std::iter::once(head).chain(parts);
        client
            .snapshot(futures::stream::iter(all))
            .await
            .map(drop)
            .map_err(|status| status.code())
    };
    let mut flipped = parts.clone();
    if let Some(WirePart::Chunk(chunk)) = &mut flipped[3].part {
        let mut pairs = chunk.pairs.to_vec();
        pairs[100] ^= 1;
        chunk.pairs = pairs.into();
    }
    assert_eq!(send(flipped).await, Err(tonic::Code::DataLoss), "a flipped bit");
    assert_eq!(send(parts[..4].to_vec()).await, Err(tonic::Code::DataLoss), "half of it");
    let mut short = parts.clone();
    short.remove(2);
    assert_eq!(send(short).await, Err(tonic::Code::DataLoss), "a chunk is missing");
    drop((made, generated));
    assert!(!send_snapshot(&network, message.clone(), key).await, "it is gone");
    assert!(
        sink.got.lock().is_empty() && !sink.snapshots.contains(key),
        "a corrupt snapshot was delivered"
    );
    assert_eq!(send(parts).await, Ok(()));
}

#[tokio::test]
async fn a_snapshot_result_is_reported_even_if_the_transport_stops() {
    let (port, dir) = (free_port(), tempfile::tempdir().expect("a temporary directory"));
    let network = network(port.local_addr().expect("it has an address"), &dir);
    let (message, generated) = make_snapshot(&network, 1);
    let key = generated.key;
    let reported = Arc::new(AtomicBool::new(false));
    let report = reported.clone();
    // Nothing accepts connections on the port, so the sender waits until the transport stops.
    network.send_snapshot(
        message,
        key,
        false,
        Box::new(move |done| report.store(!done, Ordering::Release)),
    );
    network.stop();
    must("the failure is reported", || reported.load(Ordering::Acquire)).await;
}
