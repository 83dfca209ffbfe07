//! Tests of the sessions between two stores.

use super::*;

const STORES: [StoreId; 2] = [StoreId(1), StoreId(2)];

pub(crate) fn sessions_of(store: u64, seed: u64) -> Sessions {
    Sessions::new(StoreId(store), &Config::default(), seed)
}

/// Exchanges enough heartbeats between store 1 and the store `id` to open or confirm a session.
pub(crate) fn connect(one: &Sessions, id: StoreId, other: &Sessions, now: MonoTime) {
    for _ in 0..3 {
        other.on_beat(STORES[0], &one.beat(id, now).unwrap(), now);
        one.on_beat(id, &other.beat(STORES[0], now).unwrap(), now);
    }
}

#[test]
fn no_store_is_confirmed_beyond_what_the_other_has_heard() {
    let mut compared = 0;
    for seed in 0..40 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut stores = [1, 2].map(|store| sessions_of(store, seed));
        let mut seen = [BTreeMap::new(), BTreeMap::new()];
        let (mut sent, mut now) = ([Vec::new(), Vec::new()], MonoTime(1));
        for _ in 0..2000 {
            now = now + Duration::from_millis(rng.random_range(0..30));
            let me: usize = rng.random_range(0..2);
            let other = STORES[1 - me];
            match rng.random_range(0..100) {
                0 => stores[me] = sessions_of(STORES[me].0, rng.random()),
                1..3 => stores[me].with(other).iter().for_each(|session| session.end()),
                3..20 => stores[me].on_tick(now, |_| true),
                20..50 => sent[me].extend(stores[me].beat(other, now)),
                draw => {
                    // Heartbeats are lost, repeated and reordered.
                    let age = rng.random_range(0..if draw < 60 { 50 } else { 2 });
                    if let Some(beat) = sent[1 - me].iter().nth_back(age) {
                        stores[me].on_beat(other, beat, now);
                    }
                }
            }
            let Some(session) = stores[me].with(other) else { continue };
            let first = seen[me].entry(session.id()).or_insert_with(|| session.clone());
            assert!(Arc::ptr_eq(first, &session), "seed {seed}: an ID was used twice");
            if let Some(theirs) = seen[1 - me].get(&session.id()) {
                assert!(session.confirmed() <= theirs.heard(), "seed {seed}: {session:?} {theirs:?}");
                compared += 1;
            }
        }
        for _ in 0..10 {
            now = now + Config::default().tick.0;
            stores.iter().for_each(|store| store.on_tick(now, |_| true));
            connect(&stores[0], STORES[1], &stores[1], now);
        }
        let [one, two] = [0, 1].map(|me| stores[me].with(STORES[1 - me]).expect("the stores reconnect"));
        assert_eq!((one.id(), one.confirmed()), (two.id(), now), "seed {seed}");
    }
    assert!(compared > 10_000, "{compared}");
}

#[test]
fn both_stores_end_a_session_in_which_one_is_silent() {
    let (one, two, start) = (sessions_of(1, 0), sessions_of(2, 0), MonoTime(1));
    connect(&one, STORES[1], &two, start);
    for (millis, is_open) in [(499, true), (500, false)] {
        let now = start + Duration::from_millis(millis);
        two.on_beat(STORES[0], &one.beat(STORES[1], now).unwrap(), now);
        for (store, other) in [(&one, STORES[1]), (&two, STORES[0])] {
            store.on_tick(now, |_| true);
            assert_eq!(store.with(other).is_some(), is_open);
        }
    }
}
