//! Sends the same random requests to etcd and to PD, and expects identical responses, including revisions.
//!
//! `FERRITE_ETCD_REQUESTS` sets the number of requests. Such a run draws a new seed, unless `FERRITE_ETCD_SEED` sets one.

use futures::{StreamExt, stream};
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::mvccpb::Event;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::watches::create;
use super::*;

const REQUESTS: u64 = 2000;

/// A single-member etcd process.
struct Etcd {
    child: std::process::Child,
    address: String,
    _dir: TempDir,
}

impl Etcd {
    async fn start(mut command: Command) -> Etcd {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let ports = test_cluster::free_ports(2);
        let (client, peer) = (ports[0], ports[1]);
        let (client_url, peer_url) = (format!("http://{client}"), format!("http://{peer}"));
        command
            .arg("--data-dir")
            .arg(dir.path())
            .args(["--log-level", "error", "--name", "one"]);
        command.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command.args(["--initial-cluster", &format!("one={peer_url}")]);
        let address = client.to_string();
        let child = command.spawn().expect("it is installed");
        let deadline = MonoTime::now() + TIMEOUT;
        while !status(&address).await.is_ok_and(|reported| reported.leader != 0) {
            assert!(MonoTime::now() < deadline, "etcd does not start");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Etcd {
            child,
            address,
            _dir: dir,
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Generates random requests that often match existing data.
struct Random {
    rng: SmallRng,
    revision: i64,
}

impl Random {
    fn key(&mut self) -> Bytes {
        let keys = ["a", "ab", "abc", "b", "c", "ca", "d", ""];
        let last = keys.len() - usize::from(!self.rng.random_ratio(1, 50));
        Bytes::from_static(keys[self.rng.random_range(0..last)].as_bytes())
    }

    fn end(&mut self) -> Bytes {
        let ends: [&[u8]; 8] = [b"", b"", b"", b"b", b"c", b"e", b"\0", b"a"];
        Bytes::from_static(ends.choose(&mut self.rng).expect("some"))
    }

    /// Returns mostly 0, sometimes a past revision, and rarely a future one.
    fn some_revision(&mut self) -> i64 {
        match self.rng.random_range(0..10) {
            0..7 => 0,
            7..9 => self.rng.random_range((self.revision - 20).max(1)..=self.revision),
            _ => self.rng.random_range(1..self.revision + 5),
        }
    }

    fn flag(&mut self) -> bool {
        self.rng.random_ratio(1, 5)
    }

    fn lease(&mut self) -> i64 {
        if self.flag() { self.rng.random_range(1..5) } else { 0 }
    }

    fn range(&mut self) -> RangeRequest {
        let sort_target = if self.flag() { self.rng.random_range(0..5) } else { 0 };
        // With a sort target other than the key and no sort order, etcd applies the limit before sorting. Avoid that quirk.
        let sort_order = match sort_target {
            0 => self.rng.random_range(0..3),
            _ => self.rng.random_range(1..3),
        };
        RangeRequest {
            key: self.key(),
            range_end: self.end(),
            limit: if self.flag() { self.rng.random_range(-1..4) } else { 0 },
            revision: self.some_revision(),
            sort_order,
            sort_target,
            serializable: self.flag(),
            keys_only: self.flag(),
            count_only: self.flag(),
            min_mod_revision: if self.flag() { self.some_revision() } else { 0 },
            max_mod_revision: if self.flag() { self.some_revision() } else { 0 },
            min_create_revision: if self.flag() { self.some_revision() } else { 0 },
            max_create_revision: if self.flag() { self.some_revision() } else { 0 },
        }
    }

    fn put(&mut self) -> PutRequest {
        let ignore_value = self.flag();
        let has_value = !ignore_value || self.flag();
        PutRequest {
            key: self.key(),
            value: if has_value {
                Bytes::from(self.rng.random_range(0..4).to_string())
            } else {
                Bytes::new()
            },
            lease: self.lease(),
            prev_kv: self.flag(),
            ignore_value,
            ignore_lease: self.flag(),
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key(),
            range_end: if self.flag() { self.end() } else { Bytes::new() },
            prev_kv: self.flag(),
        }
    }

    fn compare(&mut self) -> Compare {
        let number = if self.flag() {
            self.rng.random_range(0..4)
        } else {
            self.some_revision()
        };
        let (target, reported) = match self.rng.random_range(0..5) {
            0 => (0, TargetUnion::Version(number)),
            1 => (1, TargetUnion::CreateRevision(number)),
            2 => (2, TargetUnion::ModRevision(number)),
            3 => (3, TargetUnion::Value(Bytes::from(self.rng.random_range(0..4).to_string()))),
            _ => (4, TargetUnion::Lease(number.min(4))),
        };
        Compare {
            result: self.rng.random_range(0..4),
            target,
            key: self.key(),
            range_end: if self.flag() { self.end() } else { Bytes::new() },
            target_union: (!self.rng.random_ratio(1, 20)).then_some(reported),
        }
    }

    fn txn(&mut self) -> TxnRequest {
        let mut ops = || {
            let count = self.rng.random_range(0..4);
            let op = |_| match self.rng.random_range(0..3) {
                0 => Op::RequestRange(self.range()),
                1 => Op::RequestPut(self.put()),
                _ => {
                    let delete = self.delete();
                    // etcd does not detect a put that overlaps an open-ended range deletion in the same transaction. Avoid that
                    // case.
                    let range_end = if delete.range_end == "\0" {
                        Bytes::new()
                    } else {
                        delete.range_end
                    };
                    Op::RequestDeleteRange(DeleteRangeRequest { range_end, ..delete })
                }
            };
            let ops = (0..count).map(op);
            ops.map(|op| RequestOp { request: Some(op) }).collect::<Vec<_>>()
        };
        let (success, failure) = (ops(), ops());
        let compares = self.rng.random_range(0..3);
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success,
            failure,
        }
    }
}

/// Clears the header fields that differ between two clusters with the same data.
fn strip(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        (header.cluster_id, header.member_id, header.raft_term) = (0, 0, 0);
    }
}

/// Sends a request to both servers and compares the responses. Evaluates to the revision that they report.
macro_rules! both {
    ($channels:expr, $client:ident, $method:ident, $request:expr, $normal:expr) => {{
        let request = $request;
        let [ours, theirs] = $channels;
        let ours = $client::new(ours.clone()).$method(request.clone()).await;
        let theirs = $client::new(theirs.clone()).$method(request.clone()).await;
        let [ours, theirs] = [ours, theirs].map(|answer| {
            let reported = answer.map(|answer| {
                let mut answer = answer.into_inner();
                strip(&mut answer.header);
                $normal(&mut answer);
                answer
            });
            reported.map_err(|error| (error.code(), error.message().to_owned()))
        });
        assert_eq!(ours, theirs, "ours and etcd's answer to {request:#?}");
        ours.ok().and_then(|answer| answer.header).map(|header| header.revision)
    }};
}

/// Returns the events up to revision `last`, and the revision of a compaction that cancelled the watch, if any. Waits a limited
/// time for at least `least` events.
async fn watched(channel: &Channel, wanted: WatchCreateRequest, last: i64, least: usize) -> (Vec<Event>, i64) {
    let mut client = WatchClient::new(channel.clone());
    let progress = WatchRequest {
        request_union: Some(watch_request::RequestUnion::ProgressRequest(WatchProgressRequest {})),
    };
    let asks = stream::repeat(progress).then(|progress| async move {
        // Let past events arrive first. Depending on its version, etcd answers an earlier progress request too early or never.
        tokio::time::sleep(Duration::from_millis(300)).await;
        progress
    });
    let requests = stream::iter([create(wanted)]).chain(asks);
    let mut answers = client.watch(requests).await.expect("a stream").into_inner();
    let deadline = MonoTime::now() + TIMEOUT;
    let mut events = Vec::new();
    loop {
        let answer = answers.message().await.expect("it goes on").expect("an answer");
        if answer.compact_revision != 0 {
            return (events, answer.compact_revision);
        }
        events.extend(answer.events);
        let has_waited = events.len() >= least || MonoTime::now() >= deadline;
        if has_waited && answer.watch_id == -1 && answer.header.is_some_and(|header| header.revision >= last) {
            return (events, 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_get_the_same_responses_as_from_etcd() {
    let Some(command) = program("etcd") else { return };
    let (etcd, cluster) = (Etcd::start(command).await, members(1));
    let ours = connect(&cluster.endpoints()[0]).await.expect("it runs");
    let channels = [&ours, &connect(&etcd.address).await.expect("it runs")];
    let number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse().ok());
    let seed = number("FERRITE_ETCD_SEED").unwrap_or_else(|| match number("FERRITE_ETCD_REQUESTS") {
        Some(_) => rand::make_rng::<SmallRng>().random(),
        None => 1,
    });
    let requests = number("FERRITE_ETCD_REQUESTS").unwrap_or(REQUESTS);
    println!("FERRITE_ETCD_SEED={seed}");
    let rng = SmallRng::seed_from_u64(seed);
    let mut random = Random { rng, revision: 1 };
    let mut compacted = 1;
    for _ in 0..requests {
        let reported = match random.rng.random_range(0..40) {
            0..10 => both!(channels, KvClient, put, random.put(), |_: &mut PutResponse| {}),
            10..14 => both!(
                channels,
                KvClient,
                delete_range,
                random.delete(),
                |_: &mut DeleteRangeResponse| {}
            ),
            14..24 => both!(channels, KvClient, range, random.range(), |_: &mut RangeResponse| {}),
            24..35 => both!(channels, KvClient, txn, random.txn(), |_: &mut TxnResponse| {}),
            35 => {
                let grant = LeaseGrantRequest {
                    id: random.rng.random_range(1..5),
                    ttl: random.rng.random_range(1000..2000),
                };
                both!(channels, LeaseClient, lease_grant, grant, |_: &mut LeaseGrantResponse| {})
            }
            36 => {
                let id = random.rng.random_range(1..5);
                both!(
                    channels,
                    LeaseClient,
                    lease_revoke,
                    LeaseRevokeRequest { id },
                    |_: &mut LeaseRevokeResponse| {}
                )
            }
            37 => {
                let ask = LeaseTimeToLiveRequest {
                    id: random.rng.random_range(1..5),
                    keys: true,
                };
                both!(
                    channels,
                    LeaseClient,
                    lease_time_to_live,
                    ask,
                    |reported: &mut LeaseTimeToLiveResponse| {
                        reported.ttl = reported.ttl.min(0);
                        reported.keys.sort();
                    }
                )
            }
            38 => both!(
                channels,
                LeaseClient,
                lease_leases,
                LeaseLeasesRequest {},
                |reported: &mut LeaseLeasesResponse| {
                    reported.leases.sort_by_key(|lease| lease.id);
                }
            ),
            _ => {
                let revision = random.rng.random_range((random.revision - 40).max(1)..random.revision + 3);
                let compact = CompactionRequest {
                    revision,
                    physical: true,
                };
                if revision <= random.revision {
                    compacted = compacted.max(revision);
                }
                both!(channels, KvClient, compact, compact, |_: &mut CompactionResponse| {})
            }
        };
        random.revision = reported.unwrap_or(random.revision).max(random.revision);
    }
    for _ in 0..10 {
        let wanted = WatchCreateRequest {
            key: Bytes::from_static(b"a"),
            range_end: random.end(),
            start_revision: random.rng.random_range((compacted - 3).max(1)..=random.revision),
            filters: if random.flag() {
                vec![random.rng.random_range(0..2)]
            } else {
                Vec::new()
            },
            ..WatchCreateRequest::default()
        };
        // Skip empty ranges, which cannot be watched. Also skip the compacted revision, because etcd loses a deletion made in it.
        if wanted.range_end == "a" || wanted.start_revision == compacted {
            continue;
        }
        let ours = watched(channels[0], wanted.clone(), random.revision, 0).await;
        let theirs = watched(channels[1], wanted.clone(), random.revision, ours.0.len()).await;
        assert_eq!(ours, theirs, "{wanted:?}");
    }
    println!("{requests} requests, {} revisions: the same answers", random.revision);
}
