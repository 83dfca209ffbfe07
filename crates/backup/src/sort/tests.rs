//! Compares the sorter with a map.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::log::changes::Change;

fn range(start: &'static str, end: &'static str) -> Span {
    span::new_span(Family::Txn, start.into(), end.into())
}

/// Reads one block at a time.
fn must_have<'a>(run: &Run, span: &Span, all: impl Iterator<Item = &'a Change>) {
    let mut expected = all.filter(|change| span::contains(span, &change.key)).map(Change::version);
    let mut rest = Some(span.clone());
    while let Some(span) = rest {
        let page = run.read(&span, 1).unwrap();
        let compared = for_each::<Error>(&page.blocks, |change| {
            assert_eq!(Some(change), expected.next());
            Ok(())
        });
        compared.unwrap();
        rest = span::after(&span, &page.next);
    }
    assert_eq!(expected.next(), None);
}

#[test]
fn every_slice_has_the_latest_changes_with_any_amount_of_memory() {
    let mut random = StdRng::seed_from_u64(1);
    let changes = Vec::from_iter((0..2000).map(|n| {
        let key = if n % 400 == 1 {
            String::new()
        } else {
            format!("k{:03}", random.random_range(0..300))
        };
        let value = n.to_string().repeat(400);
        Change::for_test(&key, (n % 5 > 0).then_some(value.as_str()), random.random_range(2..12))
    }));
    let filter = Filter {
        span: range("", "k290"),
        after_ts: 3,
        until_ts: 10,
        replaced: vec![Replacement {
            span: Some(range("k1", "k2")),
            ts: 8,
            ..Replacement::default()
        }],
    };
    let mut expected = BTreeMap::new();
    for change in &changes {
        let first_ts = if change.key.starts_with(b"k1") { 9 } else { 4 };
        if (first_ts..=10).contains(&change.commit_ts.0) && !change.key.starts_with(b"k29") {
            let latest = expected.entry(&change.key).or_insert(change);
            if change.commit_ts >= latest.commit_ts {
                *latest = change;
            }
        }
    }
    let pieces = [10_000, 500_000, u64::MAX].map(|memory_bytes| {
        let mut sorter = Sorter::new(filter.clone(), memory_bytes, std::env::temp_dir()).unwrap();
        changes.iter().for_each(|change| sorter.add(change.version()).unwrap());
        let Sorted {
            run,
            pieces,
            changes_read,
        } = sorter.finish(200_000).unwrap();
        assert_eq!((changes_read, pieces.len()), (2000, 2));
        let slices = [range("", ""), range("k050", "k250"), range("k0500", "k051"), range("z", "")];
        for span in pieces.iter().map(span::of).chain(slices) {
            must_have(&run, &span, expected.values().copied());
        }
        for piece in &pieces {
            let count = expected.keys().filter(|key| span::contains(&span::of(piece), key)).count();
            assert_eq!(piece.file.as_ref().unwrap().pairs, count as u64);
        }
        pieces
    });
    assert!(pieces.iter().all(|each| *each == pieces[0]));
}

#[test]
fn the_temporary_file_has_no_plain_text_and_its_damage_is_detected() {
    // Compression leaves text without repetitions as it is.
    const VALUE: &str = "qZ3k8VwLr5TnB0xHf7GdYs2M";
    let filter = Filter {
        until_ts: 2,
        ..Filter::default()
    };
    let (mut sorter, mut stored) = (Sorter::new(filter, 1, std::env::temp_dir()).unwrap(), Vec::new());
    sorter.add(Change::for_test("a", Some(VALUE), 2).version()).unwrap();
    sorter.scratch.file().read_to_end(&mut stored).unwrap();
    assert!(!String::from_utf8_lossy(&stored).contains(VALUE));
    sorter.scratch.file().write_all_at(&[!stored[0]], 0).unwrap();
    assert!(matches!(sorter.finish(1), Err(Error::TemporaryFile(_))));
}
