//! The `migrate` command, which converts the raw records of a Ferrite pool, and what the configuration says about their owners.
//! [`redis_model::migrate`] explains the conversion.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use bytes::Bytes;
use chassis::Configuration as _;
use redis_model::migrate::{self, Conversion, Finding, Left, Ownership};

use crate::config::{Backend, Config, Layout, PoolConfig};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file (TOML). It must list all pools whose prefixes overlap with this pool's.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The name of the pool.
    #[arg(long, value_name = "NAME")]
    pool: String,
    /// Also convert the records that another pool with an overlapping prefix may own, or another application if the pool has no
    /// prefix. Their owner loses them.
    #[arg(long)]
    take_ambiguous: bool,
    /// Which value to keep if a key has both a raw record and a different converted value. The other one is deleted.
    #[arg(long, value_name = "VALUE")]
    prefer: Option<Prefer>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Prefer {
    Raw,
    Converted,
}

/// Converts a pool. The exit code is 1 if it still cannot be served.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (name, path) = (&args.pool, args.config.display());
    let config = Config::load(&args.config).map_err(anyhow::Error::msg)?;
    let errors = config.validate();
    anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));
    let mut pools = config.pools.iter();
    let pool = pools.find(|pool| pool.name == *name && pool.backend == Backend::Ferrite);
    let pool = pool.with_context(|| format!("{path} has no Ferrite pool named {name:?}"))?;
    anyhow::ensure!(
        pool.ferrite_layout == Layout::Auto,
        "pool {name:?} has ferrite-layout = \"raw\", so it would not read converted keys: remove that line from {path} first"
    );
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (conversion, remarks) = runtime.block_on(convert(args, pool, &config.pools))?;
    let code = chassis::cli::print(&summary(&conversion))?;
    remarks.iter().for_each(|remark| eprintln!("{remark}"));
    Ok(if remarks.is_empty() { code } else { ExitCode::from(1) })
}

/// Returns the prefixes under which raw records are not those of `own`: the configured ones, and the longer prefixes of the pools
/// that store raw records.
pub(crate) fn foreign_prefixes(own: &PoolConfig, pools: &[PoolConfig]) -> Vec<Bytes> {
    let is_inside = |other: &&PoolConfig| other.ferrite_layout == Layout::Raw && other.prefix().len() > own.prefix().len();
    let inside = neighbours(own, pools)
        .filter(is_inside)
        .map(|other| other.prefix().to_owned());
    own.ferrite_foreign_prefixes
        .iter()
        .cloned()
        .chain(inside)
        .map(Bytes::from)
        .collect()
}

/// Returns why a pool cannot be served after this finding, and what to do.
pub(crate) fn refusal(pool: &str, finding: Finding) -> Option<String> {
    let command = format!("`ferrite-cache-proxy migrate --config FILE --pool {pool}`");
    match finding {
        Finding::NoRecords => None,
        Finding::Records => Some(format!(
            "pool {pool:?} has raw records that are not converted: stop all of its proxies and run {command}. If the records \
             belong to another pool or application, list their prefixes in ferrite-foreign-prefixes instead"
        )),
        Finding::TooManyForeign => Some(format!(
            "pool {pool:?} has too many raw records of another application under its prefix to check whether it has any of its \
             own: list that application's prefixes in ferrite-foreign-prefixes"
        )),
    }
}

/// Returns what was converted, and a line for each reason why the pool still cannot be served.
async fn convert(args: &Args, pool: &PoolConfig, pools: &[PoolConfig]) -> anyhow::Result<(Conversion, Vec<String>)> {
    let options = crate::ferrite::Backend::of(pool, pools, None).database_options().await?;
    let options = options.ok_or(redis_model::Error::NoTransactions)?;
    // Raw records require API V1.
    if options.client.api != client::Api::V1 {
        return Ok(Default::default());
    }
    let foreign = foreign_prefixes(pool, pools);
    for prefix in &foreign {
        eprintln!(
            "note: skipping the raw records under \"{}\", which belong to others",
            prefix.escape_ascii()
        );
    }
    let ownership = Ownership {
        foreign: foreign.clone(),
        ambiguous: if args.take_ambiguous {
            Vec::new()
        } else {
            ambiguous_prefixes(pool, pools)
        },
    };
    let prefer = args.prefer.map(|prefer| match prefer {
        Prefer::Raw => migrate::Prefer::Raw,
        Prefer::Converted => migrate::Prefer::Converted,
    });
    let unfinished = "the conversion is unfinished and has lost nothing; repeat the command to complete it";
    let conversion = migrate::convert(options.clone(), ownership, prefer)
        .await
        .context(unfinished)?;
    let mut remarks = remarks(&conversion, pool);
    if remarks.is_empty() {
        remarks.extend(refusal(
            &pool.name,
            migrate::check(options, foreign).await.context(unfinished)?,
        ));
    }
    Ok((conversion, remarks))
}

fn summary(conversion: &Conversion) -> String {
    let mut text = format!("converted {} keys\n", conversion.converted);
    for (count, kind) in [(conversion.expired, "expired"), (conversion.superseded, "superseded")] {
        text.extend((count > 0).then(|| format!("deleted {count} {kind} records\n")));
    }
    text
}

fn remarks(conversion: &Conversion, pool: &PoolConfig) -> Vec<String> {
    let ambiguous = if pool.prefix().is_empty() {
        "that another pool or application may own, because the pool has no ferrite-prefix. List the prefixes of all others in \
         ferrite-foreign-prefixes, and repeat the command with --take-ambiguous"
    } else {
        "that another pool may own, because one ferrite-prefix starts with the other. Migrate the pool that owns them with \
         --take-ambiguous, and then the other one. If their owner keeps raw records, list them in ferrite-foreign-prefixes instead"
    };
    let conflicting = "whose keys already have a different converted value. Repeat the command with --prefer raw to keep the \
                       records' values, which proxies up to release 0.6.0 served, or with --prefer converted to keep the others";
    let changed = "that were written during the conversion. Stop all proxies of the pool, and repeat the command";
    let remark = |(Left { count, first }, reason): (&Left, &str)| {
        (*count > 0).then(|| format!("left {count} records, such as \"{}\", {reason}", first.escape_ascii()))
    };
    let left = [
        (&conversion.ambiguous, ambiguous),
        (&conversion.conflicting, conflicting),
        (&conversion.changed, changed),
    ];
    left.into_iter().filter_map(remark).collect()
}

/// Returns the prefixes under which a raw record may or may not be one of `own`. Pools with the same prefix and layout share their
/// keys. Without a prefix, any application can own a record.
fn ambiguous_prefixes(own: &PoolConfig, pools: &[PoolConfig]) -> Vec<Bytes> {
    let is_separate =
        |other: &&PoolConfig| other.ferrite_prefix != own.ferrite_prefix || other.ferrite_layout != own.ferrite_layout;
    let others = neighbours(own, pools)
        .filter(is_separate)
        .map(|other| other.prefix().to_owned().into());
    others.chain(own.prefix().is_empty().then(Bytes::new)).collect()
}

/// Returns the pools in the same cluster whose raw records can have the same keys as those of `own`.
fn neighbours<'a>(own: &'a PoolConfig, pools: &'a [PoolConfig]) -> impl Iterator<Item = &'a PoolConfig> {
    pools.iter().filter(|other| own.overlaps(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(prefix: &str, server: &str, ferrite_layout: Layout) -> PoolConfig {
        PoolConfig {
            backend: Backend::Ferrite,
            servers: vec![server.into()],
            ferrite_prefix: Some(prefix.into()),
            ferrite_layout,
            ..PoolConfig::default()
        }
    }

    #[test]
    fn only_nested_prefixes_in_one_cluster_overlap() {
        let pools = [
            ("app", "a:1"),
            ("app", "a:1"),
            ("app2", "a:1"),
            ("web", "a:1"),
            ("app3", "b:1"),
            ("", "c:1"),
        ];
        let pools = pools.map(|(prefix, server)| pool(prefix, server, Layout::Auto));
        assert_eq!(ambiguous_prefixes(&pools[0], &pools), ["app2"]);
        assert_eq!(ambiguous_prefixes(&pools[2], &pools), ["app", "app"]);
        assert!(ambiguous_prefixes(&pools[4], &pools).is_empty());
        assert_eq!(ambiguous_prefixes(&pools[5], &pools), [""]);
        assert!(foreign_prefixes(&pools[0], &pools).is_empty());
    }

    #[test]
    fn a_raw_pool_owns_its_records_only_if_its_prefix_is_longer() {
        let own = pool("app", "a:1", Layout::Auto);
        let pools = [("a", "a:1"), ("app", "a:1"), ("app2", "a:1"), ("app3", "b:1")];
        let pools = pools.map(|(prefix, server)| pool(prefix, server, Layout::Raw));
        assert_eq!(foreign_prefixes(&own, &pools), ["app2"]);
        assert_eq!(ambiguous_prefixes(&own, &pools), ["a", "app", "app2"]);
    }
}
