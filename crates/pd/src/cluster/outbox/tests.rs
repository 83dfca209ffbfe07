use super::*;

const NOW: MonoTime = MonoTime(1_000_000_000_000);

fn key(at: u64) -> Bytes {
    Bytes::copy_from_slice(&at.to_be_bytes())
}

/// Region `id` has the keys from `10 * id` to `10 * id + 9`.
fn info(id: u64) -> RegionInfo {
    let mut info = RegionInfo::default();
    (info.region.id, info.region.start_key, info.region.end_key) = (id, key(10 * id), key(10 * id + 10));
    info
}

fn take(outbox: &mut Outbox) -> Vec<u64> {
    outbox.take_batch().iter().map(|info| info.region.id).collect()
}

/// An outbox that has sent a heartbeat of region 1.
fn with_skips(idle_skips: u32) -> Outbox {
    let (mut outbox, wanted) = (Outbox::default(), Arc::default());
    outbox.on_receipt(NOW, Receipt { wanted, idle_skips });
    outbox.push(NOW, info(1));
    assert_eq!(take(&mut outbox), [1]);
    outbox
}

#[test]
fn frequent_heartbeats_do_not_starve_other_regions() {
    let (mut outbox, mut sent) = (Outbox::default(), BTreeSet::new());
    for _ in 0..3 {
        (1..=3 * BATCH_MAX as u64).for_each(|id| outbox.push(NOW, info(id)));
        sent.extend(take(&mut outbox));
    }
    assert_eq!(sent.len(), 3 * BATCH_MAX);
}

#[test]
fn wanted_regions_go_first_and_a_scan_delays_no_other_lookup() {
    let mut outbox = Outbox::default();
    (1..=1000).for_each(|id| outbox.push(NOW, info(id)));
    let wanted = Arc::from([
        Wanted::Range(KeyRange::new(&key(5005), &Bytes::new())),
        Wanted::Id(RegionId(2000)),
        Wanted::Id(RegionId(900)),
        Wanted::Range(KeyRange::key(key(8000))),
        Wanted::EndingAt(key(7000)),
    ]);
    outbox.on_receipt(NOW, Receipt { wanted, idle_skips: 0 });
    let batch = take(&mut outbox);
    assert_eq!((&batch[..6], batch.len()), (&[500, 900, 800, 699, 501, 502][..], BATCH_MAX));
}

#[test]
fn a_routine_heartbeat_waits_for_company() {
    let mut outbox = with_skips(0);
    outbox.push(NOW, info(1));
    assert_eq!(outbox.due(), Some(NOW + LINGER));
    outbox.push(NOW, info(2));
    assert_eq!((outbox.due(), take(&mut outbox), outbox.due()), (Some(NOW), vec![2, 1], None));
}

#[test]
fn only_routine_heartbeats_are_dropped_and_only_under_a_recent_receipt() {
    let changes: [fn(&mut Outbox, &mut RegionInfo); 7] = [
        |_, info| info.term += 1,
        |_, info| info.approximate_bytes += 1,
        |_, info| info.flow.read_keys = 1,
        |_, info| info.region.is_in_flashback = true,
        |_, info| info.down_peers.push(Default::default()),
        |outbox, info| outbox.on_response(info.id()),
        |outbox, _| outbox.reset(),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let (mut outbox, mut info) = (with_skips(9), info(1));
        outbox.push(NOW, info.clone());
        assert_eq!(outbox.due(), None);
        change(&mut outbox, &mut info);
        outbox.push(NOW, info);
        assert_eq!(outbox.due(), Some(NOW), "case {case}");
    }
    let mut outbox = with_skips(9);
    outbox.push(NOW + SKIPS_VALID, info(1));
    assert_eq!(take(&mut outbox), [1]);
}
