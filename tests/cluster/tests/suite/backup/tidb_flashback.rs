//! The first read of TiDB's `FLASHBACK CLUSTER`, which is the last request whose failure cancels it.

use base::codec;
use proto::kvrpcpb::GetRequest;

use super::*;

/// The ID of `mysql.tidb_ddl_job`.
const JOB_TABLE: u64 = 0xFFFF_FFFF_FFFE;

fn meta_key(name: &str) -> Bytes {
    let kind = u64::from(b's').to_be_bytes();
    [&b"m"[..], &codec::encode_bytes(name.as_bytes()), &kind].concat().into()
}

fn table_key(table: u64, rest: &str) -> Bytes {
    [&b"t"[..], &(table | 1 << 63).to_be_bytes(), rest.as_bytes()].concat().into()
}

impl Clients {
    async fn set(&self, pairs: Vec<(Bytes, String)>) {
        let changes = pairs.into_iter().map(|(key, value)| (key, Some(value.into())));
        self.txn.write(changes.collect(), TxnOptions::default()).await.unwrap();
        self.txn.settled().await;
    }

    /// Replaces the only DDL job by a flashback.
    async fn submit_flashback(&self, to_ts: Ts) {
        let job = format!(r#"{{"type":62,"raw_args":{{"flashback_ts":{to_ts},"enable_gc":true}}}}"#);
        let id = (meta_key("NextGlobalID"), self.now().await.to_string());
        self.set(vec![id, (table_key(JOB_TABLE, "_r1"), job)]).await;
    }

    /// Returns the reason if the store aborts the read.
    async fn read_schema_version(&self, ts: Ts) -> Result<Bytes, String> {
        let (mut store, context) = self.store_of("m").await;
        let request = GetRequest {
            context,
            key: meta_key("SchemaVersionKey"),
            version: ts.0,
            ..GetRequest::default()
        };
        let response = store.kv_get(request).await.unwrap().into_inner();
        assert!(response.region_error.is_none(), "{response:?}");
        response.error.map_or(Ok(response.value), |error| Err(error.abort))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_break_in_any_table_fails_the_first_read_of_a_flashback_and_no_other_read() {
    let cluster = Cluster::one(&[]);
    let clients = Clients::of(&cluster).await;
    clients.split("n").await;
    let is_known = async || !clients.region_of("m").await.end_key.is_empty();
    wait_until("PD to know the split", is_known).await;
    let rows = [meta_key("SchemaVersionKey"), meta_key("NextGlobalID"), table_key(100, "_r1")];
    clients.set(rows.map(|key| (key, "1".to_owned())).into()).await;
    let (to_ts, served) = (clients.now().await, Ok(bytes("1")));

    assert_eq!(clients.destroy_range("t", &table_key(101, ""), &table_key(102, "")).await, "");
    clients.submit_flashback(to_ts).await;
    assert_eq!(
        clients.read_schema_version(to_ts).await,
        served,
        "a dropped table is no obstacle"
    );

    let stale_ts = clients.now().await;
    wait_until("a range deletion", async || clients.delete_range("t", "t0").await).await;
    let reason = clients.read_schema_version(to_ts).await.unwrap_err();
    assert!(
        reason.contains("cannot flash back") && reason.contains("a range deletion"),
        "{reason}"
    );

    let later_ts = clients.now().await;
    clients.submit_flashback(later_ts).await;
    for ts in [to_ts, stale_ts, later_ts] {
        assert_eq!(clients.read_schema_version(ts).await, served, "{ts}");
    }
}
