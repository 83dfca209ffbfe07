//! The commands of `ferrite ctl` for transactional keys.

use std::time::Duration;

use base::{MonoTime, WallTime};
use client::{ClientOptions, CommitToken, TxnClient, TxnOptions};
use serde_json::{Value, json};
use test_cluster::{Cluster, TIMEOUT};

#[tokio::test]
async fn ctl_reads_and_writes_transactional_keys() {
    let cluster = Cluster::one(&[]);
    check_single_keys(&cluster);
    check_batches(&cluster);
    check_scripts(&cluster);
    check_range_deletion(&cluster);
    check_outcome(&cluster).await;
}

fn check_single_keys(cluster: &Cluster) {
    let done = (0, String::new());
    assert_eq!(run(cluster, "put --raw a raw"), done);
    assert_eq!(run(cluster, "get --txn a").0, 1);
    assert_eq!(run(cluster, "put --txn a 1"), done);
    assert_eq!(run(cluster, "put --txn b 2 --ttl 1h"), done);
    assert_eq!(run(cluster, "put --txn c 3 --ttl 0").0, 2);
    assert_eq!(run(cluster, "get --txn a"), (0, "1".into()));
    assert_eq!(run(cluster, "scan --txn --reverse").1, "b\t2\na\t1\n");

    let commit_ts = &object(cluster, "get --txn a", 0)["commit_ts"];
    assert!(commit_ts.is_u64(), "{commit_ts}");
    assert_eq!(run(cluster, "get --txn --meta a").1, format!("1\t{commit_ts}\t-\n"));
    let expiring = object(cluster, "scan --txn --prefix b --keys-only", 0);
    let left = expiring["expires_at"].as_u64().expect("an expiry") - WallTime::now().seconds();
    assert!((3000..3700).contains(&left), "{expiring}");

    assert_eq!(run(cluster, "put --txn a 1 --ttl-ms 600123"), done);
    let expiry_ms = base::Ts(object(cluster, "get --txn a", 0)["commit_ts"].as_u64().unwrap()).physical_ms() + 600_123;
    assert_eq!(run(cluster, "put --txn a 2 --keep-ttl"), done);
    let kept = object(cluster, "scan --txn --prefix a", 0);
    let rounded_ms = 1000 * kept["expires_at"].as_u64().expect("an expiry");
    assert_eq!(kept["expires_at_ms"].as_u64().unwrap_or(rounded_ms), expiry_ms);

    assert_eq!(run(cluster, "del --txn a"), done);
    assert_eq!(run(cluster, "scan --txn").1, "b\t2\n");
    assert_eq!(run(cluster, "get --raw a").1, "raw");
}

fn check_batches(cluster: &Cluster) {
    let register = "apply if-exists b if-absent name put name ada ttl 1h add count -2 max top 7";
    let applied = object(cluster, register, 0);
    assert_eq!(applied["counters"], json!([-2, 7]));
    let failed = object(cluster, register, 1);
    assert_eq!(
        [&failed["check"], &failed["key"], &failed["value"], &failed["commit_ts"]],
        [&json!(1), &json!("name"), &json!("ada"), &applied["commit_ts"]]
    );
    assert!(failed["expires_at"].is_u64(), "{failed}");

    let unchanged = format!("apply if-commit-ts top {} del top add count 1", applied["commit_ts"]);
    assert_eq!(object(cluster, &unchanged, 0)["counters"], json!([-1]));
    assert_eq!(object(cluster, &unchanged, 1)["value"], Value::Null);
    assert_eq!(run(cluster, "apply add count 1 add name 1").0, 2);
    assert_eq!(run(cluster, "get --txn count").1, "-1");
    assert_eq!(run(cluster, "outcome t1-1-2-61-00000000").0, 2);
}

fn check_scripts(cluster: &Cluster) {
    let (code, out) = run_script(cluster, "get count\nput d 4 ttl 1h\ndelete-range count d\nentry count\n");
    let lines = Vec::from_iter(out.lines());
    assert!(code == 0 && lines.len() == 3 && lines[..2] == ["-1", "1"], "{code}: {out}");
    assert!(object(cluster, "get --txn d", 0)["expires_at"].is_u64());
    for bad in ["put e 5\nget d\ninsert d 5\n", "put e 5\ncommit\n"] {
        assert_eq!(run_script(cluster, bad), (2, String::new()), "{bad}");
    }
}

fn check_range_deletion(cluster: &Cluster) {
    let before = object(cluster, "debug tso", 0)["ts"].to_string();
    assert_eq!(run(cluster, "del --txn --start a --end e").0, 2);
    assert_eq!(run(cluster, "del --txn --start e --end a --yes").0, 2);
    assert_eq!(object(cluster, "del --txn --start a --end e --yes", 0)["deleted"], 2);
    assert_eq!(run(cluster, "scan --txn --keys-only").1, "name\n");
    assert_eq!(run(cluster, "get --raw a").1, "raw");
    assert_eq!(run(cluster, &format!("flashback --to-time {before} --yes")).0, 0);
    assert_eq!(run(cluster, "scan --txn --keys-only").1, "b\nd\nname\n");
}

async fn check_outcome(cluster: &Cluster) {
    let (key, token) = lose_commit(cluster).await;
    let (code, out) = run(cluster, &format!("outcome {token} --json"));
    let (read_code, read) = run(cluster, &format!("get --txn {key} --json"));
    assert_eq!(code, read_code, "{out} {read}");
    let expected = match serde_json::from_str::<Value>(&read) {
        Ok(entry) => json!({"outcome": "committed", "commit_ts": entry["commit_ts"]}),
        Err(_) => json!({"outcome": "rolled_back", "commit_ts": null}),
    };
    assert_eq!(out, format!("{expected}\n"));
}

/// Pauses the server during commits, until the outcome of one is unknown. Returns its key and its token.
async fn lose_commit(cluster: &Cluster) -> (String, CommitToken) {
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..Default::default()
    };
    let client = TxnClient::connect(&cluster.endpoints(), options).await.unwrap();
    let (server, deadline) = (cluster.nodes[0].process().unwrap(), MonoTime::now() + TIMEOUT);
    loop {
        assert!(MonoTime::now() < deadline, "no commit has an unknown outcome");
        let key = format!("lost-{}", client.timestamp().await.unwrap());
        // With a cached region, a start timestamp and causal consistency, the commit needs no response from PD.
        assert_eq!(client.get_entry(key.clone()).await.unwrap(), None);
        let mut txn = client.begin(TxnOptions {
            causal: true,
            deadline: Some(Duration::from_millis(300)),
            ..Default::default()
        });
        if txn.start_ts().await.is_err() {
            continue;
        }
        txn.put(key.clone(), "v").await.unwrap();
        server.pause().unwrap();
        let committed = txn.commit().await;
        server.resume().unwrap();
        if let Some(token) = committed.err().and_then(|error| error.token().cloned()) {
            return (key, token);
        }
    }
}

/// Returns the exit code and the standard output.
fn run(cluster: &Cluster, line: &str) -> (i32, String) {
    let (code, out, err) = cluster.new_ctl().timeout("30s").line(line).texts();
    eprintln!("ctl {line}: {err}");
    (code, out)
}

fn object(cluster: &Cluster, line: &str, expected_code: i32) -> Value {
    let (code, out) = run(cluster, &format!("{line} --json"));
    assert_eq!(code, expected_code, "{line}: {out}");
    test_cluster::row(&out)
}

fn run_script(cluster: &Cluster, script: &str) -> (i32, String) {
    let (code, out, err) = cluster.new_ctl().timeout("30s").line("txn --retry").input(script).texts();
    eprintln!("ctl txn: {err}");
    (code, out)
}
