use std::sync::Arc;

use kv_server::pd_client::StorePd;
use test_pd::TestPd;

use super::*;
use crate::encryption::Encryption;

/// A restart must not replace the regions, because PD could still accept the earlier request.
#[tokio::test]
async fn interrupted_bootstrap_reuses_its_regions() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut config = Config::default();
    config.pd.split_keys = vec!["m".into()];
    let disk = Disk::open(
        &config,
        dir.path(),
        None,
        &Encryption::new(&config.security.encryption).into(),
    )
    .await
    .expect("open");
    let meta = Store {
        id: 1,
        address: "127.0.0.1:20160".to_owned(),
        ..Store::default()
    };
    let mut written = Vec::new();
    // The second PD is not bootstrapped yet, like a PD that has not applied the first request. It allocates different IDs.
    for begun in [false, true] {
        let pd = TestPd::start().await;
        let link = StorePd::local(pd.pd.handle().clone(), Arc::new(|_| {}));
        if begun {
            link.alloc_ids(50, deadline()).await.expect("ids");
            std::fs::File::create(dir.path().join(BOOTSTRAPPING)).expect("create the marker");
        }
        disk.maybe_bootstrap(&config, &link, &meta).await.expect("bootstrap");
        assert!(!dir.path().join(BOOTSTRAPPING).exists());
        let regions = disk.log.regions();
        for region in &regions {
            assert!(
                link.region(*region, deadline()).await.expect("an answer").is_some(),
                "{region:?}"
            );
        }
        written.push(regions);
    }
    assert_eq!(written[0].len(), 2);
    assert_eq!(written[0], written[1]);
}

/// TiKV's PD rejects the loser of a race with a general error, before it reports the cluster as bootstrapped.
#[tokio::test]
async fn a_rejected_store_joins_the_cluster_that_another_bootstraps() {
    let (dir, config, pd) = (tempfile::tempdir().unwrap(), Config::default(), TestPd::start().await);
    let disk = Disk::open(
        &config,
        dir.path(),
        None,
        &Encryption::new(&config.security.encryption).into(),
    )
    .await
    .expect("open");
    let link = StorePd::local(pd.pd.handle().clone(), Arc::new(|_| {}));
    // Our PD rejects a store without an address in the same way.
    let rejected = Store {
        id: 7,
        ..Store::default()
    };
    let winner = async {
        while disk.log.regions().is_empty() {
            tokio::time::sleep(RACE_PAUSE).await;
        }
        tokio::time::sleep(RACE_PAUSE).await;
        test_pd::must_bootstrap(&mut pd.client().await).await;
    };
    let (outcome, _) = tokio::join!(disk.maybe_bootstrap(&config, &link, &rejected), winner);
    outcome.expect("the store continues");
    assert_eq!(disk.log.regions(), []);
    assert!(!dir.path().join(BOOTSTRAPPING).exists());
}

/// New first regions would replace the store's own, and with them its data.
#[tokio::test]
async fn a_store_with_regions_does_not_bootstrap_a_pd_that_has_forgotten_them() {
    let (dir, config) = (tempfile::tempdir().unwrap(), Config::default());
    let encryption = Encryption::new(&config.security.encryption).into();
    let disk = Disk::open(&config, dir.path(), None, &encryption).await.expect("open");
    let meta = Store {
        id: 1,
        address: "127.0.0.1:20160".to_owned(),
        ..Store::default()
    };
    let pds = [TestPd::start().await, TestPd::start().await];
    let [first, forgetful] = pds
        .each_ref()
        .map(|pd| StorePd::local(pd.pd.handle().clone(), Arc::new(|_| {})));
    disk.maybe_bootstrap(&config, &first, &meta).await.expect("bootstrap");
    let regions = disk.log.regions();
    forgetful.alloc_ids(50, deadline()).await.expect("ids");
    let error = disk.maybe_bootstrap(&config, &forgetful, &meta).await.unwrap_err();
    assert!(error.to_string().contains("found-pd"), "{error}");
    assert_eq!(disk.log.regions(), regions);
    assert!(!forgetful.is_bootstrapped(deadline()).await.unwrap());
}
