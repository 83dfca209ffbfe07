//! A tenant uses PD for its own work, and cannot obstruct that of the admin.

use std::time::Duration;

use base::Ts;
use client::TxnOptions;
use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::kv_client::KvClient;
use test_cluster::Part;
use tonic::Code;

use super::probes::message;
use super::{NAMES, Secure, keyspace};
use crate::process::stderr;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_exports_its_keyspace_and_leaves_barriers_and_space_to_the_admin() {
    let secure = Secure::start(&[Part::Both], "v2", |_| NAMES.to_owned());
    secure.admin("keyspace create shop");
    secure.admin("grants add a write --keyspace shop");
    let (tenant, admin) = (secure.txn("a", keyspace(1024)).await, secure.txn("ops", keyspace(1024)).await);
    let written = tenant.write(vec![("exported".into(), Some("v".into()))], TxnOptions::default());
    written.await.expect("write");
    let export = secure.ctl("a", "--keyspace shop data export --txn");
    let has_key = String::from_utf8_lossy(&export.stdout).contains("exported");
    assert!(export.status.success() && has_key, "{}", stderr(&export));

    let (now, hour) = (admin.timestamp().await.expect("a timestamp"), Duration::from_secs(3600));
    assert!(tenant.gc(now).await.expect("GC") < now, "a backup can still read the present");
    let pin = admin.pd().update_service_safe_point("job", Some(1024), now, hour);
    pin.await.expect("set a safe point");
    for ttl in [hour, Duration::ZERO] {
        let pin = tenant.pd().update_service_safe_point("job", Some(1024), Ts(now.0 + 1), ttl);
        pin.await.expect("set or remove a safe point of the same name");
    }
    secure.admin("gc remove job --yes");

    let put = message!(PutRequest {
        key: "/keyspaces/tidb/1024/large".into(),
        value: vec![0; 1 << 20].into(),
    });
    for (name, expected) in [("a", Code::ResourceExhausted), ("ops", Code::Ok)] {
        let mut etcd = KvClient::new(secure.channel(name, &secure.cluster.endpoints()[0]));
        let code = etcd.put(put.clone()).await.map_or_else(|status| status.code(), |_| Code::Ok);
        assert_eq!(code, expected, "{name}");
    }
}
