//! The RPCs that BR calls. `tests/tidb/test_backup.py` runs the real one.

use proto::backup::backup_client::BackupClient;
use proto::backup::error::Detail;
use proto::backup::{BackupRequest, BackupResponse, CipherInfo, Local, StorageBackend, storage_backend};
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::import_sstpb::{DownloadRequest, DownloadRequestType, MultiIngestRequest, Range, RewriteRule, SstMeta};
use proto::kvrpcpb::{Context, Mutation, PrewriteRequest};
use proto::tikvpb::tikv_client::TikvClient;

use super::oracle::{self, Forge, commit_record, versioned};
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
        storage_backend: Some(StorageBackend {
            backend,
            encrypted: None,
        }),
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
    // On release 0.2.0, this call wrote the same bytes as `ferrite ctl` does.
    std::fs::copy(&files(backups.at("own"), ".data")[0], backups.at("released_write.sst")).unwrap();
    assert_eq!((&file.start_key, &file.end_key), (&request.start_key, &request.end_key));
    clients.raw.batch_put(clients.txn_pairs().await).await.unwrap();
    let sums = clients.raw.checksum(..).await.unwrap();
    assert_eq!((file.crc64xor, file.total_kvs, file.total_bytes), (sums.crc64_xor, 3, 12));

    let sst = SstMeta {
        uuid: vec![1; 16].into(),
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
            new_timestamp,
            ..RewriteRule::default()
        }),
        storage_backend: request.storage_backend.clone(),
        request_type: DownloadRequestType::Keyspace.into(),
        ..DownloadRequest::default()
    };
    let mut import = ImportSstClient::new(channel);
    std::fs::write(backups.at("tikv.sst"), b"blocks\xf7\xcf\xf4\x85\xb7\x41\xe2\x88").unwrap();
    for (name, expected) in [("tikv.sst", "is corrupt"), ("own/../tikv.sst", "permission denied")] {
        let error = import.download(download(name)).await.unwrap_err();
        assert!(error.message().contains(expected), "{error:?}");
    }
    let mut filtered = download(&file.name);
    filtered.rewrite_rule.as_mut().unwrap().ignore_after_timestamp = 1;
    assert!(import.download(filtered).await.unwrap_err().message().contains("log backup"));
    for (name, prefix) in [(file.name.as_str(), "t22"), ("released_write.sst", "t23")] {
        let mut request = download(name);
        request.rewrite_rule.as_mut().unwrap().new_key_prefix = prefix.into();
        request.sst.as_mut().unwrap().range = Some(Range {
            start: format!("{prefix}b").into(),
            end: format!("{prefix}c").into(),
        });
        assert_eq!(import.download(request).await.unwrap().into_inner().error, None);
        let ingest = MultiIngestRequest {
            context: context.clone(),
            ssts: vec![sst.clone()],
        };
        assert_eq!(import.multi_ingest(ingest).await.unwrap().into_inner().error, None);
    }
    assert_eq!(clients.txn_pairs().await[3..], pairs(&[("t22b", "b"), ("t23b", "b")]));
    assert_eq!(clients.txn_pairs_at(Ts(new_timestamp - 1)).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn encrypted_tables_are_exchanged_with_rocksdb() {
    if !oracle::is_installed() {
        return;
    }
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, long) = (Clients::of(&cluster).await, "long".repeat(100));
    let pd = clients.txn.pd();
    let address = pd.stores(true).await.unwrap().remove(0).address;
    let channel = pd.dialer().connect_lazy(pd.dialer().endpoint(&address).unwrap());
    assert!(clients.txn_pairs().await.is_empty());
    let found = pd.region(clients.txn.border("t1")).await.unwrap();
    let (region_id, region_epoch) = found.region.map(|region| (region.id, region.region_epoch)).unwrap();
    let storage_backend = Some(StorageBackend {
        encrypted: None,
        backend: Some(storage_backend::Backend::Local(Local { path: backups.at("") })),
    });
    let cipher_info = Some(CipherInfo {
        cipher_type: 4,
        cipher_key: vec![7; 32].into(),
    });
    let tables = |prefix: &str| {
        let records = vec![
            (versioned(&format!("{prefix}a"), 300), commit_record(b'P', 200, b"v\x01a")),
            (versioned(&format!("{prefix}b"), 500), commit_record(b'P', 400, b"")),
        ];
        [
            records,
            vec![(versioned(&format!("{prefix}b"), 400), long.clone().into_bytes())],
        ]
    };

    let forge = Forge {
        url: backups.at(""),
        is_encrypted: true,
    };
    let (mut import, mut ssts) = (ImportSstClient::new(channel.clone()), Vec::new());
    for (name, entries) in ["1/2_write.sst", "1/2_default.sst"].into_iter().zip(tables("t1")) {
        let file = forge.table(name, &entries);
        let sst = SstMeta {
            uuid: bytes(name),
            cf_name: file.cf,
            cipher_iv: file.cipher_iv,
            region_id,
            region_epoch,
            ..SstMeta::default()
        };
        let request = DownloadRequest {
            sst: Some(sst.clone()),
            name: file.name,
            rewrite_rule: Some(RewriteRule {
                old_key_prefix: "t1".into(),
                new_key_prefix: "t22".into(),
                ..RewriteRule::default()
            }),
            storage_backend: storage_backend.clone(),
            cipher_info: cipher_info.clone(),
            request_type: DownloadRequestType::Keyspace.into(),
            is_raw_kv: false,
        };
        assert!(!import.download(request).await.unwrap().into_inner().is_empty);
        ssts.push(sst);
    }
    let context = Some(Box::new(Context {
        region_id,
        region_epoch,
        peer: found.leader,
        ..Context::default()
    }));
    let ingested = import.multi_ingest(MultiIngestRequest { context, ssts }).await;
    assert_eq!(ingested.unwrap().into_inner().error, None);
    assert_eq!(clients.txn_pairs().await, pairs(&[("t22a", "a"), ("t22b", &long)]));

    std::fs::write(backups.at("backup.lock"), "").unwrap();
    let request = BackupRequest {
        cluster_id: pd.cluster_id(),
        end_version: pd.timestamp().await.unwrap().0,
        storage_backend,
        cipher_info,
        ..BackupRequest::default()
    };
    let responses = BackupClient::new(channel).backup(request).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap();
    assert_eq!(response.files.len(), 2, "{response:?}");
    for (file, expected) in response.files.iter().zip(tables("t22")) {
        let stored = std::fs::read(backups.at(&file.name)).unwrap();
        assert_eq!(file.sha256, oracle::sha256(&stored));
        oracle::must_ingest_as(&oracle::aes_ctr(&file.cipher_iv, &stored), &expected);
    }
}
