//! What commands cost, counted in records, and that deleted data goes away.

use std::collections::BTreeSet;

use super::*;

/// Returns the number of records and tombstones that a command passes, and the number that it writes.
async fn cost(memory: &Memory, proxy: &Handle, line: &str) -> (u64, u64) {
    let counts = || {
        let state = memory.state();
        (state.records_visited, state.records_written)
    };
    let before = counts();
    proxy.run(line).await;
    (counts().0 - before.0, counts().1 - before.1)
}

#[tokio::test]
async fn dropping_a_collection_takes_constant_time_and_frees_its_records() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    let (singles, pairs) = (words(0..3000, |n| n.to_string()), words(0..3000, |n| format!("{n} {n}")));
    for (create, drop) in [
        (format!("hset k {pairs}"), "del k"),
        (format!("zadd k {pairs}"), "set k 1"),
        (format!("sadd k {singles}"), "expire k 0"),
        (format!("rpush k {singles}"), "ltrim k 1 0"),
        (format!("set k {}", "x".repeat(3 << 20)), "unlink k"),
    ] {
        proxy.run(&create).await;
        assert_eq!(cost(&memory, &proxy, "rename k moved").await, (2, 2));
        proxy.run("rename moved k").await;
        assert_eq!(cost(&memory, &proxy, drop).await, (1, 2), "{drop}");
        proxy.run("del k").await;
        assert_eq!(proxy.pipeline(&["sadd k 0", "scard k", "del k"]).await, ["1", "1", "1"]);
        proxy.sweep().await;
        assert_eq!(memory.tags(), "", "{drop}");
    }
}

#[tokio::test]
async fn expired_keys_go_away_without_being_read() {
    let memory = Memory::default();
    let proxy = open(&memory);
    let mut lines: Vec<String> = (0..600).map(|n| format!("set session{n} x px 300")).collect();
    lines.extend([
        format!("sadd large {}", words(0..500, |n| n.to_string())),
        "pexpire large 300".into(),
    ]);
    proxy.pipeline(&lines).await;
    proxy.pipeline(&["set extended x px 300", "set kept x px 300"]).await;
    proxy.pipeline(&["set extended x ex 10000", "set kept x"]).await;
    eventually(|| memory.tags() == "kkt").await;
    assert_eq!(proxy.run("keys *").await, "[extended kept]");
    proxy.run("del extended kept").await;
    eventually(|| memory.tags().is_empty()).await;
}

#[tokio::test]
async fn extending_an_expiry_writes_only_the_head() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    // The first write also reads `notify-keyspace-events`.
    proxy.run("set first x").await;
    assert_eq!(cost(&memory, &proxy, "set session x ex 1000").await, (1, 2));
    assert_eq!(cost(&memory, &proxy, "expire session 2000").await, (1, 1));
}

#[tokio::test]
async fn queues_do_not_pass_the_tombstones_of_earlier_pops() {
    const LEN: usize = 12_000;
    type Push = fn(usize) -> String;
    let queues: [(Push, &str, &str); 5] = [
        (|n| format!("rpush q {n}"), "lpop q 100", "lpop q"),
        (
            |n| format!("zadd q {n} m{n}"),
            "zpopmin q 100",
            "zrangebyscore q -inf +inf limit 0 1",
        ),
        (|n| format!("zadd q {n} m{n}"), "zpopmax q 100", "zpopmax q"),
        (
            |n| format!("xadd q {}-1 f v", n + 1),
            "xtrim q maxlen ~ 0 limit 100",
            "xrange q - + count 1",
        ),
        // An urgent item lands in the middle of the tombstones.
        (
            |n| format!("zadd q {n} m{n}"),
            "zadd q 50.5 urgent;zpopmin q 101",
            "zpopmin q",
        ),
    ];
    for (push, pops, probe) in queues {
        let memory = Memory::default();
        let proxy = open_quiet(&memory);
        proxy.pipeline(&(0..LEN).map(push).collect::<Vec<_>>()).await;
        for pop in std::iter::repeat_n(pops.split(';'), 60).flatten() {
            proxy.run(pop).await;
        }
        let (visited, _) = cost(&memory, &proxy, probe).await;
        assert!(visited < 300, "{probe} passed {visited} records after 6000 pops");
    }
}

#[tokio::test]
async fn a_set_that_stays_small_sheds_its_tombstones() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    let (mut popped, mut next) = (BTreeSet::new(), 0);
    for count in [400].into_iter().chain([200; 60]) {
        proxy
            .run(&format!("sadd s {}", words(next..next + count, |n| n.to_string())))
            .await;
        next += count;
        popped.extend(
            proxy
                .run("spop s 200")
                .await
                .trim_matches(['[', ']'])
                .split(' ')
                .map(str::to_owned),
        );
    }
    assert_eq!((popped.len(), proxy.run("scard s").await), (next - 200, "200".into()));
    let (visited, _) = cost(&memory, &proxy, "smembers s").await;
    assert!(visited < 4000, "passed {visited} records");
    proxy.sweep().await;
    assert_eq!(memory.tags().len(), 201);
}

#[tokio::test]
async fn pops_from_a_large_set_do_not_slow_down() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    proxy.run(&format!("sadd s {}", words(0..5000, |n| n.to_string()))).await;
    // Each round leaves scattered tombstones.
    for round in 1..=4 {
        let members = words(round * 20_100..(round + 1) * 20_100, |n| n.to_string());
        proxy
            .pipeline(&[format!("sadd s {members}"), format!("srem s {members}")])
            .await;
    }
    let mut visited = 0;
    for _ in 0..20 {
        visited += cost(&memory, &proxy, "spop s").await.0;
    }
    assert!(visited < 2000, "20 pops passed {visited} records");
    let chosen: BTreeSet<String> = proxy.pipeline(&["srandmember s"; 200]).await.into_iter().collect();
    assert!(chosen.len() > 150, "200 choices found {} members", chosen.len());
}

#[tokio::test]
async fn a_script_reads_ahead_the_keys_of_its_loop() {
    let memory = Memory::default();
    let scripts = crate::script::Limits {
        time_max: Duration::from_secs(600),
        ..Default::default()
    };
    let proxy = open_with(
        &memory,
        Options {
            scripts,
            ..Options::default()
        },
    );
    proxy.database().stop_sweeper();
    let id = |n: usize| format!("{:x}", n.wrapping_mul(2_654_435_761) % (1 << 32));
    proxy.run(&format!("rpush list {}", words(0..2000, id))).await;
    proxy
        .run(&format!("zadd zset {}", words(0..2000, |n| format!("{n} {}", id(n)))))
        .await;
    for (ids, range, key) in [
        ("'lrange', 'list', 0, -1", "1, #ids", "ids[n]"),
        ("'lrange', 'list', 0, -1", "#ids, 1, -1", "ids[n]"),
        ("'zrange', 'zset', 0, -1, 'withscores'", "1, #ids, 2", "ids[n]"),
        ("'ping'", "0, 1999", "n"),
    ] {
        let name = |n: usize| if key == "n" { n.to_string() } else { id(n) };
        proxy
            .run(&format!("mset {}", words(0..2000, |n| format!("q1:{} x", name(n)))))
            .await;
        let script = format!(
            "local ids, sum = redis.call({ids}), 0 \
             for n = {range} do sum = sum + redis.call('del', 'q1:' .. {key}, 'q1:' .. {key} .. ':logs') end return sum"
        );
        let before = memory.state().gets;
        assert_eq!(proxy.run(&format!("eval {} 0", script.replace(' ', "\t"))).await, "2000");
        let gets = memory.state().gets - before;
        assert!(gets < 30, "{gets} requests for {script}");
    }
}

#[tokio::test]
async fn the_memory_usage_of_a_key_follows_its_size() {
    let proxy = open(&Memory::default());
    let members = words(0..500, |n| format!("{n:0200}"));
    for create in [
        format!("rpush k {members}"),
        format!("sadd k {members}"),
        format!("set k {}", "x".repeat(100_000)),
    ] {
        let usage = proxy.pipeline(&["del k", create.as_str(), "memory usage k"]).await.remove(2);
        assert!(
            (100_000..150_000).contains(&usage.parse::<u64>().expect("is a number")),
            "{usage}"
        );
    }
}

#[tokio::test]
async fn commands_on_a_key_do_not_load_its_long_string() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    proxy.run(&format!("set k {}", "x".repeat(900_000))).await;
    memory.state().read_bytes_max = Some(100);
    for (line, reply) in [
        ("ttl k", "-1"),
        ("expire k 1000", "1"),
        ("strlen k", "900000"),
        ("unlink k", "1"),
    ] {
        assert_eq!(proxy.run(line).await, reply);
    }
}

#[tokio::test]
async fn a_scan_with_a_prefix_reads_only_that_prefix_and_continues_on_any_proxy() {
    let memory = Memory::default();
    let (one, other) = (open_quiet(&memory), open_quiet(&memory));
    one.run(&format!(
        "mset {}",
        words(0..3000, |n| format!("{}:{n} x", ["a", "z"][n % 2]))
    ))
    .await;
    one.run(&format!("mset {}", words(10..35, |n| format!("m:{n} x")))).await;
    assert_eq!(cost(&memory, &one, "scan 0 match m:* count 100").await, (25, 0));
    assert_eq!(cost(&memory, &one, "keys m:1?").await, (10, 0));
    assert_eq!(
        one.scan(&other, "scan", "match m:*").await.join(" "),
        words(10..35, |n| format!("m:{n}"))
    );
    one.run(&format!("sadd set {}", words(0..500, |n| n.to_string()))).await;
    let members = one.scan(&other, "sscan set", "count 70").await;
    assert_eq!((members.len(), members.iter().collect::<BTreeSet<_>>().len()), (500, 500));
    assert!(one.run("scan 12345").await.starts_with("ERR invalid cursor"));
    assert_eq!(one.pipeline(&["dbsize"]).await, ["3026"]);
    one.run("flushall").await;
    assert_eq!(other.run("dbsize").await, "0");
}

#[tokio::test]
async fn a_sparse_bitmap_stores_only_the_chunks_in_use() {
    let memory = Memory::default();
    let proxy = open(&memory);
    let replies = proxy
        .pipeline(&["setbit b 4294967295 1", "strlen b", "bitcount b", "bitpos b 1", "bitpos b 0"])
        .await;
    assert_eq!(replies, ["0", "536870912", "1", "4294967295", "0"]);
    assert_eq!(memory.tags(), "ek");
}
