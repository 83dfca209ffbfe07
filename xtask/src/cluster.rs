//! `cluster`: chaos on real processes, real files and networks, real power cuts and full disks.

use anyhow::Result;
use clap::Subcommand;

use crate::stage::Report;
use crate::system;
use crate::workspace;

/// Chaos on real processes: `kill -9`, power cuts, full disks, broken networks, stores that come and go, all
/// under load; then every acknowledged write must be there.
///
/// These are the long runs of the tests in `crates/server/tests`; their short forms are part
/// of `cargo xtask test`. Each prints what it did and ends with a line per goal; exit code 1 if a
/// write was lost or a goal missed.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    #[command(subcommand)]
    chaos: Chaos,
    /// Keep data in RocksDB in place of the default engine. It is compiled first, which takes long (docs/engine.md).
    #[arg(long, global = true)]
    rocksdb: bool,
}

#[derive(Subcommand)]
enum Chaos {
    /// Kill a store's process with SIGKILL under load, again and again.
    Kill9 {
        /// How many kills.
        #[arg(long, default_value_t = 100)]
        kills: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Cut the power of a store's disk under load: an ext4 image on a loop device, shut down without flushing its journal.
    ///
    /// Wants root and loop devices; says so and fails where it cannot have them.
    PowerCut {
        /// How many cuts.
        #[arg(long, default_value_t = 50)]
        cuts: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Fill a store's disk under load: it must end with one clear line, and go on once there is room again.
    ///
    /// Wants root and loop devices; says so and fails where it cannot have them.
    DiskFull {
        /// How often.
        #[arg(long, default_value_t = 20)]
        times: u32,
        #[command(flatten)]
        common: Common,
    },
    /// Clients move money between accounts while a random store or the placement driver is killed, again and again: no money
    /// may be lost, and no lock may stay.
    Bank {
        /// How long, in seconds.
        #[arg(long, default_value_t = 600)]
        seconds: u32,
        /// Time from one kill to the next.
        #[arg(long, default_value_t = 10_000)]
        kill_every_ms: u32,
        /// Build without optimisation, as the tests do.
        #[arg(long)]
        dev: bool,
    },
    /// Write a transaction that no store may hold in memory: it must be whole, its locks kept alive, and the stores' memory bounded.
    LargeTxn {
        /// Its size, in MiB.
        #[arg(long, default_value_t = 1024)]
        mib: u32,
        /// Build without optimisation, as the tests do.
        #[arg(long)]
        dev: bool,
    },
    /// Three stores become five and three again, under load: no request may fail, and none may wait much longer than when
    /// nothing moves.
    Elastic {
        /// How long to measure while nothing moves, before, between and after, in seconds.
        #[arg(long, default_value_t = 20)]
        quiet_seconds: u32,
        /// Data that moves, in MiB; there are three copies of it.
        #[arg(long, default_value_t = 512)]
        data_mib: u32,
        /// Build without optimisation, as the tests do.
        #[arg(long)]
        dev: bool,
    },
    /// Five stores and three placement drivers, each in a network namespace of its own, under load, while one thing after the
    /// other goes wrong: partitions, loss, delay, little bandwidth or CPU, processes that stand still or are killed.
    ///
    /// Wants root, iproute2 and nftables. All that is made goes with the run.
    Network {
        /// How long, in seconds.
        #[arg(long, default_value_t = 1200)]
        seconds: u32,
        /// Draws what goes wrong, and where; told by each run.
        #[arg(long)]
        seed: Option<u32>,
        /// Build without optimisation, as the tests do.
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
    /// Build without optimisation, as the tests do.
    #[arg(long)]
    dev: bool,
}

pub fn run(args: &Args) -> Result<bool> {
    match args.chaos {
        Chaos::Network { .. } => system::ensure_network()?,
        _ => system::ensure()?,
    }
    let (name, dev, variables) = match &args.chaos {
        Chaos::Kill9 { kills: n, common } => ("kill9", common.dev, common.variables("FERRITE_CHAOS_KILLS", *n, SERVED_MIB)),
        Chaos::PowerCut { cuts: n, common } => (
            "power_cut",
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
        Chaos::Network { seconds, seed, dev } => {
            let seed = seed.map(|seed| ("FERRITE_CHAOS_SEED", seed));
            let seconds = ("FERRITE_CHAOS_NETWORK_SECONDS", *seconds);
            ("network::network", *dev, std::iter::once(seconds).chain(seed).collect())
        }
    };
    let tests = match args.chaos {
        Chaos::LargeTxn { .. } => "txn_client",
        _ => "chaos",
    };
    let mut test = workspace::cargo(&["test", "--locked", "--package", "ferrite-server", "--test", tests]);
    if !dev {
        test.arg("--release");
    }
    if args.rocksdb {
        let config = workspace::root().join("crates/server/tests/rocksdb.toml");
        test.args(["--features", "rocksdb"]).env("FERRITE_TEST_CONFIG", config);
    }
    test.args(["--", "--exact", "--include-ignored", "--nocapture", name]);
    if let Some((_, mib)) = variables.iter().find(|(name, mib)| *name == PRELOAD && *mib > 0) {
        eprintln!("{mib} MiB are loaded first, which takes a while");
    }
    test.envs(variables.into_iter().map(|(variable, value)| (variable, value.to_string())));
    let mut report = Report::new("cluster");
    report.command(name, &mut test);
    Ok(report.finish())
}

impl Common {
    /// What the tests are told through the environment.
    fn variables(&self, variable: &'static str, count: u32, preload_mib: u32) -> Vec<(&'static str, u32)> {
        vec![(variable, count), (PRELOAD, self.preload_mib.unwrap_or(preload_mib))]
    }
}
