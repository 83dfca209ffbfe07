//! Atomicity, isolation, group commit and limits.

use futures::future::join_all;

use super::*;

#[tokio::test]
async fn concurrent_proxies_lose_no_update_and_report_no_conflict() {
    let memory = Memory::default();
    let proxies = [open(&memory), open(&memory), open(&memory)];
    let client = async |number: usize| {
        let proxy = &proxies[number % proxies.len()];
        for round in 0..40 {
            let replies = proxy
                .pipeline(&["incr counter".to_owned(), format!("rpush log {number}.{round}")])
                .await;
            assert_eq!(replies[0], replies[1], "a pipeline is one transaction");
            let (from, to) = (round % 3, (round + number) % 3);
            proxy
                .exec(
                    Vec::new(),
                    &[&format!("hincrby account{from} n -7"), &format!("hincrby account{to} n 7")],
                )
                .await;
            let balances = proxy
                .pipeline(&["hget account0 n", "hget account1 n", "hget account2 n"])
                .await;
            assert_eq!(
                balances.iter().filter_map(|balance| balance.parse::<i64>().ok()).sum::<i64>(),
                0
            );
        }
    };
    join_all((0..12).map(client)).await;
    assert_eq!(proxies[0].pipeline(&["get counter", "llen log"]).await, ["480", "480"]);
}

/// Runs `first` on one proxy, and commits `second` through another one between the reads and the commit of the first attempt.
async fn interleave(first: &'static [&'static str], second: &'static [&'static str]) -> (Vec<String>, Vec<String>) {
    let memory = Memory::default();
    let (one, other) = (open(&memory), open(&memory));
    let (mut other, mut second_replies) = (Some(other), Vec::new());
    let work = move |cx: &mut crate::context::Context<'_>| {
        let replies: Result<Vec<Reply>, _> = first.iter().map(|line| cx.call(&command(line))).collect();
        if let Some(other) = other.take() {
            second_replies = futures::executor::block_on(other.pipeline(second));
        }
        Ok((replies?.iter().map(show).collect(), second_replies.clone()))
    };
    one.database()
        .shared()
        .executor
        .call(Vec::new(), work)
        .await
        .expect("commits")
}

#[tokio::test]
async fn reads_of_missing_keys_and_of_listings_prevent_write_skew() {
    let (first, second) = interleave(&["exists b", "set a 1"], &["exists a", "set b 1"]).await;
    assert_eq!([&second[0], &first[0]], ["0", "1"]);
    let (first, second) = interleave(&["dbsize", "set a 1"], &["dbsize", "set b 1"]).await;
    assert_eq!([&second[0], &first[0]], ["0", "1"]);
}

#[tokio::test]
async fn queued_clients_of_one_key_share_a_commit() {
    let proxy = open(&Memory::default());
    let shared = proxy.database().shared();
    let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
    let key = shared.job_key(0, &"list".into(), crate::executor::Access::Write);
    let (start, mut started) = tokio::sync::mpsc::channel(1);
    let hold = move |_: &mut crate::context::Context<'_>| Ok(start.try_send(()).is_ok() && released.recv().is_ok());
    let holder = shared.executor.call(vec![key], hold);
    started.recv().await.expect("the holder runs");
    let pushes = join_all((0..25).map(|_| proxy.run("rpush list x")));
    // `join` polls in order, so every push is queued before the key is released.
    let (lengths, ..) = futures::join!(pushes, async { drop(release) }, holder);
    assert_eq!(lengths.join(" "), words(1..26, |length| length.to_string()));
    assert_eq!(proxy.database().stats().commits, 1);
}

#[tokio::test]
async fn watch_sees_every_change_through_any_proxy() {
    let memory = Memory::default();
    let (one, other) = (open(&memory), open(&memory));
    one.run(&format!("sadd large {}", words(0..500, |n| n.to_string()))).await;
    for (key, changes, reply) in [
        ("large", &["sadd large 1", "scard large"][..], "[PONG]"),
        ("large", &["srem large 1", "sadd large 1"], "nil"),
        ("missing", &["del missing"], "[PONG]"),
        ("missing", &["set missing 1", "del missing"], "nil"),
        ("large", &["flushdb"], "nil"),
    ] {
        let watches = one.watch(0, vec![key.into()]).await.expect("watches");
        other.pipeline(changes).await;
        assert_eq!(one.exec(watches, &["ping"]).await, reply, "{changes:?}");
    }
    one.watch(0, vec!["missing".into()]).await.expect("watches");
    assert_eq!(one.pipeline(&["dbsize", "type missing", "keys *"]).await, ["0", "none", "[]"]);
}

#[tokio::test]
async fn an_unknown_outcome_is_reported_and_not_repeated() {
    let memory = Memory::default();
    let proxy = open(&memory);
    memory.state().commit_error = Some(Error::Undetermined);
    assert_eq!(proxy.try_pipeline(&["incr counter"]).await, Err(Error::Undetermined));
    let unavailable = Error::Unavailable("no leader".into());
    memory.state().commit_error = Some(unavailable.clone());
    assert_eq!(proxy.try_pipeline(&["incr counter"]).await, Err(unavailable));
    assert_eq!(proxy.run("get counter").await, "1");
}

#[tokio::test]
async fn a_step_that_exceeds_a_limit_writes_nothing_and_spares_the_others() {
    let options = Options {
        reply_bytes_max: 100,
        ..Options::default()
    };
    let proxy = open_with(&Memory::default(), options);
    let (huge, long) = (
        format!("hset h a 1 b {}", "x".repeat(8 << 20)),
        format!("rpush list {}", "x".repeat(101)),
    );
    let replies = proxy
        .pipeline(&["incr n", &huge, "exists h", &long, "lpop list", "llen list", "incr n"])
        .await;
    assert!(
        replies[1].starts_with("ERR an element of 8388614 bytes exceeds the limit"),
        "{}",
        replies[1]
    );
    assert!(
        replies[4].starts_with("ERR the reply would be larger than reply-max"),
        "{}",
        replies[4]
    );
    assert_eq!([&replies[2], &replies[5], &replies[6]], ["0", "1", "2"]);
}

#[tokio::test]
async fn a_record_counts_once_towards_the_limit_on_writes() {
    let proxy = open(&Memory::default());
    proxy.run(&format!("set filter {}", "\0".repeat(1 << 20))).await;
    let lines: Vec<String> = (0..9000).map(|n| format!("setbit filter {} 1", n * 900)).collect();
    proxy
        .exec(Vec::new(), &Vec::from_iter(lines.iter().map(String::as_str)))
        .await;
    assert_eq!(proxy.run("bitcount filter").await, "9000");
}

#[tokio::test]
async fn the_limit_on_writes_applies_to_each_step_of_a_pipeline() {
    let proxy = open(&Memory::default());
    proxy.run(&format!("set template {}", "x".repeat(7 << 20))).await;
    let lines: Vec<String> = (0..40).map(|n| format!("copy template {n}")).collect();
    let reply = proxy
        .exec(Vec::new(), &Vec::from_iter(lines.iter().map(String::as_str)))
        .await;
    assert!(
        reply.starts_with("ERR the transaction would write more than 256 MiB"),
        "{reply}"
    );
    assert_eq!(proxy.pipeline(&lines).await, ["1"; 40]);
    assert_eq!(proxy.database().stats().commits, 1 + 40_u64.div_ceil(3));
}

#[tokio::test]
async fn a_head_of_an_unknown_version_is_an_error_and_stays() {
    let memory = Memory::default();
    memory
        .state()
        .records
        .insert("p:\0k\0new".into(), vec![(0, Some("\x03".into()))]);
    let replies = open(&memory).pipeline(&["get new", "set new 1", "set other 1"]).await;
    let error = "ERR the stored key is corrupt, or was written by a newer release";
    assert_eq!(replies, [error, error, "OK"]);
}

#[test]
fn features_out_of_scope_are_named() {
    for (name, feature) in [
        ("pfdebug", "HyperLogLog"),
        ("HPEXPIRE", "hash fields"),
        ("FCALL", "functions"),
        ("JSON.SET", "modules"),
    ] {
        let error = show(&Command::parse(vec![name.into()], 0, Protocol::Resp2).expect_err("is unsupported"));
        assert!(
            error.contains("not supported on a Ferrite pool") && error.contains(feature),
            "{error}"
        );
    }
}

/// Runs `step`, which must read the undeclared key `pause`, and lets another proxy run `plain` during that read.
async fn interleave_step(step: Step, plain: &str) -> String {
    let memory = Memory::default();
    let (one, other) = (open_quiet(&memory), open_quiet(&memory));
    other.pipeline(&["set job:1 x", "set job:2 x"]).await;
    let pause = one.database().shared().layout.head(0, b"pause");
    // The first run finds out that it must be validated, so only the second one is paused.
    memory.state().pause_serializable = Some(pause);
    let meanwhile = async {
        eventually(|| memory.state().is_paused).await;
        other.run(plain).await;
        memory.resume();
    };
    let (replies, ()) = futures::join!(one.execute(vec![step]), meanwhile);
    replies.expect("commits");
    one.run("get count").await
}

#[tokio::test]
async fn a_script_that_lists_and_writes_notices_plain_commands() {
    for (listing, plain, count) in [
        ("#redis.call('keys','job:*')", "set job:3 x", "3"),
        ("#redis.call('keys','job:*')", "del job:2", "1"),
        ("#redis.call('keys','job:*')", "set job:2 y", "2"),
        ("#redis.call('scan',0)[2]", "set job:3 x", "3"),
        ("redis.call('dbsize')", "set other x", "3"),
    ] {
        let script = format!("eval redis.call('set','count',{listing})redis.call('get','pause') 0");
        assert_eq!(
            interleave_step(Step::Command(command(&script)), plain).await,
            count,
            "{listing}, {plain}"
        );
    }
}

#[tokio::test]
async fn only_a_step_that_lists_and_writes_is_validated() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    proxy.pipeline(&["mset a 1 b 2", "keys *", "scan 0 count 1", "set c 3"]).await;
    proxy.run("eval redis.call('scan',redis.call('scan',0,'count',1)[1]) 0").await;
    proxy.run("eval redis.call('set','d',4) 0").await;
    proxy.run("script flush").await;
    proxy.run("flushdb").await;
    assert_eq!(memory.state().serializable_begins, 0);
    assert_eq!(proxy.exec(Vec::new(), &["incr a", "dbsize"]).await, "[1 1]");
    assert_eq!(memory.state().serializable_begins, 1);
}
