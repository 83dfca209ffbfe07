//! Batches and TTLs on TiKV, which knows neither. The fake store panics if it receives a batch.

use client::{Applied, Check, ErrorCode, Isolation, Mutation};

use super::*;

#[tokio::test(crate = "crate::virtual_time")]
async fn a_batch_runs_as_a_transaction_and_releases_its_locks() {
    for options in setups() {
        let (fake, client) = start_tikv(options).await;
        let register = || {
            let mutations = vec![Mutation::put("ada", "1"), Mutation::add("users", 1), Mutation::max("top", -3)];
            client.try_apply(vec![Check::absent("ada")], mutations)
        };
        let first = register().await.expect("apply");
        assert!(
            matches!(&first, Applied::Committed { counters, .. } if counters[..] == [1, -3]),
            "{first:?}"
        );
        let Applied::CheckFailed { index, current } = register().await.expect("apply") else {
            panic!("the name is taken");
        };
        assert_eq!(
            (index, current.map(|entry| (entry.key, entry.value))),
            (0, Some(("ada".into(), "1".into())))
        );
        client.settled().await;
        assert_eq!(must_get(&client, "users").await, Some("1".into()));
        assert!(fake.mvcc().locks().is_empty());
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn what_the_stores_would_misinterpret_is_rejected() {
    let (_fake, client) = start_tikv(ClientOptions::default()).await;
    let minute = Duration::from_secs(60);
    let mut txn = client.begin(TxnOptions::default());
    let put = txn.put_with_ttl("a", "v", minute).await;
    assert!(put.is_err_and(|error| error.is_rejection() && error.to_string().contains("TTL")));
    assert_eq!(txn.commit().await.expect_err("a write failed").code(), ErrorCode::Incomplete);
    let with_ttl = client.try_apply(vec![], vec![Mutation::put("a", "v").with_ttl(minute)]).await;
    assert_eq!(with_ttl.expect_err("no TTL").hint(), Hint::Refused);

    must_write(&client, TxnOptions::default(), &[("a", "v")]).await;
    let unchanged = client
        .try_apply(vec![Check::commit_ts("a", Ts(0))], vec![Mutation::delete("a")])
        .await;
    assert_eq!(unchanged.expect_err("no commit timestamps").hint(), Hint::Refused);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_feature_that_tikv_lacks_is_named_and_asks_for_no_upgrade() {
    let (fake, client) = start_tikv(ClientOptions::default()).await;
    let mut guarded = client.begin(TxnOptions::default());
    guarded.guard(Check::absent("b"));
    guarded.put("a", "v").await.expect("put");
    let mut serializable = client.with_isolation(Isolation::Serializable).begin(TxnOptions::default());
    serializable.get("b").await.expect("get");
    serializable.put("a", "v").await.expect("put");
    for (feature, error) in [
        ("a guard", guarded.commit().await.err()),
        ("a serializable transaction", serializable.commit().await.err()),
        ("a commit token", client.reserve_token("a".into()).await.err()),
    ] {
        let error = error.expect(feature);
        assert!(
            error.to_string().starts_with(&format!("only Ferrite supports {feature}")),
            "{error}"
        );
        assert_eq!(error.code(), ErrorCode::Unsupported);
    }
    assert_eq!(must_get(&client, "a").await, None);
    let update = client.with_isolation(Isolation::Serializable);
    let update = update.run(async |txn| {
        txn.get("a").await?;
        txn.put("a", "v").await
    });
    update.await.expect("its locks cover its reads");
    assert_eq!(fake.level_reads.load(Ordering::SeqCst), 0);
}
