//! Schedules that follow the primary through switchovers and failovers.

use test_cluster::Agent;

use super::schedules::{ctl, text, wait_for_row, wait_for_text, words};
use super::*;

/// Each cluster's agent has the same destination, and the other cluster as its source.
struct Pair {
    east: Cluster,
    west: Cluster,
    dir: Backups,
    _agents: [Agent; 2],
}

impl Pair {
    /// East is the primary, and has a continuous schedule with a key.
    fn start() -> Pair {
        let (east, west, dir) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
        std::fs::write(dir.at("key"), "5e".repeat(32)).unwrap();
        let far = format!(
            "[[destinations]]\nname = 'far'\nurl = {:?}\nencryption-key-file = {:?}",
            dir.at("far"),
            dir.at("key")
        );
        let _agents = [("east", &east, &west), ("west", &west, &east)].map(|(name, own, other)| {
            let config = format!("{far}\n[[sources]]\nname = 'other'\npd-addr = {:?}", other.endpoints());
            Agent::start(name, dir.0.path(), &own.endpoints(), &config).unwrap()
        });
        ctl(
            &east,
            "backup schedule create daily --to far --every 1d --continuous --keep 14d",
        );
        ctl(&west, "standby start other");
        wait_for_text(&west, "backup schedule", "follows-primary");
        Pair {
            east,
            west,
            dir,
            _agents,
        }
    }

    fn restore(&self, time: &str) -> String {
        let (from, key) = (self.dir.at("far/daily"), self.dir.at("key"));
        format!("restore --from {from} --encryption-key-file {key} --to-time {time} --yes")
    }
}

/// Writes a value once the primary's log runs, and returns a time at which the log has it.
async fn write(primary: &Cluster, value: &str) -> String {
    let wait_for_log = || {
        let now = format!("{:.3}", jiff::Timestamp::now());
        wait_for_row(primary, "backup list", |row| {
            row["kind"] == "log" && text(&row["to"]) > now.as_str()
        })
    };
    wait_for_log();
    Clients::of(primary).await.put_both("key", value).await;
    text(&wait_for_log()["to"]).to_owned()
}

fn switch_over(from: &Cluster, to: &Cluster) {
    wait_for_text(to, "standby status", "follow");
    ctl(to, &format!("standby switch-over --from {} --yes", from.endpoints()[0]));
}

#[tokio::test]
async fn the_times_before_and_after_two_switchovers_restore_from_one_place() {
    let pair = Pair::start();
    let Pair { east, west, .. } = &pair;
    let mut times = vec![(write(east, "first").await, "first")];
    must_fail(west, &words("backup schedule run daily"), 2, "change it in the primary");
    switch_over(east, west);
    ctl(east, "standby start other");
    times.push((write(west, "second").await, "second"));
    wait_for_text(east, "backup schedule", "follows-primary");
    switch_over(west, east);
    times.push((write(east, "third").await, "third"));
    times.push(("latest".to_owned(), "third"));

    let rows = east.ctl_json(&words("backup list daily"));
    let periods = Vec::from_iter(rows.iter().filter(|row| row["to_ts"].is_u64()));
    let windows = Vec::from_iter(periods.iter().filter(|row| row["state"] == "window"));
    // The last time of the first window is after the fence.
    times.push((windows[0]["to_ts"].to_string(), "first"));
    let third = Cluster::one(&[]);
    for (time, value) in &times {
        ctl(&third, &pair.restore(time));
        Clients::of(&third).await.must_both_be(&[("key", value)]).await;
    }
    assert_eq!(windows.len(), 3, "{periods:?}");
    ctl(east, "backup verify daily");
    ctl(east, &format!("restore --from daily --to-time {} --yes", times[1].0));
    Clients::of(east).await.must_both_be(&[("key", "second")]).await;
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn the_first_writes_after_a_switchover_are_in_no_gap() {
    let pair = Pair::start();
    let Pair { east, west, .. } = &pair;
    write(east, "first").await;
    let mut times = Vec::new();
    for (from, to) in [(east, west), (west, east)] {
        let clients = Clients::of(to).await;
        switch_over(from, to);
        for _ in 0..2 {
            let value = times.len().to_string();
            clients.commit(&[("count", Some(&value))]).await;
            times.push((clients.txn.timestamp().await.unwrap(), value));
        }
        ctl(from, "standby start other");
        let now = format!("{:.3}", jiff::Timestamp::now());
        wait_for_row(to, "backup list", |row| {
            row["kind"] == "log" && text(&row["to"]) > now.as_str()
        });
    }
    wait_for_row(east, "backup list daily", |row| {
        row["state"] == "window" && row["from_ts"].as_u64() > Some(times[1].0.0) && row["from_ts"].as_u64() < Some(times[2].0.0)
    });
    let rows = east.ctl_json(&words("backup list daily"));
    assert_eq!(rows.iter().find(|row| row["state"] == "gap"), None);
    let third = Cluster::one(&[]);
    for (ts, value) in &times {
        ctl(&third, &pair.restore(&ts.0.to_string()));
        let restored = Clients::of(&third).await;
        assert_eq!(restored.raw_pairs().await, pairs(&[("key", "first")]));
        assert_eq!(restored.txn_pairs().await, pairs(&[("count", value), ("key", "first")]));
    }
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_time_in_a_gap_never_restores_an_earlier_fence_of_the_same_cluster() {
    let pair = Pair::start();
    let Pair { east, west, .. } = &pair;
    write(east, "first").await;
    switch_over(east, west);
    ctl(east, "standby start other");
    write(west, "second").await;
    let clients = Clients::of(east).await;
    switch_over(west, east);
    // The base cannot show raw keys before this write.
    clients.put_both("key", "third").await;
    let ts = clients.txn.timestamp().await.unwrap();
    ctl(west, "standby start other");
    write(east, "third").await;
    switch_over(east, west);
    write(west, "fourth").await;
    must_fail(
        &Cluster::one(&[]),
        &words(&pair.restore(&ts.0.to_string())),
        2,
        "outside the window",
    );
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_lost_primary_that_was_once_promoted_returns_with_one_command() {
    let pair = Pair::start();
    let Pair { east, west, .. } = &pair;
    switch_over(east, west);
    ctl(east, "standby start other");
    write(west, "both").await;
    wait_for_text(east, "get key --txn --stale", "both");
    ctl(east, "standby promote --force --yes");
    Clients::of(west).await.put_both("key", "lost").await;
    Clients::of(east).await.put_both("key", "kept").await;
    // The new primary stays protected from the old one.
    ctl(east, "standby start other --yes");
    wait_for_text(east, "status", "were promoted");
    ctl(east, "backup schedule remove standby --yes");

    ctl(west, "standby start other --yes");
    wait_for_text(west, "get key --txn --stale", "kept");
    switch_over(east, west);
    Clients::of(west).await.must_both_be(&[("key", "kept")]).await;
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn two_primaries_are_never_confused_and_the_old_one_returns_with_one_command() {
    let pair = Pair::start();
    let Pair { east, west, .. } = &pair;
    let before = write(east, "both").await;
    wait_for_text(west, "get key --txn --stale", "both");
    ctl(west, "standby promote --force --yes");
    write(west, "west").await;
    write(east, "east").await;

    let third = Cluster::one(&[]);
    must_fail(&third, &words(&pair.restore("latest")), 2, "primaries at the same time");
    ctl(&third, &pair.restore(&before));
    Clients::of(&third).await.must_both_be(&[("key", "both")]).await;
    for (cluster, value) in [(east, "east"), (west, "west")] {
        ctl(cluster, &pair.restore("latest"));
        Clients::of(cluster).await.must_both_be(&[("key", value)]).await;
    }

    ctl(east, "standby start other");
    wait_for_text(east, "status", "with --yes");
    ctl(east, "standby start other --yes");
    wait_for_text(east, "get key --txn --stale", "west");
    wait_for_text(east, "backup schedule", "follows-primary");
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_fenced_cluster_does_not_repeat_its_last_backup() {
    let Pair {
        east,
        west,
        dir,
        _agents,
    } = &Pair::start();
    write(east, "last").await;
    switch_over(east, west);
    let counts = [(); 2].map(|()| {
        ctl(east, "backup schedule run daily --wait");
        let names = files(dir.at("far/daily"), "");
        names.iter().filter(|path| path.join("MANIFEST").exists()).count()
    });
    assert_eq!(counts[0], counts[1]);
}
