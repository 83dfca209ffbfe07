mod summaries;

use engine::kv::{Kv, MemKv, memory};
use engine::{Engine, EngineConfig, LsmEngine};

use super::*;
use crate::led::AppliedUpTo;
use crate::raw::api::{Value, encode_value};
use ApiVersion::{V1Ttl, V2};

fn store(memory: &MemKv, cf: Cf, key: &[u8], value: Bytes) {
    let change = Modify::Put {
        cf,
        key: Bytes::copy_from_slice(key),
        value,
    };
    let reply = Box::new(|outcome: std::result::Result<(), kv::Error>| outcome.expect("serves"));
    memory.write(&memory::context(1), vec![change], MonoTime(u64::MAX), reply);
}

fn left(memory: &MemKv, cf: Cf) -> usize {
    let mut cursor = memory.engine().snapshot().cursor(cf, b"", b"").expect("memory");
    std::iter::from_fn(|| cursor.next().expect("memory")).count()
}

fn value(api: ApiVersion, expiry: u64) -> Bytes {
    let user = Bytes::from_static(b"value");
    encode_value(api, Value { user, expiry })
}

/// The data spans several chunks. Values without a TTL, live values, values in the grace period and non-raw data must stay.
#[tokio::test]
async fn a_round_removes_expired_values() {
    let now = WallTime::now().seconds();
    for api in [V1Ttl, V2] {
        let memory = Arc::new(MemKv::whole());
        for n in 0..3_500u32 {
            let key = [&b"r\0\0\0"[..], &n.to_be_bytes()].concat();
            let key = api::region_key(api, key.into()).expect("a raw key");
            let expiry = [0, now + 1_000, now - 5, now - 1_000, 1][n as usize % 5];
            store(&memory, Cf::RawDefault, &key, value(api, expiry));
        }
        // In API V2, transactional keys are in the same column family.
        if api == V2 {
            store(&memory, Cf::RawDefault, b"x-transaction", value(V1Ttl, 1));
        }
        let raw = Raw::new(memory.clone(), api);
        let removed = round(&raw, &AppliedUpTo(0), Duration::ZERO, cutoff(WallTime::now(), 10 * GRACE)).await;
        assert_eq!(removed, 1_400, "{api:?}");
        assert_eq!(left(&memory, Cf::RawDefault), 2_100 + usize::from(api == V2), "{api:?}");
        assert_eq!(
            round(&raw, &AppliedUpTo(0), Duration::ZERO, WallTime::now()).await,
            700,
            "{api:?}"
        );
        assert_eq!(
            round(&raw, &AppliedUpTo(0), Duration::ZERO, WallTime::now()).await,
            0,
            "{api:?}"
        );
    }
}

#[tokio::test]
async fn a_value_stays_until_it_has_expired_by_both_clocks() {
    let (memory, now) = (Arc::new(MemKv::whole()), WallTime::now().seconds());
    for (key, expiry) in [(b"a", now - 9_000), (b"b", now - 1_000), (b"c", now + 1_000)] {
        store(&memory, Cf::RawDefault, key, value(V1Ttl, expiry));
    }
    let raw = Raw::new(memory.clone(), V1Ttl);
    for (pd_seconds, kept) in [(now - 5_000, 2), (now + 5_000, 1)] {
        let cutoff = cutoff(WallTime(pd_seconds * 1000), GRACE);
        round(&raw, &AppliedUpTo(0), Duration::ZERO, cutoff).await;
        assert_eq!(left(&memory, Cf::RawDefault), kept);
    }
}

#[tokio::test]
async fn a_sweep_reads_no_blob_file() {
    for api in [V1Ttl, V2] {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = Arc::new(LsmEngine::open_inline(dir.path(), &EngineConfig::default()).expect("opens"));
        let memory = Arc::new(MemKv::new(
            engine.clone(),
            base::StoreId(1),
            vec![memory::region(1, b"", b"")],
        ));
        for (n, expiry) in [0, 1, WallTime::now().seconds() + 1000, 1].into_iter().enumerate() {
            let key = api::region_key(api, vec![b'r', 0, 0, 0, n as u8].into()).expect("a raw key");
            let user = Bytes::from(vec![0xff; 20_000]);
            store(&memory, Cf::RawDefault, &key, encode_value(api, Value { user, expiry }));
        }
        engine.compact_range(Cf::RawDefault, b"", b"").expect("compacts");
        std::fs::write(&engine.blob_paths(Cf::RawDefault)[0], "").expect("truncates");
        let raw = Raw::new(memory, api);
        let removed = round(&raw, &AppliedUpTo(0), Duration::ZERO, WallTime::now()).await;
        assert_eq!((removed, engine.corruptions().len()), (2, 0), "{api:?}");
    }
}

#[tokio::test]
async fn a_region_is_swept_again_only_when_its_values_have_expired() {
    let hour = Duration::from_secs(3600);
    let (raw, ctx) = (Raw::new(Arc::new(MemKv::whole()), V1Ttl), memory::context(1));
    let call = call(V1Ttl, ctx, MonoTime::now(), WallTime::now());
    let reason_after = |seconds: u64| {
        let due = raw
            .sweeps
            .due(AppliedUpTo(0).regions(), hour, WallTime(call.wall.0 + seconds * 1000));
        due.first().map(|(reason, _)| *reason)
    };
    raw.put(&call, "", "old".into(), "value".into(), 900).await.expect("serves");
    assert_eq!(reason_after(0), Some(Reason::Unknown));
    assert_eq!(round(&raw, &AppliedUpTo(0), hour, call.wall).await, 0);
    assert_eq!([890, 910].map(reason_after), [None, Some(Reason::Expired)]);
    raw.put(&call, "", "new".into(), "value".into(), 100).await.expect("serves");
    assert_eq!([90, 110].map(reason_after), [None, Some(Reason::Expired)]);
    // Another store leads the region for a while.
    raw.sweeps.due(Vec::new(), hour, call.wall);
    assert_eq!(reason_after(0), Some(Reason::Unknown));
}

/// A client writes the key again after the sweep has read its chunk.
#[tokio::test]
async fn a_value_written_during_the_sweep_is_kept() {
    let memory = Arc::new(MemKv::whole());
    for key in [b"a", b"b"] {
        store(&memory, Cf::RawDefault, key, value(V1Ttl, 1));
    }
    let raw = Raw::new(memory.clone(), V1Ttl);
    let call = call(V1Ttl, memory::context(1), MonoTime::now(), WallTime::now());
    let snapshot = raw.snapshot(&call, call.now, OpKind::Read).await.expect("serves");
    let all = Part {
        cf: Cf::RawDefault,
        range: Range::default(),
        skips_after: None,
    };
    let Chunk { expired, next, .. } = read_chunk(V1Ttl, call.wall, &*snapshot, &all).expect("memory");
    assert_eq!((expired.len(), next), (2, None));
    store(&memory, Cf::RawDefault, b"a", value(V1Ttl, 0));
    assert_eq!(raw.remove_expired(&call, Cf::RawDefault, expired).await.expect("serves"), 1);
    assert_eq!(left(&memory, Cf::RawDefault), 1);
}

#[tokio::test]
async fn an_unavailable_region_is_swept_in_the_next_round() {
    let memory = Arc::new(MemKv::whole());
    store(&memory, Cf::RawDefault, b"a", value(V1Ttl, 1));
    memory.fail_next([kv::Error::StaleCommand]);
    let raw = Raw::new(memory.clone(), V1Ttl);
    assert_eq!(round(&raw, &AppliedUpTo(0), Duration::ZERO, WallTime::now()).await, 0);
    assert_eq!(round(&raw, &AppliedUpTo(0), Duration::ZERO, WallTime::now()).await, 1);
}
