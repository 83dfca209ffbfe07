//! Raw and transactional requests that run during an upgrade. None may fail, and every write must stay readable.

use bytes::Bytes;
use client::TxnOptions;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::*;

/// Rounds that truncate the Raft log of `small.toml`, so that a stopped store catches up by snapshot.
pub const ROUNDS_FOR_SNAPSHOT: usize = 60;

pub struct Load {
    /// The number of completed rounds.
    rounds: watch::Receiver<usize>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<(RawClient, TxnClient)>,
}

impl Load {
    /// Splits the cluster into two regions, and starts the requests.
    pub async fn start(cluster: &Cluster) -> Load {
        cluster.must_be_replicated();
        ctl(&old_binary(), cluster, &["region", "--txn", "--split-at", "m"], "");
        let (raw, txn) = connect(cluster).await;
        let ((progress, rounds), (stop, mut stopped)) = (watch::channel(0), oneshot::channel());
        let task = tokio::spawn(async move {
            for round in (0..).take_while(move |_| stopped.try_recv().is_err()) {
                write(&raw, &txn, round).await;
                verify(&raw, &txn, round / 2).await;
                progress.send_replace(round + 1);
            }
            (raw, txn)
        });
        Load { rounds, stop, task }
    }

    /// Waits for this many further rounds.
    pub async fn run(&mut self, rounds: usize) {
        let target = *self.rounds.borrow() + rounds;
        self.rounds.wait_for(|done| *done >= target).await.expect("no request fails");
    }

    /// Stops the requests, reads everything that they wrote, and compares the replicas.
    pub async fn finish(self, cluster: &Cluster) {
        self.stop.send(()).expect("no request fails");
        let (raw, txn) = self.task.await.expect("no request fails");
        let rounds = *self.rounds.borrow();
        for round in 0..rounds {
            verify(&raw, &txn, round).await;
        }
        ctl(ferrite(), cluster, &["region", "--compare"], "");
        println!("{rounds} rounds of raw and transactional requests, none failed; all replicas are equal");
    }
}

/// One key in each region.
fn keys(round: usize) -> [Bytes; 2] {
    ["a", "z"].map(|prefix| format!("{prefix}{round}").into())
}

/// The largest values are compressed in the logs.
fn value(kind: &str, round: usize) -> Bytes {
    format!("{kind}{round}").repeat([1, 100, 1, 600][round % 4]).into()
}

pub async fn write(raw: &RawClient, txn: &TxnClient, round: usize) {
    raw.batch_put(keys(round).map(|key| (key, value("raw", round))))
        .await
        .unwrap();
    let options = TxnOptions {
        pessimistic: round.is_multiple_of(3),
        ..TxnOptions::default()
    };
    let mut transaction = txn.begin(options);
    transaction
        .batch_put(keys(round).map(|key| (key, value("txn", round))))
        .await
        .unwrap();
    transaction.commit().await.unwrap();
}

pub async fn verify(raw: &RawClient, txn: &TxnClient, round: usize) {
    let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
    for key in keys(round) {
        assert_eq!(raw.get(key.clone()).await.unwrap(), Some(value("raw", round)));
        assert_eq!(snapshot.get(key).await.unwrap(), Some(value("txn", round)));
    }
}
