//! `ferrite-bench ycsb`: YCSB's core workloads on client-go, on several systems in one run.
//!
//! A *case* loads one data set and runs a list of steps on it. In each round, every system runs the case on a new cluster.
//! Only one cluster runs at a time, so that one system's compactions do not slow down another. With `--slice`, all clusters
//! stay up for all rounds of a case, and alternate within each step.

mod alias;
mod case;
mod trial;

use std::ops::Range;

use anyhow::{Result, ensure};

pub use self::alias::Alias;
use self::case::Case;
use self::trial::{Subject, Trial};
use crate::compare::results::{Method, Results};
use crate::compare::{self, External, generator, slices};
use crate::spread;

/// Uniform keys make most reads miss the cache, and decrypt a block.
const ENCRYPTION_CASE: &str = "size=2560MiB,keys=uniform,run=c+b+a+e+put";

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(
    subcommand_value_name = "ALIAS",
    subcommand_help_heading = "Aliases",
    disable_help_subcommand = true
)]
pub struct Args {
    #[command(subcommand)]
    alias: Option<Alias>,
    /// A data set and its steps, such as `api=txn,value=100B,size=1GiB,run=c+f/fair+footprint`. Repeatable.
    ///
    ///   api      raw (default) or txn
    ///   value    the size of a value (1KiB)
    ///   size     the size of all keys and values (100MiB)
    ///   keys     zipfian (default) or uniform
    ///   stores   1 (default) or 3
    ///   regions  exactly this many regions, with balanced leaders (default: regions split as usual)
    ///   memory   a limit for the memory and the page cache of the only store; requires root
    ///   clients  replaces --clients for this case
    ///   tls, encryption  on or off (default); encryption is at rest
    ///   run      the steps after the load (c+b+a+f+d+e+put):
    ///     a, b, c      reads with 50%, 5% and no updates
    ///     d, e         reads of recent records, and short scans, each with 5% inserts
    ///     f            half reads, half read-modify-writes
    ///     put          inserts of single keys
    ///     scan         short scans without inserts
    ///     hot          pessimistic transactions on 16 keys in each of two regions
    ///     head         reads of the first item of a queue
    ///     consume      writes and deletes 50,000 items at the head of that queue
    ///     overwrite    loads every record again; `overwrite/3` does so three times
    ///     compact      runs `ferrite ctl data compact`
    ///     idle         CPU time and thread sleeps per second without requests
    ///     footprint    memory, disk, write amplification and start time
    ///     slow-leader  five puts while the leader's syncs take 300 ms longer; requires stores=3,regions=1
    ///     uncached     keeps the SSTs out of the page cache in all later steps
    ///
    /// Transactions are optimistic and use 1PC where possible. After a workload, `/pessimistic` or
    /// `/fair` selects locking, and `/async` or `/2pc` the commit protocol. TiDB uses fair locking.
    ///
    /// A workload runs in a closed loop. `put/5000` instead offers 5,000 operations per second, and
    /// `put+put/paced` offers half the rate that the baseline has reached in the earlier step.
    #[arg(long = "case", verbatim_doc_comment, default_values = case::DEFAULTS)]
    #[arg(default_value_if("encryption", "true", ENCRYPTION_CASE))]
    cases: Vec<Case>,
    /// Number of clients, which is the most operations in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    clients: u64,
    /// The size of the keys and values in flight. Loads and scans of large values get fewer clients, and loads smaller batches.
    #[arg(long, default_value = "8MiB")]
    bytes_in_flight: base::ByteSize,
    /// Duration of each workload in each round.
    #[arg(long, default_value = "6s")]
    duration: base::TimeSpan,
    /// Duration of the warm-up before each workload [default: a quarter of --duration].
    #[arg(long)]
    warm_up: Option<base::TimeSpan>,
    /// The longest wait for the servers to become idle, after a load and before `idle` and `footprint`.
    #[arg(long, default_value = "2m")]
    settle: base::TimeSpan,
    /// Compare this build with a grant for the client's keys, and without any. Both use TLS.
    #[arg(long, conflicts_with_all = ["baseline", "builds", "pd"])]
    grants: bool,
    /// Compare this build with and without encryption at rest. The default case then has ten times the data of the cache.
    #[arg(long, conflicts_with_all = ["baseline", "builds", "pd", "grants"])]
    encryption: bool,
    /// Stop the servers with SIGTERM after each case, so that an instrumented binary writes its profile.
    #[arg(long)]
    graceful_stop: bool,
    #[command(flatten)]
    slices: slices::Args,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    generator: generator::Args,
    #[command(flatten)]
    common: compare::Args,
    #[command(flatten)]
    external: External,
}

pub fn run(args: &Args) -> Result<()> {
    match &args.alias {
        Some(alias) => run_alias(alias),
        None => compare::run(run_cases("ycsb", args)),
    }
}

pub fn run_alias(alias: &Alias) -> Result<()> {
    let (name, args) = alias.expand()?;
    compare::run(run_cases(name, &args))
}

async fn run_cases(name: &str, args: &Args) -> Result<()> {
    ensure!(
        !args.encryption || args.cases.iter().all(|case| !case.is_encrypted),
        "--encryption needs an unencrypted baseline: remove encryption=on from the case"
    );
    let (name, mut systems) = if args.grants {
        ("ycsb-grants", args.common.systems_with_and_without_grants().await?)
    } else if args.encryption {
        ("ycsb-encryption", args.common.systems_with_and_without_encryption().await?)
    } else {
        (name, args.common.systems(Some(&args.external)).await?)
    };
    args.slices.add_control(&mut systems);
    let mut results = Results {
        is_sliced: args.slices.slice.is_some(),
        ..Results::new(args.common.prepare()?, &systems, &args.method)
    };
    let (mut report, first) = (String::new(), results.baseline().unwrap_or(0));
    for (number, case) in args.cases.iter().enumerate() {
        eprintln!("{case}");
        let mut peaks = Vec::new();
        for (indices, rounds) in trials(args.slices.slice.is_some(), args.method.rounds, systems.len(), first) {
            let mut subjects = Vec::new();
            for index in indices {
                if systems[index].is_external() && (case.has_tls || case.is_encrypted) {
                    eprintln!("skipping the running cluster, because the benchmark cannot set its TLS or encryption");
                } else {
                    subjects.push(Subject::start(args, case, number, index, &systems[index]).await?);
                }
            }
            if subjects.is_empty() {
                continue;
            }
            let trial = Trial {
                args,
                case,
                rounds,
                results: &mut results,
                peaks: &mut peaks,
                subjects,
                suffix: String::new(),
            };
            let outcome = trial.run().await;
            report = results.save(&args.common.out, name)?;
            outcome?;
        }
    }
    print!("{report}");
    Ok(())
}

/// Returns the systems and the rounds of each trial of a case. The system `first` leads the first trial.
fn trials(is_sliced: bool, rounds: usize, systems: usize, first: usize) -> Vec<(Vec<usize>, Range<usize>)> {
    if is_sliced {
        return vec![(spread::order(first, systems).collect(), 0..rounds)];
    }
    let in_turn = |round: usize| spread::order(first + round, systems).map(move |index| (vec![index], round..round + 1));
    (0..rounds).flat_map(in_turn).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::compare::cluster;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn aliases_have_their_own_options() {
        let alias = |line: &str| Command::try_parse_from(line.split(' ')).map(|command| command.args.alias);
        assert!(matches!(
            alias("ycsb kv --only floor,echo --clients 1,2"),
            Ok(Some(Alias::Kv(_)))
        ));
        assert!(matches!(alias("ycsb txn --only 2PC --no-etcd"), Ok(Some(Alias::Txn(_)))));
        for invalid in ["ycsb --rounds 1 kv", "ycsb kv --case run=a", "ycsb txn --kills 1"] {
            assert!(alias(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn aliases_expand_to_cases() {
        let expand = |line: &str| {
            let command = Command::try_parse_from(format!("ycsb {line} --client-go x").split(' ')).unwrap();
            command.args.alias.unwrap().expand().map(|(_, args)| args)
        };
        let shape = |line: &str| {
            Vec::from_iter(
                expand(line)
                    .unwrap()
                    .cases
                    .iter()
                    .map(|case| (case.clients, case.steps.len())),
            )
        };
        assert_eq!(shape("kv --quick"), [(Some(1), 2), (Some(16), 2), (None, 1)]);
        assert_eq!(shape("txn --clients 8 --no-etcd"), [(Some(8), 4)]);
        assert_eq!(shape("txn --clients 8 --only 2PC"), [(Some(8), 1)]);
        let args = expand("kv --only etcd,ferrite --keys 700 --value-bytes 9 --seconds 0.5 --rounds 2").unwrap();
        assert_eq!((args.cases[0].data.records, args.cases[0].data.value_bytes), (700, 9));
        assert_eq!((args.duration.0.as_millis(), args.method.rounds), (500, 2));
        for invalid in ["kv --only floor", "txn --only etcd", "kv --clients 0"] {
            assert!(expand(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_baseline_runs_first_because_it_sets_the_offered_rates() {
        assert_eq!(trials(true, 5, 3, 1), [(vec![1, 2, 0], 0..5)]);
        let in_turn = [(vec![1], 0..1), (vec![0], 0..1), (vec![0], 1..2), (vec![1], 1..2)];
        assert_eq!(trials(false, 2, 2, 1), in_turn);
    }

    #[test]
    fn encryption_has_a_default_case_of_its_own() {
        let cases = |flags: &[&str]| Command::parse_from([&["ycsb", "--client-go=x"], flags].concat()).args.cases;
        assert_eq!(cases(&[]).len(), case::DEFAULTS.len());
        let [case] = cases(&["--encryption"]).try_into().unwrap();
        assert!(case.data.records * case.data.record_bytes() > 9 * cluster::CACHE_BYTES);
    }
}
