//! Times and lags while timestamps are ahead of the clock.

use base::WallTime;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn times_and_lags_follow_the_clock_after_a_recovery_of_pd() {
    let (start, mut source, target) = (WallTime::now(), Cluster::one(&[]), Cluster::one(&[]));
    Clients::of(&source).await.commit(&[("old", Some("paid"))]).await;
    source.nodes[0].stop();
    let dir = source.nodes[0].data_dir().to_owned();
    std::fs::remove_dir_all(dir.join("pd")).unwrap();
    run(&source, &["offline", "found-pd", dir.to_str().unwrap(), "--yes"], 0);
    source.nodes[0].start();
    source.nodes[0].must_be_ready();

    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    primary.commit(&[("new", Some("paid"))]).await;
    let before_mistake = note_time().await;
    primary.commit(&[("new", Some("mistake"))]).await;
    let outcome = must_succeed(&source, &["flashback", "--to-time", &before_mistake, "--yes"]);
    assert_eq!(primary.txn_pairs().await, pairs(&[("new", "paid"), ("old", "paid")]));

    must_be_since(start, &outcome["to_time"]);
    let undo = ["flashback", "--to-time", &outcome["undo_ts"].to_string(), "--dry-run"];
    must_be_since(start, &must_succeed(&source, &undo)["to_time"]);
    must_be_since(start, &must_succeed(&source, &["tso"])["time"]);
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
