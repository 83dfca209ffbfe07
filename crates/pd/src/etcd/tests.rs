//! Compares the store with a model that keeps a complete map per revision, and tests edge cases.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Op;
use proto::ferrite_pd::EtcdCommand;
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;

use super::*;

type Pairs = BTreeMap<Bytes, KeyValue>;

/// A complete copy of every revision.
struct Model {
    /// Indexed by revision, starting with the empty store.
    states: Vec<Pairs>,
    leases: Vec<i64>,
}

#[derive(Clone, Debug)]
enum Action {
    Put {
        key: u8,
        value: u8,
        lease: i64,
        keep: bool,
    },
    Delete {
        from: u8,
        to: u8,
    },
    /// Puts one key if another has this version, else deletes it.
    Txn {
        asked: u8,
        version: i64,
        key: u8,
    },
    Grant(i64),
    Revoke(i64),
    Compact(i64),
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let (key, lease) = (0..6_u8, 0..3_i64);
    let put = (key.clone(), any::<u8>(), lease.clone(), any::<bool>());
    let action = prop_oneof![
        6 => put.prop_map(|(key, value, lease, keep)| Action::Put { key, value, lease, keep }),
        3 => (key.clone(), 0..7_u8).prop_map(|(from, to)| Action::Delete { from, to }),
        3 => (key.clone(), 0..3_i64, key).prop_map(|(asked, version, key)| Action::Txn { asked, version, key }),
        1 => lease.clone().prop_map(Action::Grant),
        1 => lease.prop_map(Action::Revoke),
        1 => (0..30_i64).prop_map(Action::Compact),
    ];
    prop::collection::vec(action, 1..40)
}

fn name(key: u8) -> Bytes {
    Bytes::from(vec![b'a' + key])
}

fn put(key: &Bytes, value: impl Into<Bytes>, lease: i64) -> PutRequest {
    PutRequest {
        key: key.clone(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    }
}

fn delete(key: &Bytes, range_end: &Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        prev_kv: true,
    }
}

fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn compare(key: &Bytes, target: CompareTarget, actual: TargetUnion) -> Compare {
    Compare {
        key: key.clone(),
        target: target as i32,
        target_union: Some(actual),
        ..Compare::default()
    }
}

fn apply(etcd: &mut Etcd, kind: Kind) -> Result<EtcdResponse, Error> {
    let command = EtcdCommand { kind: Some(kind) };
    check(&command)?;
    etcd.apply(&command)
}

fn must(etcd: &mut Etcd, kind: Kind) -> EtcdResponse {
    apply(etcd, kind).expect("the request is valid")
}

impl Model {
    fn new() -> Model {
        Model {
            states: vec![Pairs::new(); 2],
            leases: Vec::new(),
        }
    }

    fn now(&self) -> &Pairs {
        self.states.last().expect("there is a first")
    }

    fn revision(&self) -> i64 {
        self.states.len() as i64 - 1
    }

    fn put(&mut self, key: &Bytes, value: Bytes, lease: i64) {
        let (mut pairs, revision) = (self.now().clone(), self.revision() + 1);
        let pair = pairs.entry(key.clone()).or_insert_with(|| KeyValue {
            key: key.clone(),
            create_revision: revision,
            ..KeyValue::default()
        });
        (pair.value, pair.lease, pair.mod_revision) = (value, lease, revision);
        pair.version += 1;
        self.states.push(pairs);
    }

    fn delete(&mut self, gone: impl Fn(&KeyValue) -> bool) -> i64 {
        let mut pairs = self.now().clone();
        pairs.retain(|_, pair| !gone(pair));
        let deleted = self.now().len() - pairs.len();
        if deleted > 0 {
            self.states.push(pairs);
        }
        deleted as i64
    }

    /// Returns the events of a revision for a watcher of all keys: the new pair, if it was a put, and the previous pair.
    fn changes(&self, revision: i64) -> Vec<(Bytes, i64, Option<KeyValue>, Option<KeyValue>)> {
        let (before, after) = (&self.states[revision as usize - 1], &self.states[revision as usize]);
        let keys: std::collections::BTreeSet<&Bytes> = before.keys().chain(after.keys()).collect();
        let changed = keys.into_iter().filter(|key| before.get(*key) != after.get(*key));
        let actual = |key: &Bytes| (key.clone(), revision, after.get(key).cloned(), before.get(key).cloned());
        changed.map(actual).collect()
    }
}

fn action(etcd: &mut Etcd, model: &mut Model, action: Action) {
    match action {
        Action::Put { key, value, lease, keep } => {
            let (key, value) = (name(key), Bytes::from(vec![value; 3]));
            let known = model.now().get(&key).cloned();
            let request = PutRequest {
                ignore_value: keep,
                prev_kv: true,
                ..put(&key, if keep { Bytes::new() } else { value.clone() }, lease)
            };
            let answer = apply(etcd, Kind::Put(request));
            match &known {
                _ if lease != 0 && !model.leases.contains(&lease) => assert_eq!(answer, Err(Error::LeaseNotFound)),
                None if keep => assert_eq!(answer, Err(Error::KeyNotFound)),
                _ => {
                    let value = known.as_ref().filter(|_| keep).map_or(value, |known| known.value.clone());
                    model.put(&key, value, lease);
                    let header = header(model.revision());
                    assert_eq!(answer, Ok(EtcdResponse::Put(PutResponse { header, prev_kv: known })));
                }
            }
        }
        Action::Delete { from, to } => {
            let answer = must(etcd, Kind::DeleteRange(delete(&name(from), &name(to))));
            let deleted = model.delete(|pair| pair.key >= name(from) && pair.key < name(to));
            let EtcdResponse::DeleteRange(answer) = answer else {
                panic!("{answer:?}")
            };
            assert_eq!((answer.deleted, answer.prev_kvs.len() as i64), (deleted, deleted));
            assert_eq!(answer.header, header(model.revision()));
        }
        Action::Txn { asked, version, key } => {
            let txn = TxnRequest {
                compare: vec![compare(&name(asked), CompareTarget::Version, TargetUnion::Version(version))],
                success: vec![op(Op::RequestPut(put(&name(key), "txn", 0)))],
                failure: vec![op(Op::RequestDeleteRange(delete(&name(key), &Bytes::new())))],
            };
            let holds = model.now().get(&name(asked)).map_or(0, |pair| pair.version) == version;
            if holds {
                model.put(&name(key), Bytes::from("txn"), 0);
            } else {
                model.delete(|pair| pair.key == name(key));
            }
            let EtcdResponse::Txn(answer) = must(etcd, Kind::Txn(txn)) else {
                panic!("unexpected response type")
            };
            assert_eq!((answer.succeeded, answer.header), (holds, header(model.revision())));
        }
        Action::Grant(id) => {
            let granted = apply(etcd, Kind::Grant(LeaseGrantRequest { id, ttl: 1 }));
            match id {
                0 => assert_eq!(granted, Err(Error::LeaseNotFound)),
                _ if model.leases.contains(&id) => assert_eq!(granted, Err(Error::LeaseExists)),
                _ => model.leases.push(id),
            }
        }
        Action::Revoke(id) => {
            let is_there = model.leases.contains(&id);
            assert_eq!(apply(etcd, Kind::Revoke(LeaseRevokeRequest { id })).is_ok(), is_there);
            model.leases.retain(|lease| *lease != id);
            if is_there {
                model.delete(|pair| pair.lease == id);
            }
        }
        Action::Compact(revision) => drop(apply(etcd, compaction(revision))),
    }
}

fn compaction(revision: i64) -> Kind {
    Kind::Compact(CompactionRequest {
        revision,
        physical: false,
    })
}

/// Compares reads at every revision, and watches from every revision.
fn compare_all(etcd: &Etcd, model: &Model) {
    let compacted = etcd.store.compacted();
    assert_eq!(etcd.revision(), model.revision());
    for revision in 1..=model.revision() + 1 {
        let all = RangeRequest {
            revision,
            ..range("\0", "\0")
        };
        let pairs = etcd.range(&all).map(|answer| answer.kvs);
        match revision {
            _ if revision < compacted => assert_eq!(pairs, Err(Error::Compacted)),
            _ if revision > model.revision() => assert_eq!(pairs, Err(Error::FutureRevision)),
            _ => {
                let expected = model.states[revision as usize].values().cloned().collect();
                assert_eq!(pairs, Ok(expected), "at revision {revision}");
            }
        }
    }
    for from in compacted.max(2)..=model.revision() {
        let changes = etcd.changes(&watch(from)).expect("something happened");
        let actual = changes.events.into_iter().map(|event| {
            let (is_put, kv) = (event.r#type == EventType::Put as i32, event.kv.expect("always there"));
            (kv.key.clone(), kv.mod_revision, is_put.then_some(kv), event.prev_kv)
        });
        let mut expected: Vec<_> = (from..=model.revision())
            .flat_map(|revision| model.changes(revision))
            .collect();
        for (_, revision, _, before) in &mut expected {
            // The previous pair may be compacted.
            before.take_if(|_| *revision <= compacted);
        }
        assert_eq!(actual.collect::<Vec<_>>(), expected, "from revision {from}");
        assert_eq!(changes.next, model.revision() + 1);
    }
}

fn watch(from: i64) -> Watch {
    Watch {
        id: 1,
        range: EtcdRange::all(),
        from,
        puts: true,
        deletes: true,
        prev_kv: true,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn the_store_matches_the_model(actions in actions()) {
        let (mut etcd, mut model) = (Etcd::default(), Model::new());
        for next in actions {
            action(&mut etcd, &mut model, next);
        }
        compare_all(&etcd, &model);
        // A snapshot preserves everything, including the sizes.
        prop_assert_eq!(Etcd::from_record(etcd.to_record()), etcd);
    }
}

fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        range_end: Bytes::copy_from_slice(end.as_bytes()),
        ..RangeRequest::default()
    }
}

#[test]
fn ranges_are_limited_sorted_and_filtered() {
    let mut etcd = Etcd::default();
    for (key, value) in [(2, "x"), (0, "z"), (1, "y"), (0, "w")] {
        must(&mut etcd, Kind::Put(put(&name(key), value, 0)));
    }
    let all = || range("a", "\0");
    let by = |target: SortTarget, order: SortOrder| RangeRequest {
        sort_target: target as i32,
        sort_order: order as i32,
        limit: 2,
        ..all()
    };
    let recent = RangeRequest {
        min_mod_revision: 4,
        ..all()
    };
    let counted = RangeRequest {
        count_only: true,
        ..all()
    };
    // The request, the returned keys, the `more` flag, and the count.
    let cases = [
        (range("a", ""), "a", false, 1),
        (range("b", "a"), "", false, 0),
        (range("\0", "\0"), "abc", false, 3),
        (RangeRequest { limit: 2, ..all() }, "ab", true, 3),
        (RangeRequest { limit: 3, ..all() }, "abc", false, 3),
        (by(SortTarget::Key, SortOrder::Descend), "cb", true, 3),
        (by(SortTarget::Create, SortOrder::Ascend), "ca", true, 3),
        (by(SortTarget::Mod, SortOrder::Descend), "ab", true, 3),
        (by(SortTarget::Value, SortOrder::Ascend), "ac", true, 3),
        (by(SortTarget::Version, SortOrder::Descend), "ab", true, 3),
        (recent, "ab", false, 3),
        (counted, "", false, 3),
    ];
    for (request, keys, more, count) in cases {
        let answer = etcd.range(&request).expect("the request is valid");
        let actual: Vec<u8> = answer.kvs.iter().flat_map(|pair| pair.key.to_vec()).collect();
        assert_eq!(
            (&actual[..], answer.more, answer.count),
            (keys.as_bytes(), more, count),
            "{request:?}"
        );
    }
}

#[test]
fn transactions_are_atomic() {
    let mut etcd = Etcd::default();
    let (a, b) = (name(0), name(1));
    must(&mut etcd, Kind::Put(put(&a, "1", 0)));
    let txn = TxnRequest {
        compare: vec![compare(&a, CompareTarget::Value, TargetUnion::Value(Bytes::from("1")))],
        success: vec![op(Op::RequestPut(put(&b, "2", 0))), op(Op::RequestRange(range("a", "\0")))],
        failure: vec![],
    };
    let EtcdResponse::Txn(answer) = must(&mut etcd, Kind::Txn(txn.clone())) else {
        panic!("unexpected response type")
    };
    assert_eq!((answer.succeeded, answer.header), (true, header(3)));
    let Some(response_op::Response::ResponseRange(read)) = &answer.responses[1].response else {
        panic!("{answer:?}")
    };
    assert_eq!(read.kvs.len(), 2, "a read sees the writes before it");

    let with = |request| TxnRequest {
        success: txn.success.iter().cloned().chain([op(request)]).collect(),
        ..txn.clone()
    };
    let future = RangeRequest {
        revision: 9,
        ..range("a", "")
    };
    let many = TxnRequest {
        success: vec![op(Op::RequestRange(range("a", ""))); OPS_MAX + 1],
        ..txn.clone()
    };
    let rejected = [
        (with(Op::RequestPut(put(&name(2), "", 9))), Error::LeaseNotFound),
        (with(Op::RequestRange(future)), Error::FutureRevision),
        (with(Op::RequestPut(put(&b, "", 0))), Error::DuplicateKey),
        (with(Op::RequestDeleteRange(delete(&a, &name(2)))), Error::DuplicateKey),
        (with(Op::RequestPut(put(&Bytes::new(), "", 0))), Error::EmptyKey),
        (with(Op::RequestTxn(txn.clone())), Error::NestedTxn),
        (many, Error::TooManyOps),
    ];
    for (txn, expected) in rejected {
        assert_eq!(apply(&mut etcd, Kind::Txn(txn)), Err(expected));
        assert_eq!(etcd.revision(), 3, "nothing of it happened");
    }
    let absent = TxnRequest {
        compare: vec![Compare {
            result: CompareResult::NotEqual as i32,
            ..compare(&name(5), CompareTarget::Value, TargetUnion::Value(Bytes::from("1")))
        }],
        ..TxnRequest::default()
    };
    let EtcdResponse::Txn(answer) = must(&mut etcd, Kind::Txn(absent)) else {
        panic!("unexpected response type")
    };
    assert!(!answer.succeeded, "a key that is not there has no value that could differ");
}

#[test]
fn oversized_writes_are_rejected_and_history_is_compacted() {
    let mut etcd = Etcd::default();
    let value = Bytes::from(vec![7; 1 << 20]);
    let huge = put(&name(0), vec![7; REQUEST_BYTES_MAX], 0);
    assert_eq!(apply(&mut etcd, Kind::Put(huge)), Err(Error::TooLarge));
    for key in 0..LIVE_BYTES_MAX / (value.len() + OVERHEAD + 1) {
        must(&mut etcd, Kind::Put(put(&name(key as u8), value.clone(), 0)));
    }
    let more = put(&Bytes::from("z"), value.clone(), 0);
    assert_eq!(apply(&mut etcd, Kind::Put(more)), Err(Error::NoSpace));
    must(&mut etcd, Kind::DeleteRange(delete(&name(0), &name(2))));
    for _ in 0..3 * PAST_BYTES_MAX / value.len() {
        must(&mut etcd, Kind::Put(put(&name(0), value.clone(), 0)));
        assert!(etcd.bytes() <= LIVE_BYTES_MAX + PAST_BYTES_MAX);
    }
    let changes = etcd.changes(&watch(2)).expect("the compaction is reported");
    let compacted = changes.compacted.expect("the oldest that is there");
    assert_eq!(changes.events, []);
    let kept = etcd.changes(&watch(compacted)).expect("the rest is there");
    assert!(
        kept.next <= compacted + 3,
        "an answer ends after about a megabyte: {}",
        kept.next
    );
}

/// 128 comparisons over all keys would delay other requests, even if the keys are deleted.
#[test]
fn a_transaction_looks_at_a_bounded_number_of_keys() {
    let mut etcd = Etcd::default();
    for key in 0..4096_u16 {
        must(&mut etcd, Kind::Put(put(&Bytes::copy_from_slice(&key.to_be_bytes()), "", 0)));
    }
    let all = range("\0", "\0");
    let compared = Compare {
        range_end: all.range_end.clone(),
        ..compare(&all.key, CompareTarget::Version, TargetUnion::Version(1))
    };
    let comparing = |times| TxnRequest {
        compare: vec![compared.clone(); times],
        ..TxnRequest::default()
    };
    let reading = |times| TxnRequest {
        success: vec![op(Op::RequestRange(all.clone())); times],
        ..TxnRequest::default()
    };
    for is_deleted in [false, true] {
        if is_deleted {
            must(&mut etcd, Kind::DeleteRange(delete(&all.key, &all.range_end)));
        }
        for txn in [&comparing as &dyn Fn(usize) -> TxnRequest, &reading] {
            must(&mut etcd, Kind::Txn(txn(60)));
            assert_eq!(apply(&mut etcd, Kind::Txn(txn(65))), Err(Error::TooLarge));
        }
    }
}

#[test]
fn a_watch_completes_once_on_a_matching_change() {
    let (mut etcd, mut watchers) = (Etcd::default(), Watchers::default());
    let of_a = Watch {
        range: EtcdRange::new(&name(0), &Bytes::new()),
        deletes: false,
        ..watch(2)
    };
    assert_eq!(watchers.wait(&etcd, "a", of_a.clone()), None);
    assert_eq!(watchers.wait(&etcd, "all", Watch { id: 2, ..watch(4) }), None);
    must(&mut etcd, Kind::Put(put(&name(1), "", 0)));
    assert_eq!(watchers.on_change(&etcd), [], "another key, and an earlier revision");
    must(&mut etcd, Kind::Put(put(&name(0), "", 0)));
    let actual = watchers.on_change(&etcd);
    let [("a", EtcdResponse::Changes(changes))] = &actual[..] else {
        panic!("{actual:?}")
    };
    assert_eq!((changes.events.len(), changes.next), (1, 4));
    must(&mut etcd, Kind::DeleteRange(delete(&name(0), &Bytes::new())));
    assert_eq!(watchers.on_change(&etcd).len(), 1, "the other one");
    let on = Watch {
        from: changes.next,
        ..of_a
    };
    assert_eq!(watchers.wait(&etcd, "a", on), None, "deletions are filtered out");
    let flushed = Changes {
        next: 5,
        revision: 4,
        ..Changes::default()
    };
    assert_eq!(watchers.flush(&etcd, 1), Some(("a", EtcdResponse::Changes(flushed))));
    assert_eq!(watchers.flush(&etcd, 1), None, "it waits no more");
}
