//! `ferrite-cache-proxy import`: copies a running Redis server into a Ferrite pool, and verifies the copy.
//!
//! The import needs only read commands at the source, so it works with managed servers and replicas. It makes *passes*. A pass
//! reads every key on both sides, writes those that differ, and deletes those that the source does not have. The copy is verified
//! once a whole pass finds no difference. A pass can be repeated at any time, so an interrupted import is simply run again.
//!
//! The two sides never expire a key at the same instant. A key that is about to expire is therefore copied or deleted like any
//! other, but does not count as a difference.
//!
//! A source that has restarted may have lost its data, which leaves the pool with the only copy. The import therefore checks the
//! source's identity between reading it and changing the pool.

mod connection;
mod source;
mod stream;
mod value;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use self::connection::{Address, Connection, Request, request};
use self::source::Identity;
use self::value::{Data, EXPIRY_TOLERANCE_MS};
use crate::resp::reply::Value;

/// The keys that one `SCAN` should return.
const PAGE_KEYS: &str = "512";
/// The keys of a page are compared in groups that take about this much memory at the source.
const GROUP_BYTES_MAX: i64 = 64 << 20;
/// How often a page is tried while either side is failing.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// With a larger difference between the clocks of the two sides, keys would expire noticeably earlier or later.
const SKEW_MS_MAX: u64 = 60_000;
/// The most keys that a report names.
const NAMED_KEYS_MAX: usize = 10;

// This does not implement `Debug`, because the URLs can contain passwords.
#[derive(clap::Args)]
pub struct Args {
    /// The Redis server, as redis://[[USER]:PASSWORD@]HOST[:PORT][/DB], or rediss:// for TLS. Without DB, all databases are copied.
    #[arg(long, value_name = "URL", env = "FERRITE_IMPORT_FROM", hide_env_values = true)]
    from: String,
    /// The Ferrite pool of a running proxy, in the same form. Its DB receives the one DB of --from.
    #[arg(
        long,
        value_name = "URL",
        env = "FERRITE_IMPORT_TO",
        hide_env_values = true,
        default_value = "redis://127.0.0.1:6380"
    )]
    to: String,
    /// PEM file with the CA certificates for rediss:// URLs.
    #[arg(long, value_name = "FILE", default_value = "/etc/ssl/certs/ca-certificates.crt")]
    tls_ca: PathBuf,
    /// Passes over the data before giving up on a source that keeps changing. The last one must find no difference.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(2..=1000))]
    passes: u32,
    /// The source's notify-keyspace-events, or '' if it has none. Required if the source does not allow CONFIG GET.
    #[arg(long, value_name = "CLASSES")]
    keyspace_events: Option<String>,
    /// Import into databases that are not empty. Their keys are overwritten, and deleted if the source does not have them.
    #[arg(long)]
    yes: bool,
}

/// What a pass has found.
#[derive(Default)]
struct Tally {
    keys: u64,
    written: u64,
    deleted: u64,
    /// Keys of types that a Ferrite pool does not have.
    unsupported: u64,
    /// The first of those, each with its type.
    unsupported_names: Vec<String>,
}

struct Import {
    source: Connection,
    target: Connection,
    /// That of the source when the import began.
    identity: Identity,
    /// A key with at most this long to live in the pool may have expired on one side only.
    expiry_margin_ms: i64,
}

/// Runs the import. The exit code is 1 if the copy differs from the source.
pub fn run(args: &Args) -> Result<ExitCode> {
    let from = Address::parse(&args.from, &args.tls_ca).context("--from")?;
    let to = Address::parse(&args.to, &args.tls_ca).context("--to")?;
    ensure!(
        to.db.is_none() || from.db.is_some(),
        "--to names a database, so --from must name one too"
    );
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut import = Import {
        source: Connection::new(from),
        target: Connection::new(to),
        identity: Identity::default(),
        expiry_margin_ms: EXPIRY_TOLERANCE_MS,
    };
    runtime.block_on(import.run(args))
}

impl Import {
    async fn run(&mut self, args: &Args) -> Result<ExitCode> {
        self.identity = Identity::of(&self.source.info().await?);
        let databases = self.plan().await?;
        for (_, db) in &databases {
            self.target.select(*db);
            ensure!(
                args.yes || self.target.is_empty().await?,
                "database {db} of {} is not empty: pass --yes to make it equal to the source, which deletes its other keys",
                self.target
            );
        }
        self.compare_clocks().await?;
        // The setting is copied last, but the operator must not learn only then that it cannot be read.
        source::event_classes(&mut self.source, args.keyspace_events.as_deref()).await?;
        for pass in 1..=args.passes {
            let mut tally = Tally::default();
            for (from, to) in &databases {
                self.source.select(*from);
                self.target.select(*to);
                self.walk(Side::Source, &mut tally).await?;
                self.walk(Side::Target, &mut tally).await?;
            }
            let Tally {
                keys, written, deleted, ..
            } = tally;
            _ = chassis::cli::print(&format!(
                "pass {pass}: compared {keys} keys, wrote {written}, deleted {deleted}\n"
            ))?;
            if written + deleted == 0 {
                return self.report(args, &tally).await;
            }
        }
        eprintln!("not verified: the data changed during every pass. Stop all writers, and run the import again with --yes");
        Ok(ExitCode::from(1))
    }

    async fn report(&mut self, args: &Args, tally: &Tally) -> Result<ExitCode> {
        let mut left_out = source::extras(&mut self.source).await?;
        // The source may have gained a database or a kind of expiry that the passes have not read.
        self.plan().await?;
        self.identity.check(&mut self.source).await?;
        let classes = source::event_classes(&mut self.source, args.keyspace_events.as_deref()).await?;
        left_out.extend(source::add_event_classes(&mut self.target, &classes).await?);
        if tally.unsupported > 0 {
            let (count, names) = (tally.unsupported, tally.unsupported_names.join(", "));
            left_out.push(format!("{count} keys of other types, such as {names}"));
        }
        if left_out.is_empty() {
            return chassis::cli::print(&format!(
                "verified: {} has the {} keys of {}\n",
                self.target, tally.keys, self.source
            ));
        }
        let left_out = left_out.join(", and ");
        eprintln!("incomplete: a Ferrite pool cannot hold the source's {left_out}. All other keys are equal");
        Ok(ExitCode::from(1))
    }

    /// Adopts the pool's clock. Fails if the source reports expiry times by a clock that differs much.
    async fn compare_clocks(&mut self) -> Result<()> {
        let offset_ms = self.target.measure_clock().await?.unwrap_or(0);
        (self.source.clock_offset_ms, self.target.clock_offset_ms) = (offset_ms, offset_ms);
        let source_ms = self.source.measure_clock().await?.filter(|_| self.source.has_expire_time);
        let skew_ms = source_ms.map_or(0, |source_ms| source_ms.abs_diff(offset_ms));
        ensure!(
            skew_ms <= SKEW_MS_MAX,
            "the clocks of {} and of the cluster differ by {} s, which would change when keys expire: correct the wrong one",
            self.source,
            skew_ms / 1000
        );
        self.expiry_margin_ms += source_ms.map_or(0, |source_ms| (source_ms - offset_ms).max(0));
        Ok(())
    }

    /// Checks both servers. Returns each database to copy, with the one that receives it.
    async fn plan(&mut self) -> Result<Vec<(u32, u32)>> {
        let (source, target) = (self.source.info().await?, self.target.info().await?);
        ensure!(
            target.get("backend").is_some_and(|backend| backend == "ferrite"),
            "{} is not a Ferrite pool of ferrite-cache-proxy: check --to",
            self.target
        );
        ensure!(
            source.get("cluster_enabled").is_none_or(|enabled| enabled == "0"),
            "{} is a node of a Redis Cluster, which has only part of the keys: the import supports single servers",
            self.source
        );
        ensure!(
            source.get("loading").is_none_or(|loading| loading == "0")
                && source.get("master_link_status").is_none_or(|link| link == "up"),
            "{} is loading its data, or has lost its primary: retry when it is up to date",
            self.source
        );
        let selected = self.source.address.db;
        let listed = source
            .iter()
            .filter_map(|(name, counts)| Some((name.strip_prefix("db")?.parse::<u32>().ok()?, counts)));
        let mut databases = BTreeSet::new();
        for (db, counts) in listed.filter(|(db, _)| selected.is_none_or(|selected| selected == *db)) {
            let has_field_expiry = counts
                .split(',')
                .any(|count| count.starts_with("subexpiry=") && count != "subexpiry=0");
            ensure!(
                !has_field_expiry,
                "database {db} has hash fields with an expiry, which a Ferrite pool does not support"
            );
            databases.insert(db);
        }
        if let Some(db) = selected {
            return Ok(vec![(db, self.target.address.db.unwrap_or(db))]);
        }
        let available = self.target.databases().await?;
        if let Some(db) = databases.last().filter(|db| **db >= available) {
            bail!(
                "the source uses database {db}, but the pool has only {available}: copy each database with --from URL/DB --to URL/DB"
            );
        }
        Ok((0..self.source.databases().await?.min(available))
            .map(|db| (db, db))
            .collect())
    }

    /// Visits all keys of one side in the selected database.
    async fn walk(&mut self, side: Side, tally: &mut Tally) -> Result<()> {
        let (mut cursor, mut attempts) = (b"0".to_vec(), 0);
        loop {
            attempts += 1;
            match self.page(side, &cursor, tally).await {
                Ok(next) if next == b"0" => return Ok(()),
                Ok(next) => (cursor, attempts) = (next, 0),
                Err(error) if attempts < ATTEMPTS_MAX && connection::is_transient(&error) => {
                    self.identity.check_reconnect(&self.source)?;
                    eprintln!("retrying: {error:#}");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Handles one page of keys, and returns the next cursor.
    async fn page(&mut self, side: Side, cursor: &[u8], tally: &mut Tally) -> Result<Vec<u8>> {
        let scan = request([b"SCAN", cursor, b"COUNT", PAGE_KEYS.as_bytes()]);
        let scanned = if side == Side::Source {
            &mut self.source
        } else {
            &mut self.target
        };
        let (next, keys) = connection::scan_page(scanned.call(scan).await?)?;
        match side {
            Side::Source => {
                for group in self.groups(keys).await? {
                    self.copy(&group, tally).await?;
                }
            }
            Side::Target => self.delete_extra(&keys, tally).await?,
        }
        Ok(next)
    }

    /// Splits keys into groups that fit in memory.
    async fn groups(&mut self, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<Vec<u8>>>> {
        let requests = keys.iter().map(|key| request([b"MEMORY", b"USAGE", key]));
        // Some servers do not offer the command. Their pages are not split.
        let sizes = self.source.try_pipeline(requests.collect()).await?;
        let (mut groups, mut bytes) = (Vec::<Vec<_>>::new(), 0);
        for (key, size) in keys.into_iter().zip(sizes) {
            let size = size.integer().unwrap_or(0);
            match groups.last_mut() {
                Some(group) if bytes + size <= GROUP_BYTES_MAX => group.push(key),
                _ => {
                    groups.push(vec![key]);
                    bytes = 0;
                }
            }
            bytes += size;
        }
        Ok(groups)
    }

    /// Writes those of `keys` that differ.
    async fn copy(&mut self, keys: &[Vec<u8>], tally: &mut Tally) -> Result<()> {
        let (sources, targets) = tokio::join!(value::read(&mut self.source, keys), value::read(&mut self.target, keys));
        let (sources, targets) = (sources?, targets?);
        let now = self.target.now_ms();
        let expires_by = |value: &value::Value, time: i64| value.expires.is_some_and(|expires| expires <= time);
        let mut writes: Vec<Request> = Vec::new();
        // Each written key with the range of its requests.
        let mut written = Vec::new();
        for ((key, source), target) in keys.iter().zip(sources).zip(targets) {
            // A key that is gone from the source is deleted when the target is scanned.
            let Some(source) = source.filter(|source| target.is_some() || !expires_by(source, now)) else {
                continue;
            };
            tally.keys += 1;
            if let Data::Unsupported(kind) = &source.data {
                tally.unsupported += 1;
                if tally.unsupported_names.len() < NAMED_KEYS_MAX {
                    tally.unsupported_names.push(format!("\"{}\" ({kind})", key.escape_ascii()));
                }
            } else if !target.as_ref().is_some_and(|target| source.is_copied_by(target)) {
                let is_expiring = target
                    .iter()
                    .chain([&source])
                    .all(|value| expires_by(value, now + self.expiry_margin_ms));
                tally.written += u64::from(!is_expiring);
                let first = writes.len();
                source.write(key, &mut writes);
                written.push((key, first..writes.len()));
            }
        }
        if !writes.is_empty() {
            self.identity.check(&mut self.source).await?;
        }
        let replies = self.target.try_pipeline(writes).await?;
        written.into_iter().try_for_each(|(key, range)| {
            let context = || format!("write \"{:.200}\" to {}", key.escape_ascii().to_string(), self.target);
            connection::check(&replies[range]).with_context(context)
        })
    }

    /// Deletes those of the target's `keys` that the source does not have.
    async fn delete_extra(&mut self, keys: &[Vec<u8>], tally: &mut Tally) -> Result<()> {
        let exist = self
            .source
            .pipeline(keys.iter().map(|key| request([b"EXISTS", key])).collect())
            .await?;
        let extra = keys.iter().zip(exist).filter(|(_, exists)| *exists == Value::Integer(0));
        let deletes: Vec<Request> = extra
            .flat_map(|(key, _)| [request([b"PTTL", key]), request([b"DEL", key])])
            .collect();
        if !deletes.is_empty() {
            self.identity.check(&mut self.source).await?;
        }
        for [ttl_ms, count] in self.target.pipeline(deletes).await?.as_chunks().0 {
            let is_expiring = ttl_ms
                .integer()
                .is_some_and(|ttl_ms| (0..=self.expiry_margin_ms).contains(&ttl_ms));
            tally.deleted += u64::from(*count == Value::Integer(1) && !is_expiring);
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Source,
    Target,
}
