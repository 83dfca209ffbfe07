//! [`TidbFlashbacks`]: rejects a `FLASHBACK CLUSTER` across a break in history while TiDB can still cancel it.
//!
//! TiDB retries the flashback RPCs for ever. The last step that it can cancel begins by reading the schema version at the target
//! time. Stale reads and schema reloads send the same request, so a store distinguishes them in three steps:
//!
//! 1. Every DDL job takes an ID. If the ID counter has not changed since the read's timestamp, no flashback to it is running.
//!    This is a local read, and settles nearly all requests.
//! 2. The store reads the first rows of `mysql.tidb_ddl_job`. A flashback runs only as the sole job, and names its target there.
//! 3. Only for such a job, the store asks every region of TiDB's keys for its breaks and fences. That may outlast the request, so
//!    it runs on a thread of its own, and TiDB's retry gets the result.

use std::sync::Arc;
use std::thread::JoinHandle;

use backup::Selection;
use backup::remote::history::flashback_obstacle;
use backup::remote::{Connections, breaks};
use base::{KeyRange, Ts};
use bytes::Bytes;
use client::{Api, ClientOptions, Keyspace, ScanOptions, TlsOptions, TxnClient};
use engine::kv;
use futures::channel::oneshot;
use futures::future::Shared;
use futures::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use storage::ApiVersion;
use storage::call::{Call, OpKind, with_deadline};
use storage::error::{WireError, of_region};
use storage::txn::Txn;
use tracing::warn;
use txn::mvcc::ReadOptions;

use crate::pd_client::StorePd;

/// TiDB's encodings of `SchemaVersionKey` and `NextGlobalID`.
const SCHEMA_VERSION_KEY: &[u8] = b"mSchemaVe\xffrsionKey\xff\0\0\0\0\0\0\0\0\xf7\0\0\0\0\0\0\0s";
const NEXT_ID_KEY: &[u8] = b"mNextGlob\xffalID\0\0\0\0\xfb\0\0\0\0\0\0\0s";
/// The rows of `mysql.tidb_ddl_job`, whose table ID is fixed.
const JOBS_PREFIX: &[u8] = b"t\x80\0\xff\xff\xff\xff\xff\xfe_r";
const JOBS_MAX: usize = 4;
/// The metadata and the tables. They include the few system tables that a flashback leaves alone.
const DATA_PREFIXES: [&str; 2] = ["m", "t"];

pub struct TidbFlashbacks {
    pd: Arc<StorePd>,
    tls: Option<TlsOptions>,
    api: ApiVersion,
    /// The latest inquiry, until a request has got its verdict. Only one runs at a time.
    inquiry: Mutex<Option<Inquiry>>,
}

/// A read of the schema version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaRead {
    keyspace_id: Option<u32>,
    ts: Ts,
}

struct Inquiry {
    /// With the key of the job's row.
    subject: (SchemaRead, Bytes),
    verdict: Verdict,
    thread: JoinHandle<()>,
}

/// Resolves to the reason for rejecting the flashback, if there is one.
type Verdict = Shared<oneshot::Receiver<Option<String>>>;

impl SchemaRead {
    /// Returns `None` for a get of any other key.
    #[inline]
    pub fn of(api: ApiVersion, key: &[u8], ts: Ts) -> Option<SchemaRead> {
        let keyspace_id = match *key.strip_suffix(SCHEMA_VERSION_KEY)? {
            [] => None,
            [b'x', a, b, c] if api == ApiVersion::V2 => Some(u32::from_be_bytes([0, a, b, c])),
            _ => return None,
        };
        Some(SchemaRead { keyspace_id, ts })
    }

    /// Returns false if TiDB has certainly submitted no DDL job since the read's timestamp.
    async fn may_precede_job(self, txn: &Txn, call: &Call) -> bool {
        let prefix = self.keyspace_id.map(|id| (u32::from(b'x') << 24 | id).to_be_bytes().to_vec());
        let key = [&prefix.unwrap_or_default()[..], NEXT_ID_KEY].concat();
        match txn.get(call, key.into(), ReadOptions::snapshot(Ts::MAX)).await {
            Ok(found) => found.is_some_and(|found| found.commit_ts > self.ts),
            // The key is locked, or in another region.
            Err(_) => true,
        }
    }

    /// Returns true if `row` is the job of a flashback to the read's timestamp. Its arguments are JSON, in one of two versions.
    fn is_target_of(self, row: &[u8]) -> bool {
        let ts = self.ts.0;
        let texts = [format!("\"flashback_ts\":{ts}"), format!("\"raw_args\":[{ts},")];
        texts
            .iter()
            .any(|text| row.windows(text.len()).any(|part| part == text.as_bytes()))
    }
}

impl TidbFlashbacks {
    pub fn new(pd: Arc<StorePd>, tls: Option<TlsOptions>, api: ApiVersion) -> TidbFlashbacks {
        TidbFlashbacks {
            pd,
            tls,
            api,
            inquiry: Mutex::default(),
        }
    }

    /// Fails if `read` belongs to a flashback that cannot succeed, or if that cannot be decided yet.
    pub async fn check(&self, txn: &Txn, call: &Call, read: SchemaRead) -> Result<(), WireError> {
        if call.stale || !read.may_precede_job(txn, call).await {
            return Ok(());
        }
        let timed_out = || of_region(kv::Error::Deadline, OpKind::Read);
        let job = match with_deadline(call, self.find_job(read)).await.ok_or_else(timed_out)? {
            Ok(Some(job)) => job,
            Ok(None) => return Ok(()),
            Err(error) => {
                warn!(error = %base::log::chain(&error), "failed to read the DDL jobs of TiDB");
                return Err(busy("failed to read the DDL jobs of TiDB"));
            }
        };
        let subject = (read, job);
        let verdict = self.join(&subject)?;
        let verdict = with_deadline(call, verdict).await.ok_or_else(timed_out)?;
        self.inquiry.lock().take_if(|inquiry| inquiry.subject == subject);
        match verdict.expect("the thread sends a verdict") {
            Some(reason) => Err(WireError::Text(format!("cannot flash back: {reason}"))),
            None => Ok(()),
        }
    }

    /// Returns the key of the job that flashes back to the read's timestamp. This is rare, so the store keeps no client.
    async fn find_job(&self, read: SchemaRead) -> Result<Option<Bytes>, client::Error> {
        let client = connect(self.pd.endpoints(), self.options(read)).await?;
        let options = ScanOptions {
            limit: JOBS_MAX,
            ..ScanOptions::default()
        };
        let now = client.timestamp().await?;
        let mut rows = client.snapshot(now).scan(KeyRange::prefix(JOBS_PREFIX), options);
        while let Some((key, row)) = rows.try_next().await? {
            if read.is_target_of(&row) {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Starts an inquiry, unless an earlier request of the same job has.
    fn join(&self, subject: &(SchemaRead, Bytes)) -> Result<Verdict, WireError> {
        let mut latest = self.inquiry.lock();
        match &*latest {
            Some(inquiry) if inquiry.subject == *subject => return Ok(inquiry.verdict.clone()),
            Some(inquiry) if !inquiry.thread.is_finished() => return Err(busy("another flashback is being checked")),
            _ => {}
        }
        let (read, api) = (subject.0, self.api);
        let (endpoints, options) = (self.pd.endpoints(), self.options(read));
        let (sender, receiver) = oneshot::channel();
        let thread = base::thread::spawn("flashback-check", move || {
            let found = find_obstacle(endpoints, options, api, read);
            let failed = |error: anyhow::Error| Some(format!("the history of the keys cannot be checked: {error:#}"));
            let _may_be_abandoned = sender.send(found.unwrap_or_else(failed));
        });
        let verdict = receiver.shared();
        *latest = Some(Inquiry {
            subject: subject.clone(),
            verdict: verdict.clone(),
            thread,
        });
        Ok(verdict)
    }

    fn options(&self, read: SchemaRead) -> ClientOptions {
        ClientOptions {
            api: read.keyspace_id.map(Keyspace::Id).map_or(Api::V1, Api::V2),
            tls: self.tls.clone(),
            ..ClientOptions::default()
        }
    }
}

/// Blocks until every region has responded, or one has been unavailable for two minutes.
fn find_obstacle(
    endpoints: Vec<String>,
    options: ClientOptions,
    api: ApiVersion,
    read: SchemaRead,
) -> anyhow::Result<Option<String>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = connect(endpoints, options).await?;
        let connections = Connections::new(client.pd());
        let spans = DATA_PREFIXES.map(|prefix| Selection::client_span(read.keyspace_id, &KeyRange::prefix(prefix), true));
        let history = breaks::list(&connections, &spans).await?;
        anyhow::Ok(flashback_obstacle(api, &history, read.ts))
    })
}

async fn connect(endpoints: Vec<String>, options: ClientOptions) -> Result<TxnClient, client::Error> {
    let endpoints = Vec::from_iter(endpoints.iter().map(String::as_str));
    TxnClient::connect(&endpoints, options).await
}

fn busy(reason: &'static str) -> WireError {
    of_region(kv::Error::Busy { reason }, OpKind::Read)
}

#[cfg(test)]
mod tests {
    use base::codec;

    use super::*;

    fn meta_key(name: &str) -> Vec<u8> {
        [
            b"m".to_vec(),
            codec::encode_bytes(name.as_bytes()),
            u64::from(b's').to_be_bytes().to_vec(),
        ]
        .concat()
    }

    #[test]
    fn the_schema_version_is_recognized_in_every_keyspace() {
        assert_eq!(meta_key("NextGlobalID"), NEXT_ID_KEY);
        let keyspace = |api, prefix: &[u8]| {
            let key = [prefix.to_vec(), meta_key("SchemaVersionKey")].concat();
            SchemaRead::of(api, &key, Ts(1)).map(|read| read.keyspace_id)
        };
        assert_eq!(keyspace(ApiVersion::V1, b""), Some(None));
        assert_eq!(keyspace(ApiVersion::V2, b"x\0\x01\x02"), Some(Some(258)));
        assert_eq!(keyspace(ApiVersion::V1, b"x\0\x01\x02"), None);
        assert_eq!(SchemaRead::of(ApiVersion::V1, NEXT_ID_KEY, Ts(1)), None);
    }

    #[test]
    fn a_job_names_its_target_in_either_version_of_its_arguments() {
        let (keyspace_id, ts) = (None, Ts(77));
        for (row, expected) in [
            (r#"{"type":62,"raw_args":{"flashback_ts":77,"enable_gc":true}}"#, true),
            (r#"{"type":62,"raw_args":[77,{},true]}"#, true),
            (r#"{"type":62,"raw_args":{"flashback_ts":76},"start_ts":77}"#, false),
        ] {
            assert_eq!(SchemaRead { keyspace_id, ts }.is_target_of(row.as_bytes()), expected, "{row}");
        }
    }
}
