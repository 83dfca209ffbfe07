//! Times, lags and old snapshots while timestamps are ahead of the clock.

use base::WallTime;
use client::{ErrorCode, WatchError, WatchOptions};

use super::follower::*;
use super::*;

/// The distance between a write and a time that must separate it from the next one.
const MARGIN: Duration = Duration::from_millis(400);

/// Returns the present time as `--to-time` takes it, with a margin before and after.
async fn note_time() -> String {
    tokio::time::sleep(MARGIN).await;
    let time = jiff::Timestamp::from_millisecond(WallTime::now().0 as i64).unwrap();
    tokio::time::sleep(MARGIN).await;
    time.to_string()
}

/// Checks a printed time, which may be rounded down to a second.
#[track_caller]
fn must_be_since(start: WallTime, printed: &Value) {
    let time: jiff::Timestamp = printed.as_str().unwrap().parse().unwrap();
    let expected = start.0 - 1500..WallTime::now().0 + 1000;
    assert!(
        expected.contains(&(time.as_millisecond() as u64)),
        "{printed} is not in {expected:?}"
    );
}

fn rebuild_pd(cluster: &mut Cluster) {
    cluster.nodes[0].stop();
    let dir = cluster.nodes[0].data_dir().to_owned();
    std::fs::remove_dir_all(dir.join("pd")).unwrap();
    run(cluster, &["offline", "found-pd", dir.to_str().unwrap(), "--yes"], 0);
    cluster.nodes[0].start();
    cluster.nodes[0].must_be_ready();
}

/// Returns why a read at `ts` fails.
async fn rejection(clients: &Clients, ts: Ts) -> Option<ErrorCode> {
    let error = clients.txn.snapshot(ts).get("key").await.err()?;
    Some(error.last_code().unwrap_or_else(|| panic!("{error}")))
}

/// Returns the error that ends a watch from `checkpoint` on.
async fn end_of_watch(clients: &Clients, checkpoint: Ts) -> WatchError {
    let options = WatchOptions {
        after: Some(checkpoint.into()),
        ..WatchOptions::default()
    };
    let read_all = async {
        let mut watch = clients.txn.watch(client::KeyRange::prefix("key"), options).await?;
        while watch.try_next().await?.is_some() {}
        Ok::<(), WatchError>(())
    };
    tokio::time::timeout(TIMEOUT, read_all).await.unwrap().unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn jumps_are_breaks_and_survive_the_loss_of_pd_with_the_safe_point() {
    let minutes_after = |ts: Ts, minutes: u64| Ts::compose(ts.physical_ms() + minutes * 60_000, 0);
    let mut cluster = Cluster::one(&[]);
    let clients = Clients::of(&cluster).await;
    clients.commit(&[("key", Some("collected"))]).await;
    let collected = clients.txn.timestamp().await.unwrap();
    clients.commit(&[("key", Some("kept"))]).await;
    let kept = clients.txn.timestamp().await.unwrap();
    clients.txn.gc(kept).await.unwrap();
    let is_collected = async || rejection(&clients, collected).await == Some(ErrorCode::BelowSafePoint);
    wait_until("the store to learn the safe point", is_collected).await;

    // The store learns of this jump while it runs.
    let address = cluster.nodes[0].pd_addr.to_string();
    let jobs = recovery::Cluster::connect(&[address.as_str()], ClientOptions::default())
        .await
        .unwrap();
    recovery::raise_tso(&jobs, minutes_after(kept, 600).0).await.unwrap();
    let skipped = minutes_after(kept, 300);
    assert_eq!(rejection(&clients, skipped).await, Some(ErrorCode::BrokenHistory));
    let error = end_of_watch(&clients, kept).await;
    assert!(matches!(error, WatchError::CheckpointTooOld { .. }), "{error}");
    let (raised, before) = (
        clients.txn.timestamp().await.unwrap(),
        clients.txn.pd().clock_map().await.unwrap(),
    );

    rebuild_pd(&mut cluster);
    let clients = Clients::of(&cluster).await;
    assert_eq!(rejection(&clients, collected).await, Some(ErrorCode::BelowSafePoint));
    for ts in [skipped, minutes_after(raised, 30)] {
        assert_eq!(rejection(&clients, ts).await, Some(ErrorCode::BrokenHistory));
    }
    for ts in [kept, raised] {
        assert_eq!(clients.txn_pairs_at(ts).await, pairs(&[("key", "kept")]));
    }
    let error = end_of_watch(&clients, raised).await;
    assert!(matches!(error, WatchError::CheckpointTooOld { .. }), "{error}");
    let after = clients.txn.pd().clock_map().await.unwrap();
    assert_eq!(after.time_of(raised), before.time_of(raised));
    let flashback = ["flashback", "--to-time", &collected.0.to_string(), "--yes"];
    must_fail(&cluster, &flashback, 2, "GC safe point");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn times_and_lags_follow_the_clock_after_a_recovery_of_pd() {
    let (start, mut source, target) = (WallTime::now(), Cluster::one(&[]), Cluster::one(&[]));
    Clients::of(&source).await.commit(&[("old", Some("paid"))]).await;
    rebuild_pd(&mut source);

    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    primary.commit(&[("new", Some("paid"))]).await;
    let before_mistake = note_time().await;
    primary.commit(&[("new", Some("mistake"))]).await;
    let outcome = must_succeed(&source, &["flashback", "--to-time", &before_mistake, "--yes"]);
    assert_eq!(primary.txn_pairs().await, pairs(&[("new", "paid"), ("old", "paid")]));

    must_be_since(start, &outcome["to_time"]);
    let undo = ["flashback", "--to-time", &outcome["undo_ts"].to_string(), "--dry-run"];
    must_be_since(start, &must_succeed(&source, &undo)["to_time"]);
    must_be_since(start, &must_succeed(&source, &["debug", "tso"])["time"]);
    let job = must_succeed(&source, &["job"]);
    must_be_since(start, &job["started"]);
    must_be_since(start, &job["ended"]);

    // Only the source's timestamps are ahead.
    let follower = follow_source(&target, &source, &["--txn"]);
    must_catch_up(STANDBY, &standby, &primary).await;
    must_be_since(start, &must_stop(follower)["source_time"]);
    let lag_seconds = || must_succeed(&target, &["job"])["lag_seconds"].as_f64().unwrap();
    wait_until("the lag to grow", async || lag_seconds() > 1.0).await;
}
