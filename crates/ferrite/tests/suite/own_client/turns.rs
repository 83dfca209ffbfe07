//! Runs that compete with each other, and with the renewals of a lease.

use std::time::Duration;

use base::MonoTime;
use base::apply::decode_counter;
use client::{
    Applied, ClientOptions, Error, Isolation, KeyRange, LeaseOptions, Mutation, RunOptions, RunStep, ScanOptions, Transaction,
    TxnClient, TxnOptions,
};
use futures::TryStreamExt;
use futures::future::join_all;
use test_cluster::{Cluster, TIMEOUT};

const WORKERS: i64 = 10;
const COMMITS: i64 = 150;
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn competing_runs_starve_neither_each_other_nor_a_lease() {
    let cluster = Cluster::one(&[]);
    let connect = async |_: usize| {
        let options = ClientOptions {
            deadline: TIMEOUT,
            ..Default::default()
        };
        TxnClient::connect(&cluster.endpoints(), options).await.unwrap()
    };
    let clients: Vec<TxnClient> = join_all((0..4).map(connect)).await;
    check_fairness(&clients, "counter", Isolation::Serializable).await;
    check_fairness(&clients, "jobs/", Isolation::Serializable).await;
    check_fairness(&clients, "mail/", Isolation::Snapshot).await;
    check_counter_behind_a_log(&clients).await;
    check_independent_reverse_scans(&clients[0], &clients[1]).await;
    check_winner(&clients[0], &clients[1]).await;
    check_stalled_holder(&clients[0], &clients[1]).await;
    check_reader_of_lease(&clients[0].with_isolation(Isolation::Serializable)).await;
}

async fn must_apply(client: &TxnClient, mutation: Mutation) {
    let applied = client.try_apply(vec![], vec![mutation]).await.unwrap();
    assert!(matches!(applied, Applied::Committed { .. }), "{applied:?}");
}

/// Holds the lock that is the turn of `subject`.
async fn take_turn(client: &TxnClient, subject: &str) -> Transaction {
    let mut holder = client.begin(TxnOptions::pessimistic());
    holder.lock_keys([format!("{subject}\0ferrite-turn")]).await.unwrap();
    holder
}

/// Increments the number in a key or at the head of a prefix, and returns the old one.
async fn advance(txn: &mut Transaction, subject: &'static str) -> Result<i64, Error> {
    if !subject.ends_with('/') {
        let number = decode_counter(&txn.get(subject).await?.unwrap()).unwrap();
        return txn.put(subject, (number + 1).to_string()).await.map(|()| number);
    }
    let (head, value) = txn
        .scan(KeyRange::prefix(subject), ScanOptions::default())
        .try_next()
        .await?
        .unwrap();
    let number = decode_counter(&value).unwrap();
    txn.delete(head).await?;
    txn.put(format!("{subject}{number:06}"), (number + 1).to_string()).await?;
    Ok(number)
}

/// The last client has most of the workers. The first worker is slower than the others, so it never wins a race.
async fn check_fairness(clients: &[TxnClient], subject: &'static str, isolation: Isolation) {
    must_apply(&clients[0], Mutation::put(subject, "0")).await;
    let work = async |worker: usize| {
        let client = clients[worker.min(clients.len() - 1)].with_isolation(isolation);
        let (mut number, mut commits, mut attempts) = (0, 0, 0);
        while number < COMMITS {
            let run = client.run(async |txn| {
                attempts += 1;
                let number = advance(txn, subject).await;
                if worker == 0 {
                    tokio::time::sleep(Duration::from_millis(30)).await;
                }
                number
            });
            number = run.await.unwrap();
            commits += 1;
        }
        (commits, attempts)
    };
    let (commits, attempts): (Vec<i64>, Vec<i64>) = join_all((0..WORKERS as usize).map(work)).await.into_iter().unzip();
    assert_eq!(commits.iter().sum::<i64>(), COMMITS + WORKERS);
    assert!(
        commits.iter().all(|count| *count >= COMMITS / WORKERS / 3),
        "{subject}: {commits:?}"
    );
    assert!(attempts.iter().sum::<i64>() < 2 * COMMITS, "{subject}: {attempts:?}");
}

/// The conflicts of these runs name the log's key, which sorts first and differs in each round.
async fn check_counter_behind_a_log(clients: &[TxnClient]) {
    must_apply(&clients[0], Mutation::put("seq", "0")).await;
    let work = async |worker: usize| {
        let mut attempts = 0;
        for _ in 0..COMMITS / WORKERS {
            let run = clients[worker % clients.len()].run(async |txn| {
                attempts += 1;
                let number = advance(txn, "seq").await?;
                txn.put(format!("log/{number}"), "").await
            });
            run.await.unwrap();
        }
        attempts
    };
    let attempts: i64 = join_all((0..WORKERS as usize).map(work)).await.into_iter().sum();
    assert!(attempts < 2 * COMMITS, "{attempts}");
}

/// Reverse scans that only share the start of their range do not compete, so the turn of that start delays none of them.
async fn check_independent_reverse_scans(client: &TxnClient, holder: &TxnClient) {
    must_apply(client, Mutation::put("room/000000", "")).await;
    let turn = take_turn(holder, "room/").await;
    let options = ScanOptions {
        limit: 1,
        reverse: true,
        keys_only: true,
    };
    for slot in 1..COMMITS / 3 {
        let mut attempts = 0;
        let run = client.run(async |txn| {
            attempts += 1;
            txn.scan("room/".to_owned()..format!("room/{slot:06}z"), options)
                .try_next()
                .await?;
            txn.put(format!("room/{slot:06}"), "").await
        });
        run.await.unwrap();
        assert_eq!(attempts, 1);
    }
    turn.rollback().await.unwrap();
}

/// A client without conflicts yields to the holder of a turn after a few commits, however fast the machine is.
async fn check_winner(winner: &TxnClient, holder: &TxnClient) {
    must_apply(winner, Mutation::put("won", "0")).await;
    let turn = take_turn(holder, "won").await;
    let run = async || winner.run(async |txn| advance(txn, "won").await).await.unwrap();
    while let Ok(commits) = tokio::time::timeout(Duration::from_secs(1), run()).await {
        assert!(commits < COMMITS / 3, "the winner ignores the turn");
    }
    turn.rollback().await.unwrap();
}

/// A turn blocks no write, and passes on after its term.
async fn check_stalled_holder(first: &TxnClient, second: &TxnClient) {
    let has_stalled = tokio::sync::Notify::new();
    // The first attempt loses, so the second has the turn.
    let run = async |client: &TxnClient, stalls: bool| {
        let mut attempts = 0;
        let run = client.run(async |txn| {
            advance(txn, "stalled").await?;
            attempts += 1;
            if attempts == 1 {
                must_apply(client, Mutation::put("stalled", "0")).await;
            } else if stalls {
                has_stalled.notify_one();
                std::future::pending::<()>().await;
            }
            Ok::<_, Error>(())
        });
        run.await.unwrap();
    };
    must_apply(first, Mutation::put("stalled", "0")).await;
    let follow = async {
        has_stalled.notified().await;
        let began = MonoTime::now();
        run(second, false).await;
        MonoTime::now().since(began)
    };
    tokio::select! {
        () = run(first, true) => unreachable!(),
        waited = follow => assert!(waited > Duration::from_millis(500) && waited < TIMEOUT / 2, "{waited:?}"),
    }
}

/// New holders conflict with the reader until it locks in advance. A renewal then neither waits nor conflicts.
async fn check_reader_of_lease(client: &TxnClient) {
    let acquire = async || client.lock("leader", LeaseOptions::new(HOUR)).await.unwrap();
    let mut lease = acquire().await;
    let mut run = client.start_run(RunOptions {
        deadline: HOUR,
        ..RunOptions::default()
    });
    for is_replaced in [true, true, true, false] {
        let mut txn = run.begin().await.unwrap();
        let leader = txn.get("leader").await.unwrap().unwrap();
        txn.scan("l".."m", ScanOptions::default()).try_next().await.unwrap();
        txn.put("report", leader).await.unwrap();
        if is_replaced {
            assert!(lease.release().await.unwrap());
            lease = acquire().await;
        } else {
            must_apply(client, Mutation::put("leader", lease.record().clone()).with_ttl(HOUR)).await;
        }
        assert_eq!(run.commit(txn).await.unwrap() == RunStep::Retry, is_replaced);
    }
}
