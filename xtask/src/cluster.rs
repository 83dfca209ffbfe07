//! `cluster`: chaos on real processes, real files and networks, real power cuts and full disks.

mod entry;
mod purges;
mod releases;
mod remedies;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::Subcommand;

use crate::scope::Scope;
use crate::stage::{self, Report};
use crate::test::{docs, output};
use crate::workspace::{self, CLUSTER_TESTS, Profile};
use crate::{needs, system, tools};

/// Run long fault-injection tests on real processes.
///
/// Each test applies load, injects faults, and verifies every acknowledged write. `cargo xtask test`
/// runs short versions of all but `upgrade` and `fixtures`.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    #[command(subcommand)]
    chaos: Chaos,
    /// The seed of the random operations and faults [default: a new one, which is printed].
    #[arg(long, global = true)]
    seed: Option<u32>,
}

#[derive(Subcommand)]
enum Chaos {
    /// Repeatedly kill a store with SIGKILL under load.
    Kill9 {
        /// How many kills.
        #[arg(long, default_value_t = 100)]
        kills: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Cut the power of a store's disk under load: an ext4 image on a loop device, shut down without flushing its journal.
    ///
    /// Requires root and loop devices.
    PowerCut {
        /// How many cuts.
        #[arg(long, default_value_t = 50)]
        cuts: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Fill a store's disk under load. It must stay up and lose no acknowledged write.
    ///
    /// Requires root and loop devices.
    DiskFull {
        /// How many times to fill the disk.
        #[arg(long, default_value_t = 20)]
        times: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Transfer money between accounts while stores and PD are killed. The total must not change.
    Bank {
        /// How long, in seconds.
        #[arg(long, default_value_t = 600)]
        seconds: u32,
        /// Time from one kill to the next.
        #[arg(long, default_value_t = 10_000)]
        kill_every_ms: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
    /// Run serializable transactions and locks through kills, pauses and splits. Only snapshot isolation may show a cycle.
    Isolation {
        /// How many faults.
        #[arg(long, default_value_t = 40)]
        faults: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
    /// Watch the bank and raw keys while processes are killed and regions split and merge. No change may be lost or repeated.
    Watch {
        /// How long, in seconds.
        #[arg(long, default_value_t = 600)]
        seconds: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
    /// Commit a very large transaction and check that the stores' memory stays bounded.
    LargeTxn {
        /// Its size, in MiB.
        #[arg(long, default_value_t = 1024)]
        mib: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
    /// Scale from three stores to five and back under load. No request may fail or stall.
    Elastic {
        /// How long to measure baseline latency at each cluster size, in seconds.
        #[arg(long, default_value_t = 20)]
        quiet_seconds: u32,
        /// The data size before replication, in MiB.
        #[arg(long, default_value_t = 512)]
        data_mib: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
    /// Run all features at once against a model, with overlapping faults, and check availability and the status.
    ///
    /// Covers transactions, raw writes, watches, imports, backups, restores, GC, compactions, splits, merges and moves.
    /// The faults are kills, pauses, partitions, broken links, long outages, full, slow and hung disks, bit flips and old copies of disks.
    /// client-go runs too, and so do gRPC and HTTP clients behind entry ports.
    /// Full disks and partitions require root. See docs/internals/testing.md.
    Everything {
        /// How long, in seconds. API V1 and API V2 run at the same time.
        #[arg(long, default_value_t = 1200)]
        seconds: u32,
        /// Add this many lightly used regions to each cluster.
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=10_000))]
        regions: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
    /// Follow bank transfers with a continuous backup and a standby, through kills, splits and merges, and then lose the source.
    ///
    /// Restores to random times and the promoted standby must equal the source's snapshots.
    Failover {
        /// How many faults.
        #[arg(long, default_value_t = 100)]
        rounds: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
    /// Upgrade a running cluster of each release to this checkout.
    ///
    /// From the previous release, the upgrade is rolling, and every node also goes back. A cluster of an older one must reject a
    /// single new node, and continue after all its nodes were stopped and replaced.
    /// Builds the releases from git once, unless FERRITE_RELEASED names a directory that has them as VERSION/ferrite.
    Upgrade {
        /// Upgrade only from these releases, such as 0.6.0.
        #[arg(value_name = "VERSION")]
        only: Vec<String>,
    },
    /// Write this checkout's data, backups and configuration to tests/releases/VERSION. Run it on the commit of a release.
    Fixtures,
    /// Produce each health condition, do what the status recommends, and require a healthy cluster with all acknowledged writes.
    ///
    /// Runs one case per core. Full disks require root. One case builds the previous release from git once, unless
    /// FERRITE_RELEASED names a directory that has it as VERSION/ferrite.
    Remedies {
        /// Run only the cases whose names contain one of these, such as `disk_full` or `forks`.
        #[arg(value_name = "NAME")]
        only: Vec<String>,
        /// Repeat the cases until this many seconds have passed, or one has failed.
        #[arg(long, default_value_t = 0)]
        seconds: u32,
    },
    /// Run the clients' suites and TiDB through entry ports, from a network namespace that reaches no node's own address.
    ///
    /// The suites kill stores and PD members, each of which is an entry node. Requires root. See docs/internals/testing.md.
    Entry {
        /// Run only these suites.
        #[arg(long, value_enum, value_delimiter = ',')]
        only: Vec<entry::Suite>,
    },
    /// Run the manual's queue and lock in Python, Go and curl while nodes are killed. Each result must commit exactly once.
    ///
    /// The cluster has three nodes, TLS and two tenants, and stands behind HAProxy. See tests/recipes/README.md.
    Recipes,
    /// Purge build caches and thumbnail servers between outages, full disks and restarts. Nothing purged may return.
    ///
    /// Requires root.
    Purges {
        /// How long for each of the two services, in seconds.
        #[arg(long, default_value_t = 600)]
        seconds: u32,
    },
    /// Inject partitions, packet loss, delays, throttling, pauses and kills into five stores and three PD members.
    ///
    /// Each process runs in its own network namespace. Requires root, iproute2 and nftables.
    Network {
        /// How long, in seconds.
        #[arg(long, default_value_t = 1200)]
        seconds: u32,
        /// Use the debug build.
        #[arg(long)]
        dev: bool,
    },
}

/// Tells the tests how much to load.
const PRELOAD: &str = "FERRITE_CHAOS_PRELOAD_MIB";
/// Data with which a store must serve again within 2 s.
const SERVED_MIB: u32 = 1024;

#[derive(clap::Args)]
struct Common {
    /// Data loaded ahead of the first fault, in MiB. Default 1024, but none for `disk-full`.
    #[arg(long)]
    preload_mib: Option<u32>,
    /// Use the debug build.
    #[arg(long)]
    dev: bool,
}

impl Chaos {
    fn needs(&self) -> Vec<needs::Need> {
        let own = match self {
            Chaos::Network { .. } => needs::NETWORK.to_vec(),
            Chaos::PowerCut { .. } | Chaos::DiskFull { .. } | Chaos::Remedies { .. } => needs::DISKS.to_vec(),
            Chaos::Everything { .. } => [needs::DISKS, needs::NETWORK].concat(),
            Chaos::Purges { .. } => purges::needs(),
            _ => Vec::new(),
        };
        [own, needs::of_tests(CLUSTER_TESTS)].concat()
    }

    fn has_seed(&self) -> bool {
        !matches!(
            self,
            Chaos::Upgrade { .. }
                | Chaos::Fixtures
                | Chaos::Recipes
                | Chaos::Remedies { .. }
                | Chaos::Entry { .. }
                | Chaos::LargeTxn { .. }
                | Chaos::Elastic { .. }
        )
    }
}

pub fn run(args: &Args) -> Result<bool> {
    ensure!(
        args.seed.is_none() || args.chaos.has_seed(),
        "this test has a fixed schedule; omit --seed"
    );
    system::ensure_with(&args.chaos.needs())?;
    let (name, dev, variables) = match &args.chaos {
        Chaos::Upgrade { only } => return releases::upgrade(only),
        Chaos::Fixtures => return releases::write_fixtures(),
        Chaos::Recipes => return recipes(),
        Chaos::Purges { seconds } => return purges::run(args, *seconds),
        Chaos::Remedies { only, seconds } => return remedies::run(only, *seconds),
        Chaos::Entry { only } => return entry::run(only),
        Chaos::Kill9 { kills: n, common } => ("kill9", common.dev, common.variables("FERRITE_CHAOS_KILLS", *n, SERVED_MIB)),
        Chaos::PowerCut { cuts: n, common } => (
            "power_cut leader_cut::power_cut",
            common.dev,
            common.variables("FERRITE_CHAOS_CUTS", *n, SERVED_MIB),
        ),
        Chaos::DiskFull { times: n, common } => ("disk_full", common.dev, common.variables("FERRITE_CHAOS_FULL", *n, 0)),
        Chaos::Bank {
            seconds,
            kill_every_ms,
            dev,
        } => {
            let pause = ("FERRITE_CHAOS_BANK_KILL_EVERY_MS", *kill_every_ms);
            ("bank::bank", *dev, vec![("FERRITE_CHAOS_BANK_SECONDS", *seconds), pause])
        }
        Chaos::Isolation { faults, dev } => {
            let variables = vec![("FERRITE_CHAOS_ISOLATION_FAULTS", *faults)];
            ("isolation::isolation", *dev, variables)
        }
        Chaos::Watch { seconds, dev } => ("watch::watch", *dev, vec![("FERRITE_CHAOS_WATCH_SECONDS", *seconds)]),
        Chaos::LargeTxn { mib, dev } => {
            let name = "large::a_large_transaction_is_written_in_bounded_memory";
            (name, *dev, vec![("FERRITE_TXN_LARGE_MIB", *mib)])
        }
        Chaos::Elastic {
            quiet_seconds,
            data_mib,
            dev,
        } => {
            let data = (PRELOAD, *data_mib);
            (
                "elastic::elastic",
                *dev,
                vec![("FERRITE_CHAOS_QUIET_SECONDS", *quiet_seconds), data],
            )
        }
        Chaos::Everything { seconds, regions, dev } => {
            let seconds = ("FERRITE_CHAOS_EVERYTHING_SECONDS", *seconds);
            let regions = ("FERRITE_CHAOS_EVERYTHING_REGIONS", *regions);
            ("everything::api_v1 everything::api_v2", *dev, vec![seconds, regions])
        }
        Chaos::Failover { rounds, dev } => {
            let name = "failover::random_times_and_a_promoted_standby_have_the_exact_total";
            (name, *dev, vec![("FERRITE_CHAOS_FAILOVER_ROUNDS", *rounds)])
        }
        Chaos::Network { seconds, dev } => {
            let seconds = ("FERRITE_CHAOS_NETWORK_SECONDS", *seconds);
            ("network::network", *dev, vec![seconds])
        }
    };
    let module = match args.chaos {
        Chaos::LargeTxn { .. } => "txn_client",
        Chaos::Failover { .. } => "backup",
        _ => "chaos",
    };
    let profile = if dev { Profile::Dev } else { Profile::Release };
    let mut server = workspace::build(profile, &["ferrite-server"]);
    let mut test = workspace::cargo(&["test", "--locked", "--package", CLUSTER_TESTS, "--test", "suite"]);
    // Optimized tests would compile every crate again, because their dependencies have other features than the server's.
    test.args(Profile::Dev.flags())
        .env("FERRITE_BIN", workspace::binary(profile, "ferrite"));
    stage::must(&mut server)?;
    test.args(["--", "--exact", "--include-ignored", "--nocapture"])
        .args(name.split(' ').map(|name| format!("{module}::{name}")));
    if matches!(args.chaos, Chaos::PowerCut { .. }) {
        // The single store's restarts have a time limit, so the cluster's load must not run beside them.
        test.arg("--test-threads=1");
    }
    if let Some((_, mib)) = variables.iter().find(|(name, mib)| *name == PRELOAD && *mib > 0) {
        eprintln!("{mib} MiB are loaded first, which takes a while");
    }
    test.envs(variables.into_iter().map(|(variable, value)| (variable, value.to_string())));
    if matches!(args.chaos, Chaos::Everything { .. }) {
        test.env("FERRITE_CHAOS_GO_CLIENT", build_go_client()?);
    }
    let mut report = Report::new("cluster");
    if args.chaos.has_seed() {
        let seed = crate::seed::choose(&mut report, args.seed.map(u64::from));
        test.env("FERRITE_CHAOS_SEED", seed.to_string());
    }
    output::stage(&mut report, name, &mut test);
    Ok(report.finish())
}

/// Builds the program that runs client-go and checks its histories, and returns its path.
fn build_go_client() -> Result<PathBuf> {
    let program = workspace::target().join("ecosystem/histories");
    let mut build = Command::new(tools::go()?);
    // Stamping the version fails in a checkout that belongs to another user.
    build.args(["build", "-buildvcs=false"]);
    build.arg("-o").arg(&program).arg("./histories");
    stage::must(build.current_dir(workspace::root().join("tests/ecosystem/go")))?;
    Ok(program)
}

fn recipes() -> Result<bool> {
    system::ensure_with(&[needs::HAPROXY])?;
    let mut report = Report::new("cluster");
    docs::build_and_run(&mut report, &["tests/recipes/README.md".to_owned()], &Scope::default())?;
    Ok(report.finish())
}

impl Common {
    /// What the tests are told through the environment.
    fn variables(&self, variable: &'static str, count: u32, preload_mib: u32) -> Vec<(&'static str, u32)> {
        vec![(variable, count), (PRELOAD, self.preload_mib.unwrap_or(preload_mib))]
    }
}
