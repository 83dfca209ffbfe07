//! Builds a cluster of a given size.
//!
//! The work uses a few *busy* regions, whose keys start with `busy/`. They also hold the data that grows, so that a task which reads
//! a whole region shows up. The regions that grow in number have one key each, which starts with `idle/`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use client::TxnOptions;
use futures::{StreamExt, TryStreamExt, stream};
use proto::pdpb::ScatterRegionRequest;

use crate::database::{Database, REPLICAS, TIMEOUT, poll};
use crate::process::io_counter;
use crate::route;
use crate::values::{Kind, Values};

pub const FACTOR: u64 = 10;
pub const BUSY_REGIONS: u64 = 8;
/// The key with many versions.
pub const HOT_KEY: &str = "busy/0/hot";
/// A transactional value of this size is stored in its commit record, which GC and feeds read.
const VALUE_BYTES: usize = 200;
const BATCH_ROWS: u64 = 500;
const CONCURRENCY: usize = 8;
/// A cluster is quiet if each process, on average, reads less than this in a second.
const QUIET_BYTES: u64 = 64 << 10;

/// Every periodic task runs within seconds. The caches and logs are small, so that they hide no reads and are full at both sizes.
/// The scrub is off, because it must read all data, and so is io_uring, whose reads the kernel does not count.
const CONFIG: &str = r#"
[server]
expired-sweep = "2s"
memory-limit = "512MiB"
[pd]
merge-after = "0s"
[engine]
cache-size = "2MiB"
memtable-size = "4MiB"
scrub-rate = "0B"
io-uring = false
[raft]
flush-interval = "1s"
region-heartbeat = "5s"
hibernate-after = "2s"
[raft-log]
file-size = "1MiB"
purge-threshold = "4MiB"
"#;

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub enum Dimension {
    Data,
    Regions,
    Versions,
    Stores,
    Tenants,
}

#[derive(Clone, Copy)]
pub struct Size {
    /// The transactional rows of each busy region. One raw region has twice as many.
    pub rows: u64,
    pub idle_regions: u64,
    pub versions: u64,
    pub stores: u64,
    pub tenants: u64,
    /// The gets that go to the idle regions in turn.
    pub gets: u64,
    /// How long the cluster idles.
    pub idle: Duration,
}

impl Size {
    pub const SMALL: Size = Size {
        rows: 1000,
        idle_regions: 20,
        versions: 100,
        stores: REPLICAS as u64,
        tenants: 20,
        gets: 200,
        idle: Duration::from_secs(10),
    };
    pub const FULL: Size = Size {
        rows: 20_000,
        idle_regions: 500,
        versions: 2000,
        stores: REPLICAS as u64,
        tenants: 200,
        gets: 5000,
        idle: Duration::from_secs(30),
    };

    pub fn grown(mut self, dimension: Dimension) -> Size {
        *match dimension {
            Dimension::Data => &mut self.rows,
            Dimension::Regions => &mut self.idle_regions,
            Dimension::Versions => &mut self.versions,
            Dimension::Stores => &mut self.stores,
            Dimension::Tenants => &mut self.tenants,
        } *= FACTOR;
        self
    }
}

pub struct Subject {
    pub database: Database,
    pub size: Size,
    pub values: Values,
    /// Counts the runs of work, so that each has its own keys and files.
    pub run: u64,
}

pub fn row_key(region: u64, row: u64) -> String {
    format!("busy/{region}/row/{row:08}")
}

pub fn raw_key(row: u64) -> String {
    format!("raw/{row:08}")
}

pub fn idle_key(region: u64) -> String {
    format!("idle/{region:06}")
}

impl Subject {
    pub async fn start(binary: &Path, dir: &Path, size: Size) -> Result<Subject> {
        let subject = Subject {
            database: Database::start(binary, dir, size.stores as usize, CONFIG, &[]).await?,
            size,
            values: Values::new(Kind::Random, VALUE_BYTES),
            run: 0,
        };
        subject.create_regions().await.context("create the regions")?;
        subject.empty_logs().await.context("empty the Raft logs")?;
        subject.create_tenants().await.context("create the tenants")?;
        subject.load().await.context("load the data")?;
        subject.database.ctl("data compact").await?;
        Ok(subject)
    }

    /// Commits a value for each key, in one transaction.
    pub async fn commit(&self, keys: impl IntoIterator<Item = String>, seed: u64, options: TxnOptions) -> Result<()> {
        let put = |(key, number): (String, u64)| (key.into(), Some(self.values.get(number)));
        self.database
            .txn
            .write(keys.into_iter().zip(seed..).map(put).collect(), options)
            .await?;
        Ok(())
    }

    /// Waits until all regions hibernate.
    pub async fn wait_until_hibernated(&self) -> Result<()> {
        poll("all regions to hibernate", TIMEOUT, async || {
            for store in self.database.running_stores() {
                let report: serde_json::Value = serde_json::from_str(&store.page("/status")?)?;
                let [hibernating, regions] = ["hibernating", "regions"].map(|name| &report["stores"][0][name]);
                ensure!(hibernating == regions, "{hibernating} of {regions} do on one store");
            }
            Ok(())
        })
        .await
    }

    /// Waits for the end of the background work that reads files.
    pub async fn wait_until_quiet(&self) -> Result<()> {
        let read = || {
            self.database
                .running()
                .map(|node| io_counter(node.process()?.id(), "rchar"))
                .sum::<Result<u64>>()
        };
        poll("the end of background reads", TIMEOUT, async || {
            let before = read()?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let bytes = read()? - before;
            ensure!(bytes < QUIET_BYTES * (self.size.stores + 1), "{bytes} bytes in a second");
            Ok(())
        })
        .await
    }

    /// Spreads the busy regions over the stores. Balancing stays off, because a move would add to the counts of other work.
    async fn create_regions(&self) -> Result<()> {
        let database = &self.database;
        database.ctl("placement scheduler balance off").await?;
        self.split((0..BUSY_REGIONS).map(|region| format!("busy/{region}")).chain([idle_key(0)]))
            .await?;
        let (mut pd, header) = route::pd(&database.pd_address()).await?;
        let regions = database.regions().await?;
        let request = ScatterRegionRequest {
            header: Some(header),
            regions_id: regions.iter().filter_map(|found| Some(found.region.as_ref()?.id)).collect(),
            skip_store_limit: true,
            ..ScatterRegionRequest::default()
        };
        pd.scatter_region(request).await?;
        poll("the moves", TIMEOUT, async || {
            let operators = database.ctl("placement operator --json").await?;
            ensure!(operators.is_empty(), "{operators}");
            Ok(())
        })
        .await?;
        self.split((1..self.size.idle_regions).map(idle_key)).await?;
        for_each(self.size.idle_regions, async |at| {
            self.commit([idle_key(at)], at, TxnOptions::default()).await
        })
        .await
    }

    /// Removes the few entries of the idle regions, as the erasure of any keyspace does. Otherwise a purge copies them into blocks of
    /// up to 128 KiB, and reading one entry reads its whole block. That cost is limited, but would begin at another time in each
    /// cluster.
    async fn empty_logs(&self) -> Result<()> {
        for line in ["create removed", "disable removed", "remove removed --yes --erase-now"] {
            self.database.ctl(&format!("keyspace {line}")).await?;
        }
        poll("the erasure", TIMEOUT, async || {
            for store in self.database.running_stores() {
                let erased = tokio::fs::read(store.data_dir().join("store/erased-keyspaces")).await?;
                ensure!(!erased.is_empty(), "store {} has not finished", store.store_id());
            }
            Ok(())
        })
        .await
    }

    async fn split(&self, keys: impl Iterator<Item = String>) -> Result<()> {
        let client = &self.database.txn;
        let boundaries: Vec<Bytes> = keys.map(|key| client.border(key)).collect();
        for boundaries in boundaries.chunks(500) {
            poll("the splits", TIMEOUT, async || {
                let (percent, _) = client.pd().split_regions(boundaries.to_vec()).await?;
                ensure!(percent == 100, "{percent}% are done");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn create_tenants(&self) -> Result<()> {
        let limit = async |name: &str| {
            self.database
                .ctl(&format!("keyspace quota {name} --space 100GiB --rate 1000000"))
                .await
        };
        limit(crate::database::KEYSPACE).await?;
        for_each(self.size.tenants, async |tenant| {
            self.database.ctl(&format!("keyspace create t{tenant}")).await?;
            limit(&format!("t{tenant}")).await.map(drop)
        })
        .await
    }

    /// Writes all rows of the busy regions.
    pub async fn write_rows(&self) -> Result<()> {
        let batches = self.size.rows / BATCH_ROWS;
        for_each(BUSY_REGIONS * batches, async |at| {
            let keys = rows(at % batches).map(|row| row_key(at / batches, row));
            self.commit(keys, at * BATCH_ROWS, TxnOptions::default()).await
        })
        .await
    }

    async fn load(&self) -> Result<()> {
        let batches = self.size.rows / BATCH_ROWS;
        self.write_rows().await?;
        for_each(2 * batches, async |at| {
            let pairs = rows(at).map(|row| (raw_key(row), self.values.get(row)));
            Ok(self.database.raw.batch_put(pairs).await?)
        })
        .await?;
        for version in 0..self.size.versions {
            self.commit([HOT_KEY.to_owned()], version, TxnOptions::default()).await?;
        }
        Ok(())
    }
}

fn rows(batch: u64) -> std::ops::Range<u64> {
    batch * BATCH_ROWS..(batch + 1) * BATCH_ROWS
}

/// Runs `task` for each number below `count`, a few at a time.
async fn for_each(count: u64, task: impl AsyncFn(u64) -> Result<()>) -> Result<()> {
    let task = &task;
    let tasks = stream::iter(0..count).map(|number| async move { task(number).await });
    tasks.buffer_unordered(CONCURRENCY).try_collect().await
}
