//! A real store beside one whose record in PD is below the floor.

use proto::metapb::{Store, StoreLabel};
use raftstore::log::{EngineLog, LogConfig};
use raftstore::peer::{Report, SplitWanted};
use raftstore::shell::{Parts, RaftStore, Reporter};
use test_pd::{TestPd, must_bootstrap, peer};

use super::*;
use crate::pd_client::{PdLink, StorePd, deadline, peers};

const NEW: StoreId = SENDER;
const OLD: StoreId = RECEIVER;
const REGION: RegionId = RegionId(10);
/// The numbers of `raft`'s message types.
const APPEND: u32 = 3;
const APPEND_RESPONSE: u32 = 4;
const VOTE: u32 = 5;
const PRE_VOTE: u32 = 17;

struct NoReports;

impl Reporter for NoReports {
    fn report(&self, _: Report) {}
    fn split_wanted(&self, _: SplitWanted) {}
    fn forget(&self, _: RegionId) {}
    fn ask_membership(&self, _: RaftMessage) {}
}

/// A store whose only region has its other peers on the old store, and on one that is down.
struct NewStore {
    raft: RaftStore,
    network: Network,
    listener: listen::Listener,
    /// The results of its lookups of the old store.
    lookups: Arc<Mutex<Vec<Result<String, String>>>>,
    _log_dir: tempfile::TempDir,
}

impl NewStore {
    async fn start(link: Arc<dyn PdLink>, dir: &tempfile::TempDir) -> NewStore {
        let old_stores = OldStores::among(&link.stores(deadline()).await.unwrap());
        tokio::spawn(old_stores.clone().recheck(link.clone()));
        let (resolve, lookups) = (addresses::resolve(link, old_stores.clone()), Arc::<Mutex<Vec<_>>>::default());
        let (mut network, seen) = (network(free_port().local_addr().unwrap(), dir), lookups.clone());
        Arc::get_mut(&mut network.0).unwrap().resolve = Arc::new(move |store| {
            let seen = seen.clone();
            let note = move |found: &Result<String, String>| seen.lock().extend((store == OLD).then(|| found.clone()));
            resolve(store).inspect(note).boxed()
        });

        let log_dir = tempfile::tempdir().unwrap();
        let log = EngineLog::open(log_dir.path(), &LogConfig::default(), Box::new(|error| panic!("{error}")));
        let (engine, log) = (Arc::new(MemEngine::new()), Arc::new(log.unwrap()));
        raftstore::store::write_ident(&*engine, CLUSTER, NEW).unwrap();
        raftstore::store::write_regions(&*engine, &*log, NEW, &[region()]).unwrap();
        let raft = RaftStore::start(Parts {
            store: NEW,
            cluster: CLUSTER,
            config: raftstore::Config::default(),
            entry_memory: base::ByteSize::mib(16),
            engine,
            log,
            snapshots: network.0.snapshots.clone(),
            staging: Arc::<engine::staging::MemStaging>::default(),
            space: Default::default(),
            transport: Arc::new(network.clone()),
            reporter: Arc::new(NoReports),
            answer: Box::new(|answer| answer()),
            garbage: raftstore::data::digest::NO_GARBAGE,
            seed: 1,
            fatal: Box::new(|error| panic!("{error}")),
        });
        let raft = raft.unwrap();

        let store = raft.clone();
        let deliver: service::Deliver = Arc::new(move |messages| store.post_messages(messages));
        let begin: service::BeginSnapshot = Arc::new(|_| panic!("the store has begun to receive a snapshot"));
        let config = TransportConfig::default();
        let receiver = service::Receiver::new(CLUSTER, NEW, SafePoint::default(), deliver.clone(), deliver, begin, &config);
        let receiver = receiver.without(old_stores);
        let served = listen::Served {
            routes: tonic::service::Routes::new(receiver.clone().into_service()).into_axum_router(),
            extra_protocol: Some(receiver.into_protocol(raft.poller().clone())),
            ..listen::Served::default()
        };
        let port = listen::bind(([127, 0, 0, 1], 0).into(), "--addr").unwrap();
        NewStore {
            listener: listen::serve(port, served, 100, None).unwrap(),
            raft,
            network,
            lookups,
            _log_dir: log_dir,
        }
    }
}

fn region() -> Region {
    Region {
        peers: (1..=3).map(|store| peer(10 * store, store)).collect(),
        ..test_pd::region(REGION.0, b"", b"", 1)
    }
}

fn record(level: &str, address: SocketAddr) -> Store {
    let label = StoreLabel {
        value: level.to_owned(),
        ..pd::upgrade::store_level_label()
    };
    Store {
        address: address.to_string(),
        labels: vec![label],
        ..test_pd::store(OLD.0)
    }
}

/// Returns a PD that has the old store at `address`, with level 5.
async fn pd_with_old_store(address: SocketAddr) -> (TestPd, Arc<dyn PdLink>) {
    let pd = TestPd::start().await;
    must_bootstrap(&mut pd.client().await).await;
    let link = Arc::new(StorePd::local(pd.pd.handle().clone(), Arc::new(|_| {})));
    link.put_store(record("5", address), deadline()).await.unwrap();
    (pd, link)
}

/// A message from the old store's peer in term 9. Its log ends where that of a new region does.
fn from_old(kind: u32) -> RaftMessage {
    RaftMessage {
        region_id: REGION.0,
        from: Some(peer(20, OLD.0)),
        to: Some(peer(10, NEW.0)),
        epoch: region().region_epoch,
        kind,
        term: 9,
        log_term: 5,
        index: 5,
        ..RaftMessage::default()
    }
}

/// A store heartbeat, requests for votes, and the first entry of a leader.
fn requests_of_old() -> Vec<RaftMessage> {
    let beat = RaftMessage {
        from: Some(peer(0, OLD.0)),
        to: Some(peer(0, NEW.0)),
        is_beat: true,
        ..RaftMessage::default()
    };
    let entry = Entry {
        term: 9,
        index: 6,
        ..Entry::default()
    };
    let append = RaftMessage {
        entries: vec![entry],
        ..from_old(APPEND)
    };
    vec![beat, from_old(PRE_VOTE), from_old(VOTE), append]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_store_gets_no_vote_or_acknowledgement_until_it_has_registered_again() {
    // Other tests change the same metrics.
    if testkit::passed_alone() {
        return;
    }
    let (dirs, sink) = (
        [(); 2].map(|()| tempfile::tempdir().unwrap()),
        Sink::start(CLUSTER, free_port()),
    );
    let (_pd, link) = pd_with_old_store(sink.listener.address).await;
    let new = NewStore::start(link.clone(), &dirs[0]).await;
    let (mut old, address) = (network(sink.listener.address, &dirs[1]), new.listener.address);
    Arc::get_mut(&mut old.0).unwrap().resolve = Arc::new(move |_| async move { Ok(address.to_string()) }.boxed());

    let dropped = metrics::DROPPED.with_label_values(&["old_store"]);
    must("the old store counts as unreachable, although its messages arrive", || {
        old.send(requests_of_old());
        dropped.get() >= 40 && new.lookups.lock().len() >= 2 && new.raft.is_unreachable(OLD)
    })
    .await;
    let (snapshot, generated) = make_snapshot(&old, 1);
    let snapshot = RaftMessage {
        from: snapshot.to,
        to: snapshot.from,
        ..snapshot
    };
    assert!(!send_snapshot(&old, snapshot, generated.key).await);
    let reason = format!("store 2 at {} is below cluster level", sink.listener.address);
    for lookup in new.lookups.lock().iter() {
        assert!(lookup.as_ref().is_err_and(|error| error.starts_with(&reason)), "{lookup:?}");
    }
    let (state, last_index) = new.raft.raft_log().peek(REGION).unwrap();
    assert_eq!((state.term, state.vote, last_index), (5, 0, 5));
    assert_eq!(*sink.got.lock(), []);

    link.put_store(record("6", sink.listener.address), deadline()).await.unwrap();
    must("the upgraded store gets an acknowledgement", || {
        old.send(requests_of_old());
        let is_acknowledgement = |got: &RaftMessage| got.kind == APPEND_RESPONSE && !got.reject && got.index == 6;
        sink.got.lock().iter().any(is_acknowledgement) && !new.raft.is_unreachable(OLD)
    })
    .await;
    new.network.stop();
    new.raft.stop().unwrap();
}

/// The sender may share no region with this store, which then never looks it up to connect.
#[tokio::test]
async fn a_dropped_message_reveals_that_its_sender_was_upgraded() {
    let address = free_port().local_addr().unwrap();
    let (_pd, link) = pd_with_old_store(address).await;
    let old_stores = OldStores::among(&link.stores(deadline()).await.unwrap());
    link.put_store(record("6", address), deadline()).await.unwrap();
    assert!(old_stores.drops(&from_old(APPEND), 1));
    tokio::spawn(old_stores.clone().recheck(link));
    must("its messages pass", || !old_stores.drops(&from_old(APPEND), 1)).await;
}

#[tokio::test]
async fn an_old_store_has_no_address_for_any_call_until_it_has_registered_again() {
    let (address, old_stores) = (free_port().local_addr().unwrap(), OldStores::default());
    let (_pd, link) = pd_with_old_store(address).await;
    let resolve = addresses::resolve(link.clone(), old_stores.clone());
    for found in [resolve(OLD).await, peers::address(&*link, OLD, deadline()).await] {
        assert!(
            found.as_ref().is_err_and(|error| error.contains("stop all nodes")),
            "{found:?}"
        );
    }
    assert!(old_stores.drops(&from_old(APPEND), 1));

    link.put_store(record("6", address), deadline()).await.unwrap();
    assert_eq!(peers::address(&*link, OLD, deadline()).await, Ok(address.to_string()));
    assert_eq!(resolve(OLD).await, Ok(address.to_string()));
    assert!(!old_stores.drops(&from_old(APPEND), 1));
}
