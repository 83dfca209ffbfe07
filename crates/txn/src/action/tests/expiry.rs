//! Puts with a TTL, and the sweep's deletes.

use base::WallTime;
use base::expiry::{Expiry, Ttl};

use super::*;
use crate::mvcc::{Cutoff, ExpiredSlice, ExpirySearch};

/// The first timestamp at which the puts of these tests have expired.
fn expiry() -> u64 {
    at_ms(5_000).0
}

fn expiring(user: &str, value: impl Into<Bytes>) -> Mutation {
    Mutation {
        ttl: Ttl::Until(Expiry::from_seconds(5)),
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
            ..prewrite(start_ts, vec![mutation("k", Op::Expire { commit_ts: Ts(11) })])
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
fn a_ttl_counts_from_the_commit_so_its_lock_cannot_be_read() {
    for (ttl, expected_ms) in [(Ttl::For(1_500), 11_000), (Ttl::Exactly(1_500), 10_500)] {
        let mut store = Store::new();
        store.must_prewrite(20, vec![Mutation { ttl, ..put("k", "v") }]);
        let through_lock = ReadOptions {
            access_locks: [Ts(20)].into(),
            ..ReadOptions::snapshot(at_ms(9_000))
        };
        assert_eq!(blocking(store.get_with("k", &through_lock)), 20);
        store.must_commit(&["k"], 20, at_ms(9_000).0);
        assert_eq!(store.records("k")[0].1.expires_at.ms(), Some(expected_ms));
    }
}

#[test]
fn no_protocol_commits_after_the_expiry_of_a_value_that_was_read() {
    let last = expiry() - 1;
    // When the key was read, the bounds of the commit timestamp, and whether 1PC and async commit are accepted.
    for (read_ts, [min, max], accepted) in [
        (20, [last, last], [true, true]),
        (20, [last, expiry()], [true, false]),
        (20, [last, 0], [true, false]),
        (20, [expiry(), 0], [false, false]),
        (0, [expiry(), 0], [true, true]),
        (expiry(), [expiry(), 0], [true, true]),
    ] {
        for (one_phase, is_accepted) in [true, false].into_iter().zip(accepted) {
            let mut request = Prewrite {
                one_phase,
                secondaries: Some(Vec::new()),
                min_commit_ts: Ts(min),
                max_commit_ts: Ts(max),
                ..prewrite(20, vec![put("k", "renewed")])
            };
            request.mutations[0].read_ts = Ts(read_ts);
            let mut store = Store::with_expiring_key();
            for _repeated in 0..2 {
                let done = store.prewrite(request.clone()).expect("no conflict");
                assert_eq!(
                    done.min_commit_ts.max(done.one_phase_commit_ts).is_some(),
                    is_accepted,
                    "{request:?}"
                );
                assert!(is_accepted || done.commit_ts_limit == Some((Ts(last), key("k"))), "{done:?}");
            }
        }
    }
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
fn a_lock_at_an_earlier_timestamp_conflicts_with_an_expiry_that_has_passed() {
    let lock_at = |ts| {
        Store::with_expiring_key().lock(PessimisticLock {
            return_values: true,
            expiry_time: base::WallTime(Ts(expiry()).physical_ms()),
            ..pessimistic_lock(&["k"], 20, ts)
        })
    };
    let error = lock_at(expiry() - 1).unwrap_err();
    assert!(
        matches!(error, Error::WriteConflict { conflict_commit_ts, .. } if conflict_commit_ts == Ts(expiry())),
        "{error:?}"
    );
    assert!(!lock_at(expiry()).unwrap()[0].exists);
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
    let search = ExpirySearch::plan(&*store.snapshot(), engine::kv::expiries::UNKNOWN, WallTime(5_000)).expect("memory");
    while let Some(from) = next {
        let slice = ExpiredSlice::read(&*store.snapshot(), &search, from, WallTime(5_000)).expect("memory");
        found.extend(slice.expired);
        (slices, next) = (slices + 1, slice.next);
    }
    assert_eq!(found, Vec::from_iter(names.iter().map(|name| (key(name), Ts(21)))));
    assert_eq!(slices, 2);
}
