//! Batches and TTLs on a cluster that knows neither, such as TiKV. The fake store panics if it receives a batch while PD
//! reports no level.

use client::{Applied, Check, Mutation};

use super::*;

#[tokio::test]
async fn a_batch_runs_as_a_transaction_and_releases_its_locks() {
    for options in setups() {
        let (fake, client) = start(options).await;
        let register = || {
            let mutations = vec![Mutation::put("ada", "1"), Mutation::add("users", 1), Mutation::max("top", -3)];
            client.apply(vec![Check::absent("ada")], mutations)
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

#[tokio::test]
async fn a_batch_commits_on_a_store_that_has_not_learned_of_the_finished_upgrade() {
    let (fake, client) = start_v1().await;
    fake.pd_level.store(base::ClusterLevel::V0_4.into(), Ordering::SeqCst);
    let applied = client.apply(vec![], vec![Mutation::add("users", 1)]).await.expect("apply");
    assert!(matches!(applied, Applied::Committed { .. }), "{applied:?}");
    assert_eq!(must_get(&client, "users").await, Some("1".into()));
}

#[tokio::test]
async fn what_the_stores_would_misinterpret_is_rejected() {
    let (_fake, client) = start_v1().await;
    let minute = Duration::from_secs(60);
    let mut txn = client.begin(TxnOptions::default());
    let put = txn.put_with_ttl("a", "v", minute).await;
    assert!(put.is_err_and(|error| error.is_rejection() && error.to_string().contains("TTL")));
    assert_eq!(txn.commit().await.expect("commit"), None);
    let with_ttl = client.apply(vec![], vec![Mutation::put("a", "v").with_ttl(minute)]).await;
    assert_eq!(with_ttl.expect_err("no TTL").hint(), Hint::Refused);

    must_write(&client, TxnOptions::default(), &[("a", "v")]).await;
    let unchanged = client
        .apply(vec![Check::commit_ts("a", Ts(0))], vec![Mutation::delete("a")])
        .await;
    assert_eq!(unchanged.expect_err("no commit timestamps").hint(), Hint::Refused);
}
