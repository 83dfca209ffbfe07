//! Connecting to a cluster.

use base::ClusterLevel;
use client::{ErrorCode, Isolation, Pd, RawClient};

use super::*;

#[tokio::test(crate = "crate::virtual_time")]
async fn address_of_a_store_is_reported_as_not_pd() {
    let (_fake, client) = start_v1().await;
    let store = client.pd().store(base::StoreId(1)).await.expect("the store exists").0.address;
    let connect = async |endpoints: &[&str]| TxnClient::connect(endpoints, ClientOptions::default()).await;
    let error = connect(&[&store]).await.err().expect("is not PD");
    assert_eq!(error.hint(), Hint::Configuration);
    assert!(error.to_string().contains("not a placement driver"), "{error}");
    connect(&[&store, &client.pd().leader_url()])
        .await
        .expect("one endpoint is PD");
}

/// Level 0 stands for the first releases, whose PD reports no level, like TiKV's.
#[tokio::test(crate = "crate::virtual_time")]
async fn no_client_connects_to_a_cluster_below_the_floor() {
    for level in [0, u32::from(ClusterLevel::OLDEST) - 1].map(ClusterLevel::from) {
        let fake = Fake::start(true).await;
        *fake.pd_level.lock() = Some(level);
        let (endpoints, options) = ([fake.endpoint()], ClientOptions::default());
        let too_old = level.check_floor(format!("the cluster at {}", fake.pd_urls()[0]));
        let text = too_old.expect_err("it is below the floor").to_string();
        for error in [
            Pd::connect(&endpoints, options.deadline).await.err(),
            RawClient::connect(&endpoints, options.clone()).await.err(),
            TxnClient::connect(&endpoints, options.clone()).await.err(),
            client::open(&endpoints[0]).await.err(),
        ] {
            let error = error.expect("the cluster is too old");
            assert_eq!(error.to_string(), text);
            assert_eq!((error.code(), error.hint()), (ErrorCode::LevelTooLow, Hint::Refused));
        }
        assert_eq!(fake.requests.load(Ordering::SeqCst), 0);
    }
}

/// The last level is that of a later release.
#[tokio::test(crate = "crate::virtual_time")]
async fn a_client_asks_for_the_level_only_when_it_connects() {
    let newest = ClusterLevel::NEWEST;
    for level in [ClusterLevel::OLDEST, newest, (u32::from(newest) + 1).into()] {
        let fake = Fake::start(true).await;
        *fake.pd_level.lock() = Some(level);
        let client = TxnClient::connect(&[fake.endpoint()], ClientOptions::default()).await;
        let client = client.expect("connect").with_isolation(Isolation::Serializable);
        assert!(!client.pd().is_tikv());
        let run = client.run(async |txn| {
            txn.get("a").await?;
            txn.put_with_ttl("b", "v", Duration::from_millis(1500)).await
        });
        run.await.expect("commit");
        assert_eq!(fake.level_reads.load(Ordering::SeqCst), 1);
    }
}
