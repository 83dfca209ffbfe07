//! What scans and snapshots of `open` read from a real server, and the codes of oversized requests.

use base::Ts;
use bytes::Bytes;
use client::{Database, Error, ErrorCode, Pair, ScanOptions};
use futures::TryStreamExt;
use proto::kvrpcpb::{Context, RawScanRequest, ScanRequest};
use proto::tikvpb::tikv_client::TikvClient;
use test_cluster::{Cluster, TIMEOUT};

async fn open() -> (Cluster, Database) {
    let cluster = Cluster::one(&[]);
    let db = client::open(&cluster.endpoints().join(",")).await.unwrap();
    (cluster, db.with_deadline(TIMEOUT))
}

#[tokio::test]
async fn a_page_ends_at_its_size_and_the_scan_goes_on() {
    let (cluster, db) = open().await;
    let raw = client::RawClient::connect(&cluster.endpoints(), Default::default()).await;
    let raw = raw.unwrap().with_deadline(TIMEOUT);
    // The large values follow small ones, from which the client cannot predict them.
    let pairs = Vec::from_iter((0..300).map(|number| {
        let value = vec![b'v'; if number % 100 < 97 { 1 } else { 600_000 }];
        (Bytes::from(format!("k{number:03}")), Bytes::from(value))
    }));
    raw.batch_put(pairs.clone()).await.unwrap();
    let write = db.run(async |txn| {
        for (key, value) in &pairs {
            txn.put(key.clone(), value.clone()).await?;
        }
        Ok::<_, Error>(())
    });
    write.await.unwrap();
    for reverse in [false, true] {
        let options = ScanOptions {
            reverse,
            ..ScanOptions::default()
        };
        for scan in [raw.scan(.., options), db.scan_with("k", options)] {
            let mut found: Vec<Pair> = scan.try_collect().await.unwrap();
            if reverse {
                found.reverse();
            }
            assert!(found == pairs, "{} pairs", found.len());
        }
    }

    let found = raw.pd().region(Bytes::new()).await.unwrap();
    let region = found.region.unwrap();
    let context = Some(Box::new(Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: found.leader,
        ..Context::default()
    }));
    let mut store = TikvClient::connect(format!("http://{}", cluster.nodes[0].addr))
        .await
        .unwrap();
    let (limit, ferrite_page_bytes, version) = (1000, 1 << 20, db.timestamp().await.unwrap().0);
    let request = RawScanRequest {
        context: context.clone(),
        limit,
        ferrite_page_bytes,
        ..RawScanRequest::default()
    };
    assert_eq!(store.raw_scan(request).await.unwrap().into_inner().kvs.len(), 99);
    let request = ScanRequest {
        context,
        limit,
        version,
        ferrite_page_bytes,
        ..ScanRequest::default()
    };
    assert_eq!(store.kv_scan(request).await.unwrap().into_inner().pairs.len(), 99);
}

#[tokio::test]
async fn a_snapshot_from_the_future_is_rejected() {
    let (_cluster, db) = open().await;
    db.put("a", "1").await.unwrap();
    let now = db.timestamp().await.unwrap();
    let ahead = db.snapshot_at(Ts::compose(now.physical_ms() + 3_600_000, 0));
    let errors = [
        ahead.get("a").await.unwrap_err(),
        db.snapshot_at(Ts::MAX).get("a").await.unwrap_err(),
        ahead.get_many(["a"]).await.unwrap_err(),
        ahead.scan("a").try_next().await.unwrap_err(),
    ];
    for error in errors {
        assert!(error.to_string().contains("after the current timestamp"), "{error}");
    }
    assert_eq!(db.snapshot_at(now).get("a").await.unwrap().unwrap(), "1");
}

#[tokio::test]
async fn oversized_keys_and_values_have_a_code() {
    let (_cluster, db) = open().await;
    for (key, value) in [(9000, 1), (1, 9 << 20)] {
        let error = db.put(vec![b'k'; key], vec![b'v'; value]).await.unwrap_err();
        assert_eq!(error.code(), ErrorCode::TooLarge, "{error}");
    }
}
