//! `import`, `export` and `migrate`: the flags, files and output of [`recovery::transfer`].

pub mod export;
mod file;
pub mod import;
pub mod migrate;
mod replica;

use std::cell::RefCell;
use std::path::PathBuf;

use anyhow::Context;
use base::{MonoTime, WallTime};
use client::{Api, ClientOptions, KeyRange, Profile};
use recovery::Site;
use recovery::transfer::{Comparison, Dataset, Notice, Record, Totals, TtlPolicy, has_keys};

use crate::kind::{Kind, KindFlags};
use crate::output::Field;
use crate::progress::Progress;
use crate::range::RangeFlags;

// The flags that select what `export` and `migrate` read.
#[derive(Debug, clap::Args)]
struct Selection {
    #[command(flatten)]
    kind: KindFlags,
    #[command(flatten)]
    keys: RangeFlags,
    /// Whether to read the TTL of each raw key [default: keep, if the cluster supports TTLs].
    ///
    /// Required only if TiKV's status ports are unreachable. Then use `keep` only if its `storage.enable-ttl` is true, because a
    /// TTL request can crash a TiKV store without that setting.
    #[arg(long, conflicts_with = "txn")]
    ttl: Option<TtlFlag>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TtlFlag {
    Keep,
    Drop,
}

// The flags that name another cluster.
#[derive(Debug, clap::Args)]
pub struct SourceArgs {
    /// A profile with the source's addresses, certificates and keyspace. The other flags override it.
    #[arg(long, value_name = "FILE", required_unless_present = "from", help_heading = "Source")]
    from_profile: Option<PathBuf>,
    /// PD addresses of the source, as comma-separated `host:port`.
    #[arg(long, value_name = "ADDR", help_heading = "Source")]
    from: Option<String>,
    /// CA certificate of the source (PEM). Enables TLS.
    #[arg(long, value_name = "FILE", help_heading = "Source")]
    from_ca_path: Option<PathBuf>,
    /// Client certificate for the source (PEM).
    #[arg(long, value_name = "FILE", requires_all = ["from_ca_path", "from_key_path"], help_heading = "Source")]
    from_cert_path: Option<PathBuf>,
    /// Private key of that certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "from_cert_path", help_heading = "Source")]
    from_key_path: Option<PathBuf>,
}

impl Selection {
    fn ttl(&self) -> Option<TtlPolicy> {
        self.ttl.map(|flag| match flag {
            TtlFlag::Keep => TtlPolicy::Keep,
            TtlFlag::Drop => TtlPolicy::Drop,
        })
    }

    /// Connects to the kinds of keys that a flag selects, or else to those that `range` has. There is at least one.
    async fn connect(&self, site: &Site, range: &KeyRange) -> Result<Vec<(Kind, Dataset)>, anyhow::Error> {
        let first = connect(site, !self.kind.raw).await?;
        let kinds = self.kind.kinds(first.pd(), site.options.api != Api::V1).await?;
        match kinds[..] {
            [kind] if (kind == Kind::Txn) == first.is_txn() => return Ok(vec![(kind, first)]),
            [kind] => return Ok(vec![(kind, connect(site, false).await?)]),
            _ => {}
        }
        let raw = connect(site, false).await?;
        let has_raw = has_keys(&raw, range)
            .await
            .context("look for raw keys; pass --txn to leave them out")?;
        let has_txn = !has_raw
            || has_keys(&first, range)
                .await
                .context("look for transactional keys; pass --raw to leave them out")?;
        let found = [has_txn.then_some((Kind::Txn, first)), has_raw.then_some((Kind::Raw, raw))];
        Ok(found.into_iter().flatten().collect())
    }
}

impl SourceArgs {
    pub fn site(&self, global: &crate::Args, keyspace: Option<&str>) -> anyhow::Result<Site> {
        let profile = self.from_profile.as_ref().map(Profile::load).transpose();
        let profile = profile.context("check --from-profile")?;
        let (profile, addresses) = (profile.as_ref(), self.from.as_ref());
        let endpoints = addresses.map(|all| all.split(',').map(|address| address.trim().to_owned()).collect());
        let [ca, certificate, key] = [&self.from_ca_path, &self.from_cert_path, &self.from_key_path]
            .map(|flag| flag.clone().or_else(|| Some(profile?.path.clone())));
        Ok(Site {
            endpoints: endpoints
                .or_else(|| Some(profile?.endpoints.clone()))
                .expect("clap requires one of them"),
            options: ClientOptions {
                api: crate::api(keyspace.or_else(|| profile?.keyspace.as_deref())),
                tls: crate::tls_options(&ca, &certificate, &key),
                deadline: global.timeout.0,
                ..ClientOptions::default()
            },
            timings: global.timings,
        })
    }
}

/// Prints notices to standard error, with a progress bar for each scan.
pub fn print_notices() -> impl Fn(Notice) {
    let bars = RefCell::new([None, None]);
    move |notice| match notice {
        Notice::Scanning { is_txn, progress } => {
            let mut bars = bars.borrow_mut();
            let start = || (Progress::start(progress.phase.to_owned(), progress.total as usize), 0);
            let (bar, bytes) = bars[usize::from(is_txn)].get_or_insert_with(start);
            bar.add_bytes(progress.bytes - std::mem::replace(bytes, progress.bytes));
            bar.set(progress.done as usize);
        }
        Notice::ScanEnded { is_txn } => bars.borrow_mut()[usize::from(is_txn)] = None,
        notice => eprintln!("{notice}"),
    }
}

pub fn comparison_fields(comparison: &Comparison) -> Vec<Field> {
    vec![
        ("source_pairs", comparison.source.pairs.into()),
        ("target_pairs", comparison.target.pairs.into()),
        ("source_checksum", format!("{:016x}", comparison.source.checksum).into()),
        ("target_checksum", format!("{:016x}", comparison.target.checksum).into()),
        ("expired", comparison.expired.into()),
        ("differences", comparison.differences.into()),
    ]
}

fn totals_fields(totals: Totals, started: MonoTime) -> Vec<Field> {
    let seconds = MonoTime::now().since(started).as_millis() as f64 / 1000.0;
    vec![
        ("pairs", totals.pairs.into()),
        ("bytes", totals.bytes.into()),
        ("seconds", seconds.into()),
    ]
}

/// The time by which a cluster's keys expire. This machine's clock may differ.
#[derive(Clone, Copy)]
struct Clock {
    time: WallTime,
    read_at: MonoTime,
}

impl Clock {
    async fn of(cluster: &Dataset) -> Result<Clock, client::Error> {
        let time = cluster.expiry_clock().await?.time_of(cluster.pd().timestamp().await?);
        Ok(Clock::at(time))
    }

    fn at(time: WallTime) -> Clock {
        Clock {
            time,
            read_at: MonoTime::now(),
        }
    }

    fn now(self) -> WallTime {
        WallTime(self.time.0 + MonoTime::now().since(self.read_at).as_millis() as u64)
    }
}

/// Also reads TiKV's TTL setting from its status ports.
async fn connect(site: &Site, is_txn: bool) -> Result<Dataset, client::Error> {
    let mut dataset = Dataset::connect(site, is_txn).await?;
    dataset.set_low_priority();
    if dataset.supports_ttl().await?.is_none() {
        dataset.tikv_has_ttl = crate::tikv::has_ttl(dataset.pd()).await?;
    }
    Ok(dataset)
}
