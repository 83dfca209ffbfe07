//! Blocking commands.

use std::future::pending;

use tokio::task::JoinHandle;

use super::*;

/// Starts a blocking command, and waits until it is parked.
async fn block(proxy: &Handle, line: &str, cancel: impl Future<Output = ()> + Send + 'static) -> JoinHandle<String> {
    let (database, command) = (proxy.database(), command(line));
    let (handle, blocked) = (database.handle(), database.stats().blocked);
    let task = tokio::spawn(async move { show(&handle.execute_blocking(command, cancel).await.expect("the storage works")) });
    eventually(|| database.stats().blocked > blocked).await;
    task
}

async fn reply(task: JoinHandle<String>) -> String {
    tokio::time::timeout(Duration::from_secs(60), task)
        .await
        .expect("wakes")
        .expect("does not panic")
}

#[tokio::test]
async fn writes_through_any_proxy_wake_a_client() {
    let memory = Memory::default();
    let (one, other) = (open(&memory), open(&memory));
    for writer in [&one, &other] {
        one.pipeline(&["flushdb", "xgroup create s g $ mkstream"]).await;
        for (waits, writes, expected) in [
            ("brpop a b 0", &["set a 1", "del a", "lpush b x"][..], "[b x]"),
            ("blmove a b left right 0", &["rpush c x", "rename c a"], "x"),
            ("bzpopmin z 0", &["zadd z 2 b 1 a"], "[z a 1]"),
            ("xread block 0 streams s $", &["xadd s 1-1 f v"], "[[s [[1-1 [f v]]]]]"),
            (
                "xread block 0 streams s $",
                &["xadd s 2-1 f v", "xgroup setid s g $"],
                "[[s [[2-1 [f v]]]]]",
            ),
        ] {
            let task = block(&one, waits, pending()).await;
            for write in writes {
                writer.run(write).await;
            }
            assert_eq!(reply(task).await, expected);
        }
        let task = block(&one, "xreadgroup group g c block 0 streams s >", pending()).await;
        writer.run("del s").await;
        assert_eq!(reply(task).await, "UNBLOCKED the stream key no longer exists");
    }
}

#[tokio::test]
async fn clients_are_served_in_their_order_of_arrival() {
    let proxy = open(&Memory::default());
    let mut tasks = Vec::new();
    for _ in 0..5 {
        tasks.push(block(&proxy, "blpop q 0", pending()).await);
    }
    proxy.run("rpush q 0 1").await;
    eventually(|| tasks[1].is_finished() && proxy.database().stats().blocked == 3).await;
    proxy.run("rpush q 2 3 4").await;
    for (number, task) in tasks.into_iter().enumerate() {
        assert_eq!(reply(task).await, format!("[q {number}]"));
    }
}

#[tokio::test]
async fn a_client_that_has_left_pops_nothing() {
    let proxy = open(&Memory::default());
    let (cancel, cancelled) = tokio::sync::oneshot::channel::<()>();
    let cancelled = block(&proxy, "blpop q 0", async { drop(cancelled.await) }).await;
    let dropped = block(&proxy, "blpop q 0", pending()).await;
    drop(cancel);
    dropped.abort();
    assert_eq!(reply(cancelled).await, "nil");
    assert!(dropped.await.is_err());
    assert_eq!(
        proxy.execute_blocking(command("blpop q 0.01"), pending()).await,
        Ok(Reply::NullArray)
    );
    assert_eq!(proxy.database().stats().blocked, 0);
    proxy.run("rpush q x").await;
    assert_eq!(proxy.run("llen q").await, "1");
}

#[tokio::test]
async fn a_blocked_client_waits_through_an_outage() {
    let memory = Memory::default();
    let (one, other) = (open(&memory), open(&memory));
    let task = block(&one, "blpop q 0", pending()).await;
    let head = one.database().shared().layout.head(0, b"q");
    other.run("rpush source x").await;
    {
        // The push and the fault appear together, so the fault hits the pop.
        let mut state = memory.state();
        let pushed = state.records.remove(&b"p:\0k\0source"[..]).expect("was written");
        state.records.insert(head, pushed);
        state.commit_error = Some(Error::Unavailable("no leader".into()));
    }
    assert_eq!(reply(task).await, "[q x]");
    assert_eq!(memory.state().commit_error, None);
}
