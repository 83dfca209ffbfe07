//! `ferrite ctl backup` and `ferrite ctl restore` on clusters of real processes.

mod azure;
mod bank;
mod br;
mod buckets;
mod clock;
mod contents;
mod copies;
mod daily;
mod disasters;
mod expiry;
mod failover;
mod flashback;
mod follower;
mod keyspaces;
mod kills;
mod leases;
mod log_recovery;
mod omissions;
mod oracle;
mod plan;
mod point_in_time;
mod rehearsals;
mod rejections;
mod restore_checks;
mod roles;
mod s3;
mod schedules;
mod snapshots;
mod standby;
mod succession;
mod tidb_flashback;
mod tikv;
mod undelete;
mod watches;
mod whole;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::{Api, ClientOptions, Keyspace, Pair, RawClient, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt;
use serde_json::Value;
use test_cluster::{Cluster, Wait};

const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone)]
struct Clients {
    raw: RawClient,
    txn: TxnClient,
}

/// A process that is killed when this is dropped.
struct Background(Child);

/// A temporary directory for backups.
struct Backups(tempfile::TempDir);

impl Clients {
    async fn of(cluster: &Cluster) -> Clients {
        Clients::connect(cluster, Api::V1).await
    }

    async fn of_keyspace(cluster: &Cluster, name: &str) -> Clients {
        Clients::connect(cluster, Api::V2(Keyspace::Name(name.to_owned()))).await
    }

    async fn connect(cluster: &Cluster, api: Api) -> Clients {
        let options = ClientOptions {
            api,
            deadline: TIMEOUT,
            ..ClientOptions::default()
        };
        Clients {
            raw: RawClient::connect(&cluster.endpoints(), options.clone()).await.unwrap(),
            txn: TxnClient::connect(&cluster.endpoints(), options).await.unwrap(),
        }
    }

    async fn commit(&self, changes: &[(&str, Option<&str>)]) {
        let changes = changes.iter().map(|(key, value)| (bytes(key), value.map(bytes)));
        self.txn.write(changes.collect(), TxnOptions::default()).await.unwrap();
        self.txn.settled().await;
    }

    /// Writes a raw and a transactional pair.
    async fn put_both(&self, key: &str, value: &str) {
        self.raw.put(bytes(key), bytes(value)).await.unwrap();
        self.commit(&[(key, Some(value))]).await;
    }

    async fn split(&self, key: &str) {
        let split = async || {
            self.txn
                .pd()
                .split_regions(vec![self.txn.border(bytes(key))])
                .await
                .unwrap()
                .0
                == 100
        };
        wait_until("a split", split).await;
    }

    async fn raw_pairs(&self) -> Vec<Pair> {
        self.raw.scan(.., ScanOptions::default()).try_collect().await.unwrap()
    }

    async fn txn_pairs(&self) -> Vec<Pair> {
        self.txn_pairs_at(self.txn.timestamp().await.unwrap()).await
    }

    async fn txn_pairs_at(&self, ts: Ts) -> Vec<Pair> {
        self.txn
            .snapshot(ts)
            .scan(.., ScanOptions::default())
            .try_collect()
            .await
            .unwrap()
    }

    async fn must_both_be(&self, expected: &[(&str, &str)]) {
        assert_eq!(self.raw_pairs().await, pairs(expected));
        assert_eq!(self.txn_pairs().await, pairs(expected));
    }
}

impl Background {
    fn ctl(cluster: &Cluster, args: &[&str]) -> Background {
        Background(command(cluster, args).stdout(Stdio::piped()).spawn().unwrap())
    }

    fn must_succeed(mut self) -> Value {
        assert!(self.0.wait().unwrap().success());
        self.summary()
    }

    /// Reads the output to its end.
    fn summary(&mut self) -> Value {
        test_cluster::row(&std::io::read_to_string(self.0.stdout.take().unwrap()).unwrap())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

impl Backups {
    fn new() -> Backups {
        Backups(tempfile::tempdir().unwrap())
    }

    fn at(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }
}

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = cluster.new_ctl_bare().timeout("60s").line("--json").args(args).into_command();
    command.env_clear().envs(cluster.timings_env());
    command
}

#[track_caller]
fn run(cluster: &Cluster, args: &[&str], code: i32) -> Output {
    let output = command(cluster, args).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
    output
}

/// Returns the last row of the output.
#[track_caller]
fn must_succeed(cluster: &Cluster, args: &[&str]) -> Value {
    test_cluster::rows(&run(cluster, args, 0)).pop().unwrap_or_default()
}

#[track_caller]
fn must_fail(cluster: &Cluster, args: &[&str], code: i32, expected: &str) -> String {
    let message = String::from_utf8(run(cluster, args, code).stderr).unwrap();
    assert!(message.contains(expected), "{args:?}: expected {expected:?} in {message:?}");
    message
}

/// Returns one field of every row of the output.
#[track_caller]
fn column(cluster: &Cluster, args: &[&str], field: &str) -> Vec<Value> {
    let rows = test_cluster::rows(&run(cluster, args, 0));
    rows.iter().map(|row| row[field].clone()).collect()
}

async fn wait_until(what: &str, condition: impl AsyncFnMut() -> bool) {
    cluster_tests::wait_with(Wait::up_to(TIMEOUT).every_ms(20), what, condition).await;
}

fn files(directory: impl AsRef<Path>, suffix: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    paths.filter(|path| path.to_str().unwrap().ends_with(suffix)).collect()
}

fn snapshot_ts(summary: &Value) -> Ts {
    Ts(summary["snapshot_ts"].as_u64().unwrap())
}

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

fn pairs(texts: &[(&str, &str)]) -> Vec<Pair> {
    texts.iter().map(|(key, value)| (bytes(key), bytes(value))).collect()
}
