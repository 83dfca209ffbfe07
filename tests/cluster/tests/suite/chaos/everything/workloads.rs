//! One workload per feature.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

use super::table::{self, KEYS, Table, if_available};
use super::{Run, Workload};
use crate::chaos::model::{Kind, Model};
use crate::chaos::value;

/// Writes and reads through the client.
pub struct Writes(pub Table);

impl Workload for Writes {
    const PAUSE: Duration = Duration::from_millis(80);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        self.0.write(run, random).await?;
        self.0.read(run, random).await
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        self.0.verify(run).await
    }
}

/// Imports files with `ferrite ctl data import`, and sometimes kills the command.
pub struct Imports([Table; 2]);

impl Imports {
    pub fn new(prefix: &'static str) -> Imports {
        Imports([Kind::Raw, Kind::Txn].map(|kind| Table::new(kind, prefix)))
    }
}

impl Workload for Imports {
    const PAUSE: Duration = Duration::from_secs(4);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let table = &mut self.0[random.random_range(0..2)];
        // The larger ones go into sorted files.
        let keys_max = if random.random() { 100 } else { 1500 };
        let changes = table.random_puts(random, keys_max);
        let mut lines = String::new();
        for (key, value) in &changes {
            let value = value.as_deref().unwrap_or_default();
            let row = json!({"key": hex::encode(key), "value": hex::encode(value), "encoding": "hex"});
            lines += &format!("{row}\n");
        }
        let file = run.path("import.jsonl");
        std::fs::write(&file, lines)?;
        let mut args = run.in_keyspace(&["data", "import", &file]);
        args.push(if table.kind == Kind::Txn { "--txn" } else { "--raw" });

        // The command repeats writes of unknown outcome, so even after a success an earlier attempt may still arrive.
        table.record(&changes, false);
        if run_or_kill(run, random, &args).await? {
            table.record(&changes, true);
            run.record("import");
        }
        table.verify(run).await
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        verify_all(&mut self.0, run).await
    }
}

/// Changes a range, takes full and incremental backups of it, and restores random ones over the live data.
pub struct Restores {
    prefix: &'static str,
    tables: [Table; 2],
    backups: Vec<Backup>,
    attempts: u64,
}

struct Backup {
    path: String,
    models: [Model; 2],
}

impl Restores {
    pub fn new(prefix: &'static str) -> Restores {
        Restores {
            prefix,
            tables: [Kind::Raw, Kind::Txn].map(|kind| Table::new(kind, prefix)),
            backups: Vec::new(),
            attempts: 0,
        }
    }

    async fn back_up(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        self.attempts += 1;
        let path = run.path(&format!("backup-{}", self.attempts));
        let mut args = run.in_keyspace(&run.with_key(&["backup", "create", "--to", &path, "--prefix", self.prefix]));
        // An increment is rejected after a restore, or if GC has passed its base.
        if let Some(base) = self.backups.last().filter(|_| random.random()) {
            args.extend(["--base", &base.path]);
        }
        if run_or_kill(run, random, &args).await? || run.ctl(&args).await?.status.success() {
            let verified = run.ctl(&run.with_key(&["backup", "verify", &path])).await?;
            ensure!(verified.status.success(), "a finished backup is invalid: {verified:?}");
            run.record(if args.contains(&"--base") {
                "incremental backup"
            } else {
                "backup"
            });
            let models = self.tables.each_ref().map(|table| table.model.clone());
            self.backups.push(Backup { path, models });
        }
        Ok(())
    }

    async fn restore(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let recent = &self.backups[self.backups.len().saturating_sub(5)..];
        let Some(backup) = recent.choose(random) else { return Ok(()) };
        let args = run.with_key(&["restore", "--from", &backup.path, "--yes"]);
        if !run_or_kill(run, random, &args).await? {
            run.ctl_until_success(&args).await?;
        }
        run.record("restore");
        for (table, model) in self.tables.iter_mut().zip(&backup.models) {
            table.model.on_restore(model);
        }
        let verified = verify_all(&mut self.tables, run).await;
        verified.with_context(|| format!("after restoring {}", backup.path))
    }

    async fn write(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        for _ in 0..random.random_range(1..12) {
            for table in &mut self.tables {
                table.write(run, random).await?;
            }
        }
        Ok(())
    }
}

impl Workload for Restores {
    const PAUSE: Duration = Duration::from_secs(3);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        // GC and compactions have had a pause in which to lose restored data.
        verify_all(&mut self.tables, run).await?;
        self.write(run, random).await?;
        self.back_up(run, random).await?;
        if random.random_ratio(2, 3) {
            self.write(run, random).await?;
            self.restore(run, random).await?;
        }
        Ok(())
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        // This must clear the failures of all killed backups and rejected increments from the status.
        let path = run.path("backup-last");
        let args = ["backup", "create", "--to", &path, "--prefix", self.prefix, "--allow-empty"];
        run.ctl_until_success(&run.in_keyspace(&run.with_key(&args))).await?;
        verify_all(&mut self.tables, run).await
    }
}

/// Writes raw keys with a TTL. Each must be readable until it expires, and not afterwards.
pub struct Expiry {
    prefix: &'static str,
    written: u64,
    /// When each acknowledged key may expire at the earliest, and when it must have expired.
    expiries: BTreeMap<String, (MonoTime, MonoTime)>,
}

impl Expiry {
    /// Covers the rounding to seconds and the precision of the stores' clock.
    const SLACK: Duration = Duration::from_secs(2);
    const KEYS_MAX: usize = 100;

    pub fn new(prefix: &'static str) -> Expiry {
        Expiry {
            prefix,
            written: 0,
            expiries: BTreeMap::new(),
        }
    }
}

impl Workload for Expiry {
    const PAUSE: Duration = Duration::from_millis(600);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        self.written += 1;
        let key = format!("{}{:08}", self.prefix, self.written);
        let (value, ttl) = (value::of(&key, 1, 2000), Duration::from_secs(random.random_range(3..20)));
        let sent = MonoTime::now();
        if if_available(run.raw.put_with_ttl(key.clone(), value, ttl).await)?.is_some() {
            let expiry = (sent + (ttl - Self::SLACK), MonoTime::now() + ttl + Self::SLACK);
            self.expiries.insert(key, expiry);
            run.record("write with TTL");
        }
        if self.expiries.len() > Self::KEYS_MAX {
            self.expiries.pop_first();
        }
        self.verify(run).await
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        let sent = MonoTime::now();
        let keys: Vec<String> = self.expiries.keys().cloned().collect();
        let Some(pairs) = if_available(run.raw.batch_get(keys).await)? else {
            return Ok(());
        };
        for (key, (earliest, latest)) in &self.expiries {
            let found = pairs.iter().find(|(found, _)| found == key).map(|(_, value)| value);
            match value::name_of(key, found) {
                None => ensure!(MonoTime::now() >= *earliest, "{key} expired early"),
                Some(name) => ensure!(sent <= *latest && name == value::name(key, 1), "{key} still reads {name}"),
            }
        }
        Ok(())
    }
}

/// Splits regions within these key prefixes, moves replicas and leaders, and compacts stores. PD merges the regions again.
pub struct Maintenance(pub [&'static str; 8]);

impl Workload for Maintenance {
    const PAUSE: Duration = Duration::from_secs(2);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let pd = run.raw.pd();
        let key = table::key(self.0[random.random_range(0..self.0.len())], random.random_range(0..KEYS));
        let boundary = if random.random() {
            run.raw.border(key)
        } else {
            run.txn.border(key)
        };
        let lookups = futures::try_join!(pd.region(boundary.clone()), pd.stores(true), pd.highest_gc_safe_point());
        let Some((region, stores, safe_point)) = if_available(lookups)? else {
            return Ok(());
        };
        if safe_point.is_some() {
            run.record("GC");
        }
        let region = region.region.context("PD returned no region")?;
        let id = region.id.to_string();
        let holder = region.peers.choose(random).context("no peers")?.store_id.to_string();
        let is_spare = |store: &u64| region.peers.iter().all(|peer| peer.store_id != *store);
        let spare = stores
            .iter()
            .map(|store| store.id)
            .find(is_spare)
            .unwrap_or_default()
            .to_string();
        let (event, args) = match random.random_range(0..6) {
            0 => ("compaction", vec!["data", "compact", "--store", &holder]),
            1 => (
                "leader transfer",
                vec!["placement", "operator", "add", "transfer-leader", &id, &holder],
            ),
            2 | 3 => (
                "move",
                vec!["placement", "operator", "add", "transfer-peer", &id, &holder, &spare],
            ),
            _ => {
                if matches!(pd.split_regions(vec![boundary]).await, Ok((100, _))) {
                    run.record("split");
                }
                return Ok(());
            }
        };
        if run.ctl(&args).await?.status.success() {
            run.record(event);
        }
        Ok(())
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        run.ctl_until_success(&["placement", "rule", "check"]).await
    }
}

/// Runs `ferrite ctl`, and in one case of four kills it after a moment. Returns whether it succeeded.
async fn run_or_kill(run: &Run, random: &mut StdRng, args: &[&str]) -> Result<bool> {
    if !random.random_ratio(1, 4) {
        return Ok(run.ctl(args).await?.status.success());
    }
    let lifetime = Duration::from_millis(random.random_range(20..1000));
    let Ok(output) = tokio::time::timeout(lifetime, run.ctl(args)).await else {
        run.record("killed command");
        return Ok(false);
    };
    Ok(output?.status.success())
}

pub async fn verify_all(tables: &mut [Table], run: &Run) -> Result<()> {
    for table in tables {
        table.verify(run).await?;
    }
    Ok(())
}
