//! `ferrite-bench tenants`: the latency of one tenant while its neighbor sends ten times its rate quota.
//!
//! The measured tenant runs YCSB's workload A on client-go, at a fixed rate. The neighbor starts gets and puts at a fixed rate
//! too, however long they take, so throttling does not reduce what it sends.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use base::MonoTime;
use client::{Api, ClientOptions, Keyspace, RawClient};
use tokio::task::JoinSet;

use crate::compare::cluster::{Cluster, Setup};
use crate::compare::generator::{self, DataSet, Generator, Request};
use crate::compare::security::{Access, CLIENT, NEIGHBOR};
use crate::report::{Goal, Table};
use crate::spread::{self, Spread};

const OVERLOAD: u64 = 10;
const VALUE_BYTES: u64 = 1024;
/// The neighbor gives up on a request after this long, which bounds the requests in flight.
const NEIGHBOR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the neighbor runs before the measurement, so that its queue is full and its quota is divided.
const WARM_UP: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub struct Args {
    /// The `ferrite` binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
    /// Directory for all data, on a real disk. The data is removed afterwards.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Requests per second of the measured tenant, and the quota of its neighbor.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// Duration of each measurement.
    #[arg(long, default_value = "10s")]
    duration: base::TimeSpan,
    /// Number of pairs of measurements.
    #[arg(long, default_value_t = 3, value_parser = spread::rounds_parser())]
    rounds: usize,
    #[command(flatten)]
    generator: generator::Args,
}

/// Returns true if the goal is met.
pub async fn run(args: &Args) -> Result<bool> {
    let setup = Setup {
        access: Access::Tls,
        has_keyspaces: true,
        ..Setup::stores(1)
    };
    let cluster = Cluster::start(&args.ferrite, &setup, &args.dir).await?;
    for name in [CLIENT, NEIGHBOR] {
        cluster.ctl(&["keyspace", "create", name]).await?;
        cluster.ctl(&["grants", "add", name, "write", "--keyspace", name]).await?;
    }
    cluster
        .ctl(&["keyspace", "quota", NEIGHBOR, "--rate", &args.rate.to_string()])
        .await?;
    let flags = [cluster.tls_flags(CLIENT), vec![format!("-keyspace={CLIENT}")]].concat();
    let data = DataSet::of_size(10 << 20, VALUE_BYTES);
    let mut generator = Generator::start_with(&args.generator, &cluster.pd, &flags, &data, 0).await?;
    generator.load(8).await?;
    let options = ClientOptions {
        api: Api::V2(Keyspace::Name(NEIGHBOR.to_owned())),
        tls: cluster.tls_options(NEIGHBOR),
        deadline: NEIGHBOR_TIMEOUT,
        ..ClientOptions::default()
    };
    let neighbor = RawClient::connect(&[&cluster.pd], options).await?;

    let request = Request {
        clients: 8,
        seconds: args.duration.0.as_secs_f64(),
        rate: args.rate as f64,
        ..Request::new("a")
    };
    let (mut normal, mut disturbed, mut served) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..args.rounds {
        // In its normal state, the neighbor sends half of its quota.
        for (rate, p99s) in [(args.rate.div_ceil(2), &mut normal), (args.rate * OVERLOAD, &mut disturbed)] {
            let measured = async {
                tokio::time::sleep(WARM_UP).await;
                generator.run(request).await
            };
            let (reply, per_second) = tokio::join!(measured, send(&neighbor, rate, WARM_UP + args.duration.0));
            p99s.push(reply?.p99_us);
            served.push(per_second);
        }
    }
    let mut table = Table::new(&[
        "Neighbor sends per second",
        "Neighbor is served per second",
        "p99 of the tenant, µs",
    ]);
    for (at, (rate, p99s)) in [(args.rate.div_ceil(2), &normal), (args.rate * OVERLOAD, &disturbed)]
        .into_iter()
        .enumerate()
    {
        let served = spread::cell(served.iter().copied().skip(at).step_by(2));
        table.row(vec![rate.to_string(), served, spread::cell(p99s.iter().copied())]);
    }
    let ratios = Spread::of(disturbed.iter().zip(&normal).map(|(disturbed, normal)| disturbed / normal));
    let goal = Goal::at_most(
        "p99 next to an overloading tenant vs normal",
        ratios.map_or(f64::NAN, |ratios| ratios.median),
        2.0,
    );
    println!("{}\n{}", table.markdown(), goal.line());
    Ok(goal.is_met())
}

/// Starts `rate` requests per second for `duration`. Returns how many succeeded per second.
async fn send(client: &RawClient, rate: u64, duration: Duration) -> f64 {
    let (start, mut requests, mut sent, mut served) = (MonoTime::now(), JoinSet::new(), 0_u64, 0_u64);
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    while MonoTime::now().since(start) < duration {
        ticks.tick().await;
        while (sent as f64) < MonoTime::now().since(start).as_secs_f64() * rate as f64 {
            let (client, key, is_put) = (client.clone(), format!("{:04}", sent / 2 % 1000), sent % 2 == 0);
            requests.spawn(async move {
                if is_put {
                    client.put(key, vec![7; VALUE_BYTES as usize]).await.is_ok()
                } else {
                    client.get(key).await.is_ok()
                }
            });
            sent += 1;
        }
        while let Some(outcome) = requests.try_join_next() {
            served += u64::from(matches!(outcome, Ok(true)));
        }
    }
    requests.join_all().await;
    served as f64 / duration.as_secs_f64()
}
