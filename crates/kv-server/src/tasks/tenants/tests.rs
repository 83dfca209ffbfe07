//! Counts what a store measures and reports, and checks its exchange with PD against a recomputation.

mod model;

use base::codec::encode_bytes;
use bytes::Bytes;
use engine::keys::data_key;
use engine::{Batch, Cf, EngineConfig, LsmEngine};
use proto::ferrite_tenant::{KeyspacePolicy, Quota, SyncResponse};

use super::parts::{Parts, Standing};
use super::*;

/// Returns a transactional key as a region boundary.
fn boundary(keyspace: u32, key: &[u8]) -> Bytes {
    encode_bytes(&[&b"x"[..], &keyspace.to_be_bytes()[1..], key].concat()).into()
}

fn limited(id: u32, space_bytes: u64, requests_per_second: u64) -> KeyspacePolicy {
    KeyspacePolicy {
        id,
        quota: Some(Quota {
            space_bytes,
            requests_per_second,
            ..Quota::default()
        }),
        ..Default::default()
    }
}

/// Runs a round in which every part has the same size. Returns the keyspaces that it has measured.
fn measure_due(parts: &mut Parts) -> Vec<u32> {
    let due = parts.take_due();
    due.iter().for_each(|part| parts.on_measured(part, Some(1)));
    due.iter().map(|part| part.keyspace).collect()
}

#[test]
fn only_changed_keyspaces_are_measured() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(LsmEngine::open(dir.path(), &EngineConfig::default()).unwrap());
    let (mut survey, mut exchange) = (Survey::new(engine.clone()), Exchange::new(0));
    let policy = Policy {
        keyspaces: (0..1000).map(|id| limited(id, 9, 0)).collect(),
        ..Default::default()
    };
    let response = SyncResponse {
        measure: (0..1000).collect(),
        is_incremental: true,
        ..Default::default()
    };
    exchange.on_response(&policy, response);
    exchange.parts.set_led(vec![KeyRange::from(..boundary(900, b""))]);
    let mut round = |exchange: &mut Exchange| {
        survey.find_changes(exchange);
        measure_due(&mut exchange.parts)
    };
    assert_eq!((round(&mut exchange).len(), exchange.parts.take_report().len()), (1900, 1900));
    assert!(round(&mut exchange).is_empty());

    let key = |keyspace| data_key(&boundary(keyspace, b"k"));
    let mut batch = Batch::new();
    [700, 950, 3, 3].into_iter().for_each(|id| batch.put(Cf::Lock, key(id), "v"));
    batch.delete(Cf::Lock, key(4));
    engine.write(batch.clone()).unwrap();
    assert_eq!(round(&mut exchange), [3, 4, 700]);
    assert!(exchange.parts.take_report().is_empty(), "their sizes are the same");

    engine.write(batch).unwrap();
    exchange.parts.set_led(vec![KeyRange::from(..boundary(901, b""))]);
    assert_eq!(round(&mut exchange), [3, 4, 700, 900]);
    assert!(round(&mut exchange).is_empty());

    // Large enough to bypass the memtables.
    let pair = |number: u32| (data_key(&boundary(8, &number.to_be_bytes())), Bytes::from(vec![7; 600]));
    let [start, end] = [8, 9].map(|id| data_key(&boundary(id, b"")));
    engine.ingest(Cf::Default, &mut (0..2000).map(pair)).unwrap();
    assert_eq!(round(&mut exchange), [8]);
    engine.delete_range(Cf::Default, &start, &end).unwrap();
    assert_eq!(round(&mut exchange), [8]);
    engine.compact_range(Cf::Lock, &key(3), &key(5)).unwrap();
    let measured = Vec::from_iter((0..60).flat_map(|_| round(&mut exchange)));
    assert!(measured.contains(&3) && measured.contains(&700), "the flush has changed both");
    assert!(round(&mut exchange).is_empty());
}

#[test]
fn a_wide_compaction_measures_full_keyspaces_at_once_and_others_slowly() {
    let mut parts = Parts::default();
    (0..100).for_each(|id| parts.add_keyspace(id));
    parts.set_led(vec![KeyRange::from("x"..)]);
    parts.maybe_divide();
    measure_due(&mut parts);
    parts.on_changed(&KeyRange::default(), |id| {
        if id == 90 { Standing::Full } else { Standing::Limited }
    });
    let rounds = [(); 5].map(|()| measure_due(&mut parts));
    assert!(rounds[0].contains(&90));
    assert_eq!(rounds.map(|round| round.len()), [33, 32, 32, 3, 0]);
}

#[test]
fn a_keyspace_with_many_regions_takes_several_reports() {
    let at = |number: u8| boundary(1, &[number; 1000]);
    // Another store leads the region before these.
    let mut led = Vec::from_iter((0..150).map(|number| KeyRange::from(at(number)..at(number + 1))));
    led.insert(0, KeyRange::from(at(150)..));
    let mut parts = Parts::default();
    [1, 2, 1].into_iter().for_each(|id| parts.add_keyspace(id));
    parts.set_led(led);
    parts.maybe_divide();
    measure_due(&mut parts);

    let first = parts.take_report();
    assert!(!parts.is_reported() && (100..150).contains(&first.len()), "{}", first.len());
    let all = [first, parts.take_report()].concat();
    assert!(parts.is_reported() && all.windows(2).all(|pair| pair[0].end == pair[1].start));
    assert_eq!((all.len(), &all[0].start, &all[151].end), (152, &at(0), &boundary(3, b"")));
    assert_eq!((all[150].keyspace, all[151].keyspace), (1, 2));

    parts.start_over();
    let sizes = [(); 5].map(|()| parts.take_report().len());
    assert!(sizes[0] < 10 && sizes.iter().sum::<usize>() == 152, "{sizes:?}");
}
