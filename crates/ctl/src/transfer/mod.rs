//! `import`, `export`, `migrate` and `promote`: bulk transfers through the ordinary client.
//!
//! Records come from a file (`file`) or a cluster (`source`) and go to a file or a cluster (`target`). They move in chunks
//! of bounded size, and the next chunk is read while the current one is written. `origin` chooses the snapshot to read.

mod checkpoint;
pub mod export;
mod file;
pub mod import;
pub mod migrate;
mod origin;
mod replica;
mod safe_point;
mod source;
pub mod standby;
mod target;
mod verify;

use std::time::Duration;

use base::expiry::{Expiry, ExpiryClock};
use base::{ClusterLevel, MonoTime, Ts};
use bytes::Bytes;
use client::{Api, ClientOptions, ExactEntry, KeyRange, Keyspace, Pd, RawClient, TxnClient};

use crate::output::Field;
use crate::range::RangeFlags;
use crate::text::Form;

/// The lower limit of `--timeout` once connected. A long transfer must outlast elections and write stalls.
const DEADLINE_MIN: Duration = Duration::from_secs(60);
const CHUNK_BYTES_MAX: usize = 4 << 20;
const CHUNK_RECORDS_MAX: usize = 16 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Record {
    key: Bytes,
    value: Bytes,
    /// The remaining time to live, which is never zero.
    ttl: Option<Duration>,
    /// The expiry of a transactional key that comes from a cluster. A copy gets this one instead of `ttl`.
    expires_at: Expiry,
}

impl From<ExactEntry> for Record {
    fn from(exact: ExactEntry) -> Record {
        Record {
            expires_at: exact.expires_at_ms.map_or(Expiry::NEVER, Expiry::from_ms),
            ..Record::new(exact.entry.key, exact.entry.value)
        }
    }
}

impl Record {
    /// Creates a record that never expires.
    fn new(key: Bytes, value: Bytes) -> Record {
        Record {
            key,
            value,
            ttl: None,
            expires_at: Expiry::NEVER,
        }
    }

    fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

#[derive(Default)]
struct Chunk {
    records: Vec<Record>,
    bytes: usize,
}

impl Chunk {
    fn push(&mut self, record: Record) {
        self.bytes += record.size();
        self.records.push(record);
    }

    fn is_full(&self) -> bool {
        self.bytes >= CHUNK_BYTES_MAX || self.records.len() >= CHUNK_RECORDS_MAX
    }
}

/// The number of pairs, and the size of their keys and values.
#[derive(Clone, Copy, Default)]
struct Totals {
    pairs: u64,
    bytes: u64,
}

impl Totals {
    fn add(&mut self, chunk: &Chunk) {
        self.pairs += chunk.records.len() as u64;
        self.bytes += chunk.bytes as u64;
    }

    fn summary(self, started: MonoTime) -> Vec<Field> {
        let seconds = MonoTime::now().since(started).as_millis() as f64 / 1000.0;
        vec![
            ("pairs", self.pairs.into()),
            ("bytes", self.bytes.into()),
            ("seconds", seconds.into()),
        ]
    }
}

// The flags that select what `export` and `migrate` read.
#[derive(Debug, clap::Args)]
struct Selection {
    /// Read transactional data, from one snapshot [default: raw data].
    #[arg(long)]
    txn: bool,
    #[command(flatten)]
    keys: RangeFlags,
    /// Whether to read the TTL of each raw key [default: keep, if the cluster supports TTLs].
    ///
    /// Required only if TiKV's status ports are unreachable. Then use `keep` only if its `storage.enable-ttl` is true, because a
    /// TTL request can crash a TiKV store without that setting.
    #[arg(long, conflicts_with = "txn")]
    ttl: Option<TtlPolicy>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TtlPolicy {
    Keep,
    Drop,
}

impl Selection {
    fn range(&self, form: Form) -> anyhow::Result<KeyRange> {
        let range = self.keys.range(form)?;
        anyhow::ensure!(
            range.end.is_empty() || range.start < range.end,
            "--end must be greater than --start"
        );
        Ok(range)
    }

    fn report_empty(&self) {
        if self.txn {
            eprintln!("found no transactional keys; omit --txn for raw data")
        } else {
            eprintln!("found no raw keys; pass --txn for transactional data")
        }
    }
}

/// The raw or the transactional data of one keyspace, or of all.
struct Cluster {
    client: Client,
    /// `None` on API V1, and for all keyspaces.
    keyspace_id: Option<u32>,
    /// The keys include the prefixes of their keyspaces.
    has_all_keyspaces: bool,
    /// The time limit of one request or batch, including its retries.
    deadline: Duration,
}

enum Client {
    Raw(RawClient),
    Txn(TxnClient),
}

impl Cluster {
    async fn connect(endpoints: &[&str], mut options: ClientOptions, txn: bool) -> Result<Cluster, client::Error> {
        options.batch_commands = true;
        let (api, deadline) = (options.api.clone(), options.deadline.max(DEADLINE_MIN));
        let client = if txn {
            Client::Txn(TxnClient::connect(endpoints, options).await?.with_deadline(deadline))
        } else {
            Client::Raw(RawClient::connect(endpoints, options).await?.with_deadline(deadline))
        };
        let mut cluster = Cluster {
            client,
            keyspace_id: None,
            has_all_keyspaces: false,
            deadline,
        };
        cluster.keyspace_id = match api {
            Api::V1 => None,
            Api::V2(Keyspace::Id(id)) => Some(id),
            Api::V2(Keyspace::Name(name)) => Some(cluster.pd().keyspace_id(&name).await?),
        };
        Ok(cluster)
    }

    /// Connects to all keyspaces of API V2.
    async fn connect_to_all(endpoints: &[&str], mut options: ClientOptions, txn: bool) -> Result<Cluster, client::Error> {
        (options.api, options.batch_commands) = (Api::V1, true);
        let deadline = options.deadline.max(DEADLINE_MIN);
        let client = if txn {
            Client::Txn(
                TxnClient::connect_to_all_keyspaces(endpoints, options)
                    .await?
                    .with_deadline(deadline),
            )
        } else {
            Client::Raw(
                RawClient::connect_to_all_keyspaces(endpoints, options)
                    .await?
                    .with_deadline(deadline),
            )
        };
        Ok(Cluster {
            client,
            keyspace_id: None,
            has_all_keyspaces: true,
            deadline,
        })
    }

    /// Connects to the cluster that the global flags name.
    async fn from_args(args: &crate::Args, txn: bool) -> anyhow::Result<Cluster> {
        Ok(Cluster::connect(&crate::endpoints(args), crate::options(args), txn).await?)
    }

    fn pd(&self) -> &Pd {
        match &self.client {
            Client::Raw(client) => client.pd(),
            Client::Txn(client) => client.pd(),
        }
    }

    fn is_txn(&self) -> bool {
        matches!(self.client, Client::Txn(_))
    }

    /// Zero clears the token.
    fn set_fence_token(&self, owner: Ts) {
        match &self.client {
            Client::Raw(client) => client.set_fence_token(owner),
            Client::Txn(client) => client.set_fence_token(owner),
        }
    }

    /// Encodes `key` as a region boundary.
    fn boundary(&self, key: Bytes) -> Bytes {
        match &self.client {
            Client::Raw(client) => client.border(key),
            Client::Txn(client) => client.border(key),
        }
    }

    async fn expiry_clock(&self) -> Result<ExpiryClock, client::Error> {
        Ok(ExpiryClock::new(&self.pd().clock_map().await?))
    }

    /// Returns whether transactional keys can have a TTL.
    async fn supports_txn_ttl(&self) -> Result<bool, client::Error> {
        Ok(self.pd().cluster_level().await? >= ClusterLevel::V0_4)
    }

    /// Returns whether this is raw data that can have a TTL, or `None` if that is unknown.
    async fn supports_ttl(&self) -> anyhow::Result<Option<bool>> {
        Ok(match (&self.client, self.keyspace_id) {
            (Client::Txn(_), _) => Some(false),
            (Client::Raw(_), Some(_)) => Some(true),
            (Client::Raw(_), None) => match crate::inspect::api_version(self.pd()).await? {
                Some(api) => Some(api != "v1"),
                None => crate::tikv::has_ttl(self.pd()).await?,
            },
        })
    }
}
