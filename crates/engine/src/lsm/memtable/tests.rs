//! Checks the memtable against a map.

use std::ops::RangeBounds;

use proptest::prelude::*;

use super::*;
use crate::Batch;

const CF: Cf = prefix::CF;
const KEYS: u16 = 200;
/// The keys that share a prefix.
const VERSIONS: u16 = 25;

fn key(number: u16) -> Bytes {
    let row = (number / VERSIONS).to_be_bytes();
    [b"z", &row[..], &[0, 0, 0, 0, 0, 0, 0xf9], &number.to_be_bytes()]
        .concat()
        .into()
}

fn insert(memory: &Memory, seqno: u64, changes: &[(u16, Option<Bytes>)]) {
    let mut batch = Batch::new();
    for (number, value) in changes {
        match value {
            Some(value) => batch.put(CF, key(*number), value.clone()),
            None => batch.delete(CF, key(*number)),
        }
    }
    memory.insert(seqno, batch.ops(), &Body::encode(batch.ops()));
}

fn assert_walk(walk: Option<Walk>, model: &BTreeMap<Bytes, Option<Bytes>>, [low, high]: [Bound<&[u8]>; 2], forward: bool) {
    let is_inside = |key: &Bytes| RangeBounds::<[u8]>::contains(&(low, high), &key[..]);
    let mut expected: Vec<_> = model.clone().into_iter().filter(|(key, _)| is_inside(key)).collect();
    if !forward {
        expected.reverse();
    }
    let found: Vec<_> = walk.into_iter().flatten().map(|entry| (entry.key, entry.value)).collect();
    assert_eq!(found, expected);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Three batches at a time are inserted in reverse order, as concurrent writers may do. Cursors start in between and are
    /// read in the end, so both readers and writers sort keys.
    #[test]
    fn readers_see_the_batches_below_their_number(
        batches in prop::collection::vec(prop::collection::vec((0..KEYS, any::<bool>()), 1..20), 1..40),
        (low, high, forward, stripes) in (0..KEYS / 2, KEYS / 2..KEYS, any::<bool>(), prop::sample::select(&[1, 8][..])),
    ) {
        let (memory, mut model, mut readers) = (Memory::new(stripes), BTreeMap::new(), Vec::new());
        let memtable = &memory.active[CF as usize];
        let (row_end, low, high) = (key(low - low % VERSIONS + VERSIONS - 1), key(low), key(high));
        let bounds = [Bound::Excluded(&low[..]), Bound::Included(&high[..])];
        let row_bounds = [Bound::Included(&low[..]), Bound::Excluded(&row_end[..])];
        let change = |seqno: u64, (place, (number, is_put)): (usize, (u16, bool))| {
            (number, is_put.then(|| Bytes::from(format!("{seqno}.{place}"))))
        };
        let batches = (1..).zip(batches).map(|(seqno, changes)| {
            (seqno, changes.into_iter().enumerate().map(|next| change(seqno, next)).collect::<Vec<_>>())
        });
        for concurrent in batches.collect::<Vec<_>>().chunks(3) {
            concurrent.iter().rev().for_each(|(seqno, changes)| insert(&memory, *seqno, changes));
            for (seqno, changes) in concurrent {
                model.extend(changes.iter().map(|(number, value)| (key(*number), value.clone())));
                let row = memtable.walk_prefix(prefix::of_key(&low).unwrap(), row_bounds, seqno + 1, forward);
                readers.push((seqno + 1, memtable.walk(bounds, seqno + 1, forward), row, model.clone()));
            }
        }
        for (seqno, walk, row, model) in readers {
            for key in (0..KEYS).map(key) {
                prop_assert_eq!(memtable.get(&key, seqno), model.get(&key).cloned());
            }
            assert_walk(Some(walk), &model, bounds, forward);
            assert_walk(row, &model, row_bounds, forward);
        }
        let copy = |entry: &Newest<'_>| (Bytes::copy_from_slice(entry.key), entry.value.map(Bytes::copy_from_slice));
        let newest: Vec<_> = memtable.with_newest(|entries| entries.iter().map(copy).collect());
        prop_assert_eq!(newest, Vec::from_iter(model));
    }
}

#[test]
fn sorting_is_lazy_until_cursors_are_frequent() {
    let memory = Memory::new(2);
    let memtable = &memory.active[CF as usize];
    for number in 0..WALKS_LAZY as u16 {
        insert(&memory, 1, &[(number, None)]);
        assert_eq!(memtable.order.read().len(), usize::from(number));
        memtable.walk([Bound::Unbounded; 2], 2, true);
    }
    insert(&memory, 1, &[(100, None)]);
    assert_eq!(memtable.order.read().len(), WALKS_LAZY as usize + 1);
}

#[test]
fn reading_the_versions_of_a_key_sorts_nothing() {
    let (memory, first) = (Memory::new(2), key(0));
    let memtable = &memory.active[CF as usize];
    for number in 0..VERSIONS {
        insert(&memory, 1, &[(number, None)]);
        let walk = memtable.walk_prefix(prefix::of_key(&first).unwrap(), [Bound::Unbounded; 2], 2, true);
        assert_eq!(walk.unwrap().count(), usize::from(number) + 1);
    }
    assert!(memtable.order.read().is_empty());
}

#[test]
fn background_walks_do_not_make_writers_sort() {
    let memory = Memory::new(1);
    let memtable = &memory.active[CF as usize];
    for number in 0..2 * WALKS_LAZY as u16 {
        insert(&memory, 1, &[(number, None)]);
        assert_eq!(memtable.order.read().len(), usize::from(number));
        assert_eq!(
            memtable.walk_in_background(&Span::new(b"", b""), 2).count(),
            usize::from(number) + 1
        );
    }
}
