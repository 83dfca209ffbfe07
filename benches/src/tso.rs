//! The timestamp throughput of one PD member and of three, for batched and for single requests.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use client::{ClientOptions, RawClient};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{RequestHeader, TsoRequest};
use test_cluster::Playground;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::report::{Goal, Origin};
use crate::spread::{self, Spread};

const MEMBERS: [usize; 2] = [1, 3];
/// The goal for both cluster sizes.
const PER_SECOND_MIN: f64 = 500_000.0;

#[derive(clap::Args)]
pub struct Args {
    /// Duration of each measurement in seconds, after one second of warm-up.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of times that each cluster size is measured. The sizes take turns.
    #[arg(long, default_value_t = spread::ROUNDS, value_parser = spread::rounds_parser())]
    rounds: usize,
    /// Concurrent streams, each with one request in flight.
    #[arg(long, default_value_t = 8)]
    streams: usize,
    /// Timestamps per request.
    #[arg(long, default_value_t = 1024)]
    batch: u32,
    /// The binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
}

/// Runs the benchmark, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    ensure!(
        args.streams > 0 && args.seconds > 0 && args.batch > 0,
        "--streams, --seconds and --batch must be at least 1"
    );
    println!("{}", Origin::of(&std::env::temp_dir()).line());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut rates = MEMBERS.map(|_| (Vec::new(), Vec::new()));
    for index in (0..args.rounds).flat_map(|round| spread::order(round, MEMBERS.len())) {
        let cluster = Playground::start(&args.ferrite, &["--pds", &MEMBERS[index].to_string()])?;
        let (streams, callers) = &mut rates[index];
        streams.push(runtime.block_on(over_streams(args, &cluster.pds))?);
        callers.push(runtime.block_on(over_client(args, &cluster.pds))?);
    }
    let mut goals = Vec::new();
    for (members, (streams, callers)) in MEMBERS.into_iter().zip(rates) {
        let [streams, callers] = [streams, callers].map(|rates| Spread::of(rates).expect("there is a round"));
        println!(
            "{members} members: {streams} timestamps/s on {} streams of {}; {callers} timestamps/s one by one from 256 callers of the client",
            args.streams, args.batch
        );
        goals.push(Goal::at_least(
            format!("tso_batched_{members}_members"),
            streams.median,
            PER_SECOND_MIN,
        ));
    }
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(goals.iter().all(Goal::is_met))
}

/// Measures streams that each keep one request for many timestamps in flight.
async fn over_streams(args: &Args, pds: &[String]) -> Result<f64> {
    let client = RawClient::connect(pds, ClientOptions::default()).await?;
    let (url, cluster_id) = (client.pd().leader_url(), client.pd().cluster_id());
    let begin = MonoTime::now() + Duration::from_secs(1);
    let end = begin + Duration::from_secs(args.seconds);
    let mut streams = Vec::new();
    for _ in 0..args.streams {
        streams.push(tokio::spawn(stream(url.clone(), cluster_id, args.batch, begin, end)));
    }
    let mut received = 0;
    for stream in streams {
        received += stream.await??;
    }
    Ok(received as f64 / args.seconds as f64)
}

/// Returns the number of timestamps that one stream receives between `begin` and `end`.
async fn stream(url: String, cluster_id: u64, count: u32, begin: MonoTime, end: MonoTime) -> Result<u64> {
    let mut client = PdClient::connect(url).await?;
    let (sender, receiver) = mpsc::channel(1);
    let request = || TsoRequest {
        header: Some(RequestHeader {
            cluster_id,
            ..RequestHeader::default()
        }),
        count,
        ..TsoRequest::default()
    };
    sender.send(request()).await?;
    let mut responses = client.tso(ReceiverStream::new(receiver)).await?.into_inner();
    let (mut received, mut last) = (0, 0);
    loop {
        let response = responses.message().await?.context("the stream ended")?;
        let ts = response.timestamp.context("the response has no timestamp")?;
        let ts_now = ((ts.physical as u64) << 18) + ts.logical as u64;
        ensure!(
            ts_now >= last + u64::from(count),
            "timestamps go back from {last} to {ts_now}"
        );
        last = ts_now;
        let now = MonoTime::now();
        if now >= end {
            return Ok(received);
        }
        if now >= begin {
            received += u64::from(response.count);
        }
        sender.send(request()).await?;
    }
}

/// Measures callers that request one timestamp at a time, which the client batches.
async fn over_client(args: &Args, pds: &[String]) -> Result<f64> {
    let client = RawClient::connect(pds, ClientOptions::default()).await?;
    let end = MonoTime::now() + Duration::from_secs(args.seconds);
    let callers: Vec<_> = (0..256)
        .map(|_| {
            let pd = client.pd().clone();
            tokio::spawn(async move {
                let mut received = 0_u64;
                while MonoTime::now() < end {
                    pd.timestamp().await?;
                    received += 1;
                }
                anyhow::Ok(received)
            })
        })
        .collect();
    let mut received = 0;
    for caller in callers {
        received += caller.await??;
    }
    Ok(received as f64 / args.seconds as f64)
}
