//! What `open` does beyond the conformance cases: its addresses, and `run` after a failed write.

use client::{Database, ErrorCode};

use super::*;

async fn open() -> (Arc<Fake>, Database) {
    let fake = Fake::start(true).await;
    let db = client::open(&format!("{0}, {0}", fake.endpoint())).await.expect("open");
    (fake, db)
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_run_that_ignores_a_failed_write_fails_without_a_retry() {
    let (_fake, db) = open().await;
    for is_polled in [true, false] {
        let mut calls = 0;
        let run = db.run(async |txn| {
            calls += 1;
            if is_polled {
                txn.put_with_ttl("a", "1", Duration::ZERO).await.expect_err("the TTL is zero");
            } else {
                drop(txn.put("a", "1"));
            }
            txn.put("a", "1").await
        });
        let error = run.await.expect_err("a write has failed");
        assert_eq!((error.code(), error.hint(), calls), (ErrorCode::Incomplete, Hint::Refused, 1));
        assert_eq!(db.get("a").await.expect("get"), None);
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_run_works_in_a_spawned_task() {
    let (_fake, db) = open().await;
    let name = "ada".to_owned();
    let task = tokio::spawn(async move {
        db.run(async move |txn| {
            let earlier: Vec<Pair> = txn.scan(("user",)).try_collect().await?;
            assert_eq!(txn.get_many([("user", &name)]).await?, [None]);
            txn.put(("user", &name), earlier.len().to_string()).await
        })
        .await?;
        db.get_many([("user", "bob"), ("user", "ada")]).await
    });
    assert_eq!(task.await.expect("no panic").expect("run"), [None, Some(Bytes::from("0"))]);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_bad_address_is_a_configuration_error_that_quotes_no_key() {
    for address in ["", "missing.profile", "-----BEGIN PRIVATE KEY-----\nsecret"] {
        let error = client::open(address).await.err().expect(address);
        assert_eq!(error.hint(), Hint::Configuration, "{error:?}");
        assert!(!format!("{error:?}").contains("secret"), "{error:?}");
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_run_within_another_fails_and_commits_nothing() {
    let (_fake, db) = open().await;
    let outer = db.run(async |_| db.run(async |inner| inner.put("a", "1").await).await);
    assert_eq!(outer.await.expect_err("it is nested").code(), ErrorCode::Invalid);
    assert_eq!(db.get("a").await.expect("get"), None);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_txn_client_is_serializable_by_default() {
    let (fake, db) = open().await;
    let client = TxnClient::connect(&[fake.endpoint()], ClientOptions::default())
        .await
        .expect("connect");
    let mut txn = client.begin(TxnOptions::pessimistic());
    assert_eq!(txn.get("balance").await.expect("get"), None);
    db.run(async |other| other.put("balance", "50").await).await.expect("deposit");
    txn.put("balance", "-10").await.expect("put");
    assert!(txn.commit().await.expect_err("it would lose the deposit").is_conflict());
}
