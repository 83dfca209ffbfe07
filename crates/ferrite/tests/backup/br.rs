//! The RPCs that BR calls. `tests/tidb/test_backup.py` runs the real one.

use proto::backup::backup_client::BackupClient;
use proto::backup::error::Detail;
use proto::backup::{BackupRequest, BackupResponse, Local, StorageBackend, storage_backend};
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::import_sstpb::{DownloadRequest, DownloadRequestType, MultiIngestRequest, Range, RewriteRule, SstMeta};
use proto::kvrpcpb::{Context, Mutation, PrewriteRequest};
use proto::tikvpb::tikv_client::TikvClient;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_range_is_backed_up_and_restored_under_another_prefix() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let clients = Clients::of(&cluster).await;
    clients
        .commit(&[("t1a", Some("a")), ("t1b", Some("b")), ("t1c", Some("c"))])
        .await;
    let pd = clients.txn.pd();
    let channel = pd
        .dialer()
        .connect_lazy(pd.dialer().endpoint(&pd.stores(true).await.unwrap()[0].address).unwrap());
    let found = pd.region(clients.txn.border("t1")).await.unwrap();
    let (region_id, region_epoch) = found.region.map(|region| (region.id, region.region_epoch)).unwrap();
    let context = Some(Box::new(Context {
        region_id,
        region_epoch,
        peer: found.leader,
        ..Context::default()
    }));

    let start_version = pd.timestamp().await.unwrap().0;
    let prewrite = PrewriteRequest {
        context: context.clone(),
        mutations: vec![Mutation {
            key: "t1b".into(),
            value: "uncommitted".into(),
            ..Mutation::default()
        }],
        primary_lock: "t1b".into(),
        start_version,
        min_commit_ts: start_version + 1,
        lock_ttl: 600_000,
        ..PrewriteRequest::default()
    };
    TikvClient::new(channel.clone()).kv_prewrite(prewrite).await.unwrap();

    let backend = Some(storage_backend::Backend::Local(Local { path: backups.at("") }));
    let request = BackupRequest {
        cluster_id: pd.cluster_id(),
        start_key: "t1".into(),
        end_key: "t2".into(),
        end_version: pd.timestamp().await.unwrap().0,
        storage_backend: Some(StorageBackend { backend }),
        ..BackupRequest::default()
    };
    let back_up = async || -> BackupResponse {
        let responses = BackupClient::new(channel.clone()).backup(request.clone()).await.unwrap();
        responses.into_inner().message().await.unwrap().unwrap()
    };
    assert!(back_up().await.error.unwrap().msg.contains("shared directory"));
    std::fs::write(backups.at("backup.lock"), "").unwrap();
    assert!(matches!(back_up().await.error.unwrap().detail, Some(Detail::KvError(_))));
    // Ferrite's own coordinator pushes the live transaction past its snapshot, which unblocks the older one too.
    assert_eq!(
        must_succeed(&cluster, &["backup", "create", "--to", &backups.at("own")])["pairs"],
        3
    );
    let file = back_up().await.files.remove(0);
    assert_eq!((&file.start_key, &file.end_key), (&request.start_key, &request.end_key));
    clients.raw.batch_put(clients.txn_pairs().await).await.unwrap();
    let sums = clients.raw.checksum(..).await.unwrap();
    assert_eq!((file.crc64xor, file.total_kvs, file.total_bytes), (sums.crc64_xor, 3, 12));

    let range = Some(Range {
        start: "t22b".into(),
        end: "t22c".into(),
    });
    let sst = SstMeta {
        uuid: vec![1; 16].into(),
        range,
        region_id,
        region_epoch,
        ..SstMeta::default()
    };
    let new_timestamp = pd.timestamp().await.unwrap().0;
    let download = |name: &str| DownloadRequest {
        sst: Some(sst.clone()),
        name: name.to_owned(),
        rewrite_rule: Some(RewriteRule {
            old_key_prefix: "t1".into(),
            new_key_prefix: "t22".into(),
            new_timestamp,
        }),
        storage_backend: request.storage_backend.clone(),
        request_type: DownloadRequestType::Keyspace.into(),
        ..DownloadRequest::default()
    };
    let mut import = ImportSstClient::new(channel);
    std::fs::write(backups.at("tikv.sst"), b"blocks\xf7\xcf\xf4\x85\xb7\x41\xe2\x88").unwrap();
    for (name, expected) in [("tikv.sst", "ferrite ctl migrate"), ("own/../tikv.sst", "permission denied")] {
        let error = import.download(download(name)).await.unwrap_err();
        assert!(error.message().contains(expected), "{error:?}");
    }
    assert_eq!(import.download(download(&file.name)).await.unwrap().into_inner().error, None);
    let ingested = import
        .multi_ingest(MultiIngestRequest {
            context,
            ssts: vec![sst],
        })
        .await;
    assert_eq!(ingested.unwrap().into_inner().error, None);
    assert_eq!(clients.txn_pairs().await[3..], pairs(&[("t22b", "b")]));
    assert_eq!(clients.txn_pairs_at(Ts(new_timestamp - 1)).await.len(), 3);
}
