//! Requests whose data is only on the disk.

#[cfg(target_os = "linux")]
#[path = "../../../../storage/src/disk_reads/tests/seccomp.rs"]
mod seccomp;

use std::path::Path;

use base::ByteSize;
use engine::{Cf, EngineConfig, LsmEngine};

use super::txn::Client;
use super::*;

const KEYS: usize = 1000;

fn name(number: usize) -> String {
    format!("key{number:04}")
}

/// Is too long for a commit record, and compresses little.
fn value(number: usize) -> String {
    Vec::from_iter((0..200).map(|at| ((number + at) * (at + 7919) % 99_991).to_string())).concat()
}

fn sample() -> impl Iterator<Item = usize> {
    (0..KEYS).step_by(40)
}

async fn loaded(dir: &Path) -> Client {
    let config = EngineConfig {
        cache_size: ByteSize::kib(1),
        ..EngineConfig::default()
    };
    let engine: Arc<dyn Engine> = Arc::new(LsmEngine::open_inline(dir, &config).unwrap());
    let kv = Arc::new(MemKv::new(engine.clone(), StoreId(STORE), vec![memory::region(1, b"", b"")]));
    let service = service_on(kv.clone(), engine, V1);
    let client = Client {
        store: Fixture { api: V1, kv, service },
        batched: true,
    };
    let owned = Vec::from_iter((0..KEYS).map(|number| (name(number), value(number))));
    let pairs = Vec::from_iter(owned.iter().map(|(name, value)| (&name[..], &value[..])));
    client.must_put(&pairs, 10, 11).await;
    client
}

/// Returns the output of `work` on data in files, and checks that it has read from the disk in batches.
async fn in_batches<T>(client: &Client, work: impl Future<Output = T>) -> T {
    for cf in [Cf::Default, Cf::Write] {
        client.store.kv.engine().compact_range(cf, b"", b"").unwrap();
    }
    let count = |name: &str| {
        let metrics = base::metrics::render();
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.map_or(0, |value| value.trim().parse::<u64>().unwrap())
    };
    let counts = || ["ferrite_disk_reads_total", "ferrite_disk_read_batches_total"].map(count);
    let before = counts();
    let (output, after) = (work.await, counts());
    let [reads, batches] = [0, 1].map(|at| after[at] - before[at]);
    assert!(batches < reads, "no reads shared a batch: {reads} reads in {batches} batches");
    output
}

#[tokio::test]
async fn the_gets_of_a_message_and_the_keys_of_a_request_share_disk_reads() {
    // Other tests change the same metrics.
    if testkit::passed_alone() {
        return;
    }
    // On other systems, every probe misses.
    #[cfg(target_os = "linux")]
    seccomp::hide_page_cache();
    let dir = tempfile::tempdir().unwrap();
    let client = loaded(dir.path()).await;
    let keys = Vec::from_iter(sample().map(|number| text(&name(number))));
    let values = Vec::from_iter(sample().map(|number| text(&value(number))));

    let get = |number: usize| GetRequest {
        context: client.store.context(),
        ..client.get_of(&name(number), 20)
    };
    let gets = || sample().map(|number| (number as u64, Request::Get(get(number)))).collect();
    let answers = in_batches(&client, batched(&client.store.service, vec![gets()])).await;
    assert_eq!(answers.len(), keys.len());
    for (id, answer) in answers {
        assert!(
            matches!(answer, Some(Answer::Get(found)) if found.value == value(id as usize)),
            "{id}"
        );
    }

    let batch_get = BatchGetRequest {
        keys: keys.clone(),
        version: 20,
        ..Default::default()
    };
    let found = in_batches(&client, client.batch_get(batch_get)).await;
    assert_eq!(Vec::from_iter(found.pairs.into_iter().map(|pair| pair.value)), values);

    let lock = PessimisticLockRequest {
        mutations: Vec::from_iter(sample().map(|number| client.mutation(Op::PessimisticLock, &name(number), ""))),
        primary_lock: keys[0].clone(),
        start_version: 30,
        for_update_ts: 30,
        lock_ttl: 3000,
        return_values: true,
        ..Default::default()
    };
    let locked = in_batches(&client, client.lock(lock)).await;
    assert_eq!(locked.values, values);
}
