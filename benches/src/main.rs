//! `ferrite-bench`: the demo and whole-system benchmarks, started by `cargo xtask demo` and `cargo xtask bench`.
//!
//! Each ends with one line per goal. The exit code is 1 if a required goal is missed, and 2 if the measurement failed.

mod apply;
mod backup;
mod cache_proxy;
mod clients;
mod cluster;
mod compare;
mod copr;
mod cost;
mod database;
mod demo;
mod disk;
mod engine;
mod entry;
mod feed;
mod growth;
mod idle;
mod interfaces;
mod large;
mod load;
mod process;
mod record;
mod report;
mod route;
mod spread;
mod sql;
mod sustained;
mod tenants;
mod train;
mod tso;
mod values;
mod volume;
mod ycsb;

use std::process::ExitCode;

use clap::Parser;

#[derive(Parser)]
#[command(name = "ferrite-bench", version, about = "Whole-system benchmarks of Ferrite")]
enum Bench {
    /// Measure the YCSB workloads and the cost of stored data, compared with an older build or another cluster.
    Ycsb(ycsb::Args),
    /// Measure sysbench, TPC-C and analytic scans through TiDB, compared with an older build or another cluster.
    Sql(sql::Args),
    /// Count the instructions, allocations, syncs and messages of fixed operations, or check them against their baseline.
    Cost(cost::Args),
    /// Check that the same work costs the same with ten times the data, regions, versions, stores and tenants.
    Growth(growth::Args),
    /// Serve verified load from ten times more data than memory, through a repair, restarts, a backup, a deletion and a restore.
    Large(large::Args),
    /// Measure each second of minutes of writes, with the causes of slow seconds, compared with an older build and RocksDB.
    Sustained(sustained::Args),
    /// Measure the bytes that bulk loads write to a device, their space, and the CPU time of loads and reads. Requires root.
    Disk(disk::Args),
    /// Measure the latency of steady writes on a cloud volume, during backups and Raft snapshots. Requires root.
    DiskLatency(disk::latency::Args),
    /// Measure the latency of one tenant while another sends ten times its rate quota.
    Tenants(tenants::Args),
    /// Write one build's results of earlier runs into the benchmark page.
    Record(record::Args),
    /// Measure the storage engines: loads, synced batches, gets, seeks, scans, memory and disk use.
    Engine(engine::Args),
    // `kv` and `txn` are aliases of `ycsb kv` and `ycsb txn`.
    #[command(flatten)]
    YcsbAlias(ycsb::Alias),
    /// Measure the CPU time per row of pushed-down queries, compared with a bare scan, unistore and DuckDB.
    Copr(copr::Args),
    /// Measure timestamp throughput with one and three PD members.
    Tso(tso::Args),
    /// Measure the server CPU that an entry port adds to gets, puts and transactions.
    Entry(entry::Args),
    /// Measure the CPU, memory and restart time of thousands of idle regions.
    Idle(idle::Args),
    /// Measure the latency of watches, and what feeds cost writers, an idle cluster and a registration.
    Feed(feed::Args),
    /// Measure a hot counter and conditional puts as atomic batches, compared with transactions.
    Apply(apply::Args),
    /// Measure every call that the manual teaches through every interface, compared with PostgreSQL and etcd.
    Interfaces(interfaces::Args),
    #[command(hide = true)]
    InterfacesDriver(interfaces::DriverArgs),
    /// Measure each binding's overhead, and compare the Rust client with tikv-client.
    Clients(clients::Args),
    /// Measure the cache proxy's latency and throughput, compared with nutcracker.
    CacheProxy(cache_proxy::Args),
    /// Measure the cache proxy on DPDK, compared with kernel sockets on the same veth.
    CacheProxyDpdk(cache_proxy::dpdk::Args),
    /// Measure backup and restore, compared with zstd and batch puts.
    Backup(backup::Args),
    /// Send every common kind of request, to train a server for profile-guided optimization.
    Train(train::Args),
    Demo(demo::Args),
}

fn main() -> ExitCode {
    let done = match Bench::parse() {
        Bench::Ycsb(args) => ycsb::run(&args).map(|()| true),
        Bench::Sql(args) => compare::run(sql::run(&args)).map(|()| true),
        Bench::Cost(args) => compare::run(cost::run(&args)),
        Bench::Growth(args) => compare::run(growth::run(&args)),
        Bench::Large(args) => compare::run(large::run(&args)).map(|()| true),
        Bench::Sustained(args) => compare::run(sustained::run(&args)).map(|()| true),
        Bench::Disk(args) => compare::run(disk::run(&args)),
        Bench::DiskLatency(args) => compare::run(disk::latency::run(&args)).map(|()| true),
        Bench::Tenants(args) => compare::run(tenants::run(&args)),
        Bench::Record(args) => record::run(&args).map(|()| true),
        Bench::Engine(args) => engine::run(&args),
        Bench::YcsbAlias(alias) => ycsb::run_alias(&alias).map(|()| true),
        Bench::Copr(args) => copr::run(&args).map(|()| true),
        Bench::Tso(args) => tso::run(&args),
        Bench::Entry(args) => entry::run(&args).map(|()| true),
        Bench::Idle(args) => idle::run(&args),
        Bench::Feed(args) => feed::run(&args),
        Bench::Apply(args) => apply::run(&args),
        Bench::Interfaces(args) => interfaces::run(&args),
        Bench::InterfacesDriver(args) => interfaces::drive(&args).map(|()| true),
        Bench::Clients(args) => clients::run(&args),
        Bench::CacheProxy(args) => cache_proxy::run(&args).map(|()| true),
        Bench::CacheProxyDpdk(args) => cache_proxy::dpdk::run(&args).map(|()| true),
        Bench::Backup(args) => backup::run(&args).map(|()| true),
        Bench::Train(args) => compare::run(train::run(&args)).map(|()| true),
        Bench::Demo(args) => demo::run(&args).map(|()| true),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("ferrite-bench: {error:#}");
            ExitCode::from(2)
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn options_do_not_conflict() {
        Bench::command().debug_assert();
    }

    #[test]
    fn released_command_lines_of_kv_and_txn_are_accepted() {
        let shared = "--quick --clients 1,2 --rounds 1 --seconds 0.5 --warm-up-seconds 0.1 --value-bytes 1 --connections 1 \
                      --dir a --out b --ferrite c";
        let kv = "kv --only floor,echo,etcd,ferrite,single,failover --ops get --forms batch --keys 1 --key-bytes 8 \
                  --idle-seconds 1 --kills 1";
        for own in [kv, "txn --no-etcd --only pessimistic"] {
            let parse = |program| Bench::try_parse_from(format!("{program} {own} {shared}").split(' ')).unwrap();
            assert!(matches!(parse("ferrite-bench"), Bench::YcsbAlias(_)));
            assert!(matches!(parse("ferrite-bench ycsb"), Bench::Ycsb(_)));
        }
    }
}
