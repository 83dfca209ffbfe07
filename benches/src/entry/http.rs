//! The server CPU of a get over HTTP, beside the same get over gRPC. Each takes a timestamp and reads a transactional key.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use client::{ClientOptions, TxnClient, TxnOptions};
use test_cluster::Cluster;

use super::{Args, KEYS, VALUE, WARM_UP};
use crate::report::{Goal, Table};
use crate::spread::{self, Spread};

/// The goal for the CPU time over HTTP, as a multiple of that over gRPC.
const RATIO_MAX: f64 = 2.0;

#[derive(Clone)]
enum Route {
    /// Each caller has its own HTTP/1.1 connection to this address.
    Http(String),
    Grpc(TxnClient),
}

pub async fn compare(args: &Args, cluster: &Cluster, entry: &str) -> Result<()> {
    let mut routes = vec![("http", Route::Http(entry.to_owned()))];
    for (name, batch_commands) in [("unary", false), ("batched", true)] {
        let options = ClientOptions {
            batch_commands,
            ..ClientOptions::default()
        };
        let client = TxnClient::connect(&[entry], options).await?;
        let pairs = (0..KEYS).map(|key| (key.to_string().into(), Some(VALUE.into())));
        client.write(pairs.collect(), TxnOptions::default()).await?;
        routes.push((name, Route::Grpc(client)));
    }
    let mut micros = vec![Vec::new(); routes.len()];
    for at in (0..args.rounds).flat_map(|round| spread::order(round, routes.len())) {
        load(args, &routes[at].1, WARM_UP).await?;
        let before = cluster.cpu();
        let gets = load(args, &routes[at].1, Duration::from_secs(args.seconds)).await?;
        micros[at].push((cluster.cpu() - before).as_secs_f64() * 1e6 / gets as f64);
    }
    let (mut table, mut goals) = (Table::new(&["gRPC", "Over gRPC, µs", "Over HTTP, µs", "Ratio"]), Vec::new());
    for ((name, _), grpc) in routes.iter().zip(&micros).skip(1) {
        let ratios = Vec::from_iter(micros[0].iter().zip(grpc).map(|(http, grpc)| http / grpc));
        let median = Spread::of(ratios.clone()).context("there is no round")?.median;
        goals.push(Goal::at_most(format!("http_get_cpu_over_{name}"), median, RATIO_MAX));
        let cells = [grpc.clone(), micros[0].clone(), ratios].map(spread::cell);
        table.row([name.to_string()].into_iter().chain(cells).collect());
    }
    println!("{}", table.markdown());
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(())
}

/// Returns the number of gets that all callers complete in `duration`.
async fn load(args: &Args, route: &Route, duration: Duration) -> Result<usize> {
    let end = MonoTime::now() + duration;
    let callers = (0..args.callers).map(|_| match route.clone() {
        Route::Grpc(client) => tokio::spawn(get_over_grpc(client, end)),
        Route::Http(entry) => tokio::task::spawn_blocking(move || get_over_http(&entry, end)),
    });
    futures::future::try_join_all(callers).await?.into_iter().sum()
}

async fn get_over_grpc(client: TxnClient, end: MonoTime) -> Result<usize> {
    let mut gets = 0;
    while MonoTime::now() < end {
        client
            .get_entry((gets % KEYS).to_string())
            .await?
            .context("a key is missing")?;
        gets += 1;
    }
    Ok(gets)
}

fn get_over_http(entry: &str, end: MonoTime) -> Result<usize> {
    let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let (url, mut gets) = (format!("http://{entry}/kv/v1/get"), 0);
    while MonoTime::now() < end {
        let request = agent.post(&url).content_type("application/json");
        let body = request
            .send(format!(r#"{{"key":"{}"}}"#, gets % KEYS))?
            .body_mut()
            .read_to_string()?;
        ensure!(!body.ends_with("null}\n"), "a get returned {body}");
        gets += 1;
    }
    Ok(gets)
}
