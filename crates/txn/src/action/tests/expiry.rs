//! Puts with a TTL, and the sweep's deletes.

use base::WallTime;
use base::expiry::Ttl;

use super::*;
use crate::mvcc::{Cutoff, ExpiredSlice};

/// The first timestamp at which the puts of these tests have expired.
fn expiry() -> u64 {
    at_ms(5_000).0
}

fn expiring(user: &str, value: impl Into<Bytes>) -> Mutation {
    Mutation {
        ttl: Ttl::For(4_001),
        ..put(user, value)
    }
}

impl Store {
    /// Has `k` = `old`, and above it a put at 11 that expires.
    fn with_expiring_key() -> Store {
        let mut store = Store::new();
        store.must_put("k", "old", 5, 6);
        store.must_prewrite(10, vec![expiring("k", long(1))]);
        store.must_commit(&["k"], 10, 11);
        store
    }

    fn get_unexpired(&self, user: &str, ts: u64) -> Option<Bytes> {
        let options = ReadOptions {
            cutoff: Cutoff {
                time: WallTime(Ts(ts).physical_ms()),
                since: Ts(ts),
            },
            access_locks: [Ts(20)].into(),
            ..ReadOptions::snapshot(Ts(ts))
        };
        self.get_with(user, &options).expect("reads")
    }

    /// Sweeps the put of `k` at 11, and returns whether that has committed a delete.
    fn sweep_at(&mut self, start_ts: u64) -> bool {
        let before = self.records("k").len();
        let request = Prewrite {
            one_phase: true,
            ..prewrite(start_ts, vec![mutation("k", Op::Expire(Ts(11)))])
        };
        assert!(self.prewrite(request).expect("never fails").locked.is_empty());
        self.records("k").len() > before
    }
}

#[test]
fn an_expired_put_hides_older_values_also_after_gc() {
    let mut store = Store::with_expiring_key();
    assert_eq!(store.get_unexpired("k", expiry() - 1), Some(long(1)));
    assert_eq!(store.get_unexpired("k", expiry()), None);
    let gc = Command::Gc {
        safe_point: Ts(expiry()).into(),
        keys: keys(&["k"]),
        scan: None,
    };
    store.run(gc).expect("collects");
    assert_eq!((store.get_unexpired("k", expiry()), store.records("k").len()), (None, 1));
}

#[test]
fn a_value_that_is_read_from_its_lock_expires_too() {
    let mut store = Store::new();
    store.must_put("k", "old", 5, 6);
    store.must_prewrite(20, vec![expiring("k", "new")]);
    assert_eq!(store.get_unexpired("k", expiry() - 1), Some("new".into()));
    assert_eq!(store.get_unexpired("k", expiry()), None);
}

#[test]
fn inserts_and_locks_find_an_expired_key_absent() {
    for (ts, exists) in [(expiry() - 1, true), (expiry(), false)] {
        let insert = prewrite(ts, vec![mutation("k", Op::Insert("new".into()))]);
        let inserted = Store::with_expiring_key().prewrite(insert);
        assert_eq!(matches!(inserted, Err(Error::AlreadyExists { .. })), exists, "{inserted:?}");
        let request = PessimisticLock {
            return_values: true,
            ..pessimistic_lock(&["k"], 20, ts)
        };
        let locked = Store::with_expiring_key().lock(request).expect("locks").remove(0);
        assert_eq!((locked.exists, locked.value.is_some()), (exists, exists));
    }
}

#[test]
fn a_key_that_expires_during_a_transaction_fails_no_assertion() {
    for assertion in [Assertion::Exists, Assertion::NotExists] {
        let mut store = Store::with_expiring_key();
        store.must_lock(&["k"], 20, expiry());
        let asserted = Mutation {
            assertion,
            ..locked(put("k", "new"))
        };
        let request = Prewrite {
            for_update_ts: Ts(expiry()),
            assertion_level: AssertionLevel::Strict,
            ..prewrite(20, vec![asserted])
        };
        store.prewrite(request).expect("both held at one of its timestamps");
    }
}

#[test]
fn the_sweep_deletes_only_the_expired_version_that_it_saw() {
    let mut store = Store::with_expiring_key();
    assert!(!store.sweep_at(expiry() - 1), "not expired yet");
    store.must_lock(&["k"], 20, 20);
    assert!(!store.sweep_at(expiry()), "locked");
    store.must_rollback(&["k"], 20);
    assert!(store.sweep_at(expiry() + 10));
    assert!(!store.sweep_at(expiry() + 20), "already deleted");
    assert_eq!(store.get_unexpired("k", expiry() - 1), Some(long(1)));

    for commit_ts in [expiry() - 1, expiry() + 1] {
        let mut store = Store::with_expiring_key();
        store.must_prewrite(30, vec![expiring("k", "newer")]);
        store.must_commit(&["k"], 30, commit_ts);
        assert!(!store.sweep_at(expiry()), "replaced at {commit_ts}");
    }
}

#[test]
fn the_search_finds_each_expired_key_once_and_only_newest_versions() {
    let (mut store, names) = (
        Store::with_expiring_key(),
        Vec::from_iter((0..600).map(|n| format!("a{n:03}"))),
    );
    let names = Vec::from_iter(names.iter().map(String::as_str));
    store.must_put("k", "permanent", 15, 16);
    store.must_prewrite(20, names.iter().map(|name| expiring(name, "v")).collect());
    store.must_commit(&names, 20, 21);
    store.must_rollback(&["a000"], 25);
    let (mut found, mut slices, mut next) = (Vec::new(), 0, Some(Bytes::new()));
    while let Some(from) = next {
        let slice = ExpiredSlice::read(&*store.snapshot(), from, WallTime(5_000)).expect("memory");
        found.extend(slice.expired);
        (slices, next) = (slices + 1, slice.next);
    }
    assert_eq!(found, Vec::from_iter(names.iter().map(|name| (key(name), Ts(21)))));
    assert_eq!(slices, 2);
}
