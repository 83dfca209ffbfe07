//! Pipelined transactions, whose flushes may write a key again.

use super::*;

const START: u64 = 10;

fn flush(generation: u64, op: Op) -> Prewrite {
    Prewrite {
        generation,
        min_commit_ts: Ts(START + 1),
        ..prewrite(START, vec![mutation("k", op)])
    }
}

impl Store {
    /// Returns the value that the transaction reads: its own write if there is one, and otherwise its snapshot's.
    fn seen_by_itself(&self) -> Option<Bytes> {
        match mvcc::get_flushed(&*self.snapshot(), &key("k"), Ts(START)).unwrap() {
            Some(value) => Some(value).filter(|value| !value.is_empty()),
            None => self.must_get("k", START - 1),
        }
    }
}

/// Compares every sequence of three flushes of one key with a model. Each flush is repeated after every later flush and after the
/// transaction has ended.
#[test]
fn the_last_flush_wins_despite_duplicates() {
    let ops = |byte: u8| {
        let short = Bytes::from(vec![byte]);
        [
            Op::Put(short.clone()),
            Op::Put(long(byte)),
            Op::Insert(short),
            Op::Delete,
            Op::Lock,
            Op::CheckNotExists,
        ]
    };
    for way in 0..6 * 6 * 6 {
        let ops = [ops(1)[way % 6].clone(), ops(2)[way / 6 % 6].clone(), ops(3)[way / 36].clone()];
        for before in [None, Some(Bytes::from("before"))] {
            let (mut store, sent, last) = flushed(&before, &ops);
            if store.lock_of("k").is_some() {
                store.must_commit(&["k"], START, 20);
            }
            must_stay(store, sent, last);

            let (mut store, sent, _) = flushed(&before, &ops);
            store.must_rollback(&["k"], START);
            must_stay(store, sent, before);
        }
    }
}

/// Flushes `ops` to a key whose value is `before`. Returns the store, the successful flushes and the expected value.
fn flushed(before: &Option<Bytes>, ops: &[Op]) -> (Store, Vec<Prewrite>, Option<Bytes>) {
    let (mut store, mut sent, mut model) = (Store::new(), Vec::new(), before.clone());
    before.iter().for_each(|value| store.must_put("k", value.clone(), 1, 2));
    for (generation, op) in (1..).zip(ops) {
        let request = flush(generation, op.clone());
        let outcome = store.prewrite(request.clone());
        if op.must_not_exist() && model.is_some() {
            assert!(matches!(outcome, Err(Error::AlreadyExists { .. })), "{ops:?}: {outcome:?}");
            continue;
        }
        assert_eq!(outcome.unwrap(), Prewritten::default(), "{ops:?}");
        if *op != Op::Lock {
            model = op.value().cloned();
        }
        sent.push(request);
        for again in &sent {
            store.prewrite(again.clone()).unwrap();
            assert_eq!(store.seen_by_itself(), model, "{ops:?}");
        }
    }
    (store, sent, model)
}

/// Replays late flushes of an ended transaction, and checks that only `value` remains.
fn must_stay(mut store: Store, late: Vec<Prewrite>, value: Option<Bytes>) {
    late.iter().for_each(|late| drop(store.prewrite(late.clone())));
    let is_long = value.as_ref().is_some_and(|value| value.len() > crate::SHORT_VALUE_MAX);
    let found = (store.lock_of("k"), store.must_get("k", 30), store.values("k"));
    assert_eq!(found, (None, value, usize::from(is_long)), "{late:?}");
}

#[test]
fn a_flush_that_meets_a_lock_leaves_earlier_ones_as_they_are() {
    let mut store = Store::new();
    store.prewrite(flush(1, Op::Put(long(1)))).unwrap();
    store.must_prewrite(5, vec![put("l", "another's")]);
    let mut second = flush(2, Op::Delete);
    second.mutations.push(put("l", "v"));
    assert_eq!(store.prewrite(second).unwrap().locked.len(), 1);
    assert_eq!(store.seen_by_itself(), Some(long(1)));
}

#[test]
fn rewriting_the_primary_keeps_its_ttl_and_min_commit_ts() {
    let mut store = Store::new();
    store.prewrite(flush(1, Op::Put("1".into()))).unwrap();
    let beat = Command::HeartBeat {
        primary: key("k"),
        start_ts: Ts(START),
        advise_ttl_ms: 9000,
        min_commit_ts: Ts(50),
        stops_pushes: false,
    };
    store.run(beat).unwrap();
    store.prewrite(flush(2, Op::Delete)).unwrap();
    let lock = store.must_be_locked("k", START);
    assert_eq!((lock.ttl_ms, lock.min_commit_ts, lock.generation), (9000, Ts(50), 2));
}

#[test]
fn assertions_are_checked_only_by_the_first_flush_of_a_key() {
    let mut store = Store::new();
    let asserting = |generation, assertion| {
        let mut request = flush(generation, Op::Put("v".into()));
        (request.assertion_level, request.mutations[0].assertion) = (AssertionLevel::Strict, assertion);
        request
    };
    let rejected = store.prewrite(asserting(1, Assertion::Exists));
    assert!(matches!(rejected, Err(Error::AssertionFailed { .. })), "{rejected:?}");
    store.prewrite(asserting(1, Assertion::NotExists)).unwrap();
    store.prewrite(asserting(2, Assertion::Exists)).unwrap();
}

/// The lock may belong to an async commit that its client has already acknowledged.
#[test]
fn a_flush_leaves_the_lock_of_an_ordinary_prewrite_alone() {
    let mut store = Store::new();
    store.must_prewrite(START, vec![put("k", "first")]);
    store.prewrite(flush(1, Op::Delete)).unwrap();
    assert_eq!(store.seen_by_itself(), Some("first".into()));
    assert_eq!(mvcc::get_flushed(&*store.snapshot(), &key("k"), Ts(START + 1)).unwrap(), None);
}
