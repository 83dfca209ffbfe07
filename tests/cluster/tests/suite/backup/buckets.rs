//! What a schedule asks of a bucket, and what the status says when the bucket or a lock holds it up.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use test_cluster::Agent;

use super::s3::{Fault, S3, SECRET};
use super::schedules::{agent, ctl, wait_for_row, wait_for_text, wait_for_window};
use super::*;

/// Its first policy is for backups, and its second for restores.
const MANUAL: &str = include_str!("../../../../../docs/operate/bucket-access.md");

async fn start_schedule(s3: &S3, options: &str) -> (Cluster, Backups, Agent) {
    let (cluster, dir) = (Cluster::one_short(&[]), Backups::new());
    let agent = agent(&cluster, &dir, "one", &s3.url(SECRET));
    Clients::of(&cluster).await.put_both("key", "1").await;
    ctl(
        &cluster,
        &format!("backup schedule create daily --to far --every 1d{options}"),
    );
    wait_for_row(&cluster, "backup schedule", |row| row["state"] == "ok");
    (cluster, dir, agent)
}

fn wait_for_cause(cluster: &Cluster, cause: &str) {
    wait_for_row(cluster, "status", |row| {
        let mut reasons = row["reasons"].as_array().unwrap().iter();
        reasons.any(|reason| reason["code"] == "recovery_point_old" && reason["message"].as_str().unwrap().contains(cause))
    });
}

/// Returns the action and the resource that S3 checks for a request line.
fn permission(request: &str) -> (&'static str, String) {
    let [method, target, ..] = Vec::from_iter(request.split(' '))[..] else {
        panic!("invalid request {request}")
    };
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let resource = format!("arn:aws:s3:::{}", path.trim_matches('/'));
    match method {
        "GET" if query.contains("list-type=2") => ("s3:ListBucket", resource),
        "GET" | "HEAD" if query.is_empty() => ("s3:GetObject", resource),
        "PUT" if query.is_empty() => ("s3:PutObject", resource),
        "DELETE" if query.is_empty() => ("s3:DeleteObject", resource),
        // S3 checks each key of the body.
        "POST" if query.trim_end_matches('=') == "delete" => ("s3:DeleteObject", format!("{resource}/one/")),
        _ => ("unknown", resource),
    }
}

/// Denies what a policy of the manual does not allow. Returns its actions that are unused so far, and the denied requests.
fn enforce(s3: &S3, index: usize) -> Arc<Mutex<(BTreeSet<String>, Vec<String>)>> {
    let json = MANUAL.split("```json\n").nth(index + 1).unwrap().split("```").next().unwrap();
    let policy: Value = serde_json::from_str(&json.replace("my-bucket", "bucket").replace("/ferrite/", "/one/")).unwrap();
    let mut allowed = Vec::new();
    for statement in policy["Statement"].as_array().unwrap() {
        let resource = statement["Resource"].as_str().unwrap();
        let actions = statement["Action"].as_array().unwrap().iter();
        allowed.extend(actions.map(|action| (action.as_str().unwrap().to_owned(), resource.to_owned())));
    }
    let seen = Arc::new(Mutex::new((
        BTreeSet::from_iter(allowed.iter().map(|it| it.0.clone())),
        Vec::new(),
    )));
    let shared = seen.clone();
    s3.set_policy(move |request| {
        let (line, (unused, denied)) = (request.lines().next().unwrap(), &mut *shared.lock().unwrap());
        let (action, resource) = permission(line);
        let matches = |pattern: &str| {
            pattern
                .strip_suffix('*')
                .map_or(pattern == resource, |prefix| resource.starts_with(prefix))
        };
        unused.remove(action);
        let is_allowed = allowed.iter().any(|(name, pattern)| name == action && matches(pattern));
        denied.extend((!is_allowed).then(|| line.to_owned()));
        (!is_allowed).then_some(Fault::Code(403, "AccessDenied"))
    });
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn the_policies_of_the_manual_are_sufficient_and_minimal() {
    let Some(s3) = S3::start().await else { return };
    let seen = enforce(&s3, 0);
    let (cluster, _dir, _agent) = start_schedule(&s3, " --continuous --keep 1s").await;
    Clients::of(&cluster).await.put_both("key", "2").await;
    ctl(&cluster, "backup schedule run daily --wait");
    wait_for_row(&cluster, "backup schedule history daily", |row| {
        row["task"] == "prune" && row["state"] == "succeeded"
    });
    wait_for_window(&cluster);
    ctl(&cluster, "backup schedule pause daily");
    for line in [
        "backup verify daily",
        "backup rehearse daily",
        "restore --from daily --to-time latest --yes",
    ] {
        ctl(&cluster, line);
    }
    assert_eq!(*seen.lock().unwrap(), Default::default());

    let (seen, target) = (enforce(&s3, 1), Cluster::one(&[]));
    must_succeed(&target, &["restore", "--from", &s3.url(SECRET), "--to-time", "latest"]);
    Clients::of(&target).await.must_both_be(&[("key", "2")]).await;
    // Nothing can keep a prune from deleting the backup, so this restore must not delete the only other copy.
    let again = ["restore", "--from", &s3.url(SECRET), "--to-time", "latest", "--yes"];
    must_fail(&target, &again, 2, "--allow unmarked");
    must_succeed(&target, &[&again[..], &["--allow", "unmarked"]].concat());
    let (unused, denied) = &*seen.lock().unwrap();
    assert!(
        unused.is_empty() && denied.iter().all(|line| line.contains("_RESTORING_")),
        "{unused:?} {denied:?}"
    );
}

/// Requests are retried for five minutes, which is longer than this test waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for leases and timeouts"]
async fn a_bucket_that_fails_or_hangs_is_the_cause_in_the_status() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, _dir, _agent) = start_schedule(&s3, " --continuous").await;
    for (fault, cause) in [
        (Fault::Unavailable, "503 Service Unavailable"),
        (Fault::Hold, "neither sent nor accepted"),
    ] {
        s3.set_policy(move |request| request.starts_with("PUT").then_some(fault));
        wait_for_cause(&cluster, cause);
        s3.set_policy(|_| None);
        wait_for_row(&cluster, "status", |row| row["verdict"] == "healthy");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for leases and timeouts"]
async fn a_backup_whose_stores_cannot_write_has_its_cause_in_the_status() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, _dir, _agent) = start_schedule(&s3, "").await;
    let mut is_down = false;
    s3.set_policy(move |request| {
        is_down |= request.starts_with("PUT") && request.contains(".data");
        is_down.then_some(Fault::Unavailable)
    });
    ctl(&cluster, "backup schedule run daily");
    wait_for_cause(&cluster, "503 Service Unavailable");
}

#[tokio::test]
#[ignore = "slow: waits for leases and timeouts"]
async fn the_lock_that_holds_a_log_and_a_standby_back_is_named() {
    let (source, target, dir) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let config = format!("[[sources]]\nname = 'east'\npd-addr = {:?}", source.endpoints());
    let _standby = Agent::start("standby", dir.0.path(), &target.endpoints(), &config).unwrap();
    let (_agent, clients) = (agent(&source, &dir, "one", &dir.at("far")), Clients::of(&source).await);
    clients.put_both("key", "copied").await;
    ctl(&source, "backup schedule create daily --to far --every 1d --continuous");
    ctl(&target, "standby start east");
    wait_for_window(&source);
    wait_for_text(&target, "get key --txn --stale", "copied");

    let start_ts = clients.abandon(["stuck/1", "stuck/2"], "", false).await;
    for cluster in [&source, &target] {
        wait_for_cause(cluster, &format!("transaction {start_ts} has locked the key \"stuck/1\""));
    }
    assert!(!source.logs().contains("stuck/1"));
    clients.txn.resolve_locks(.., start_ts).await.unwrap();
    for cluster in [&source, &target] {
        wait_for_row(cluster, "status", |row| row["verdict"] == "healthy");
    }
}

/// The pauses are multiples of the log's interval, so this counts 360 intervals, which are an hour by default. Load can only lower
/// the count.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits until the log has slowed down"]
async fn an_idle_schedule_makes_few_requests_and_still_logs_the_next_write() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, _dir, _agent) = start_schedule(&s3, " --continuous").await;
    for _ in 1..14 {
        ctl(&cluster, "backup schedule run daily --wait");
    }
    let (interval, count) = (base::Timings::SHORT.scheduled_log, Arc::new(AtomicU64::new(0)));
    tokio::time::sleep(720 * interval).await;
    let counter = count.clone();
    s3.set_policy(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        None
    });
    tokio::time::sleep(360 * interval).await;
    let per_day = 24 * count.load(Ordering::Relaxed);
    eprintln!("{per_day} requests per day");
    assert!((1..20_000).contains(&per_day), "{per_day} requests per day");

    Clients::of(&cluster).await.put_both("key", "2").await;
    let time = wait_for_window(&cluster);
    ctl(&cluster, &format!("restore --from daily --to-time {time} --yes"));
    Clients::of(&cluster).await.must_both_be(&[("key", "2")]).await;
}
