//! Runs random transactions in every language's concurrent idioms, and checks that each has all its writes or none.
//!
//! This module generates the transactions from a seed, restarts the stores while they run, and then compares the outcomes that
//! the languages reported with the cluster's history. A language's program only interprets requests, concurrently. It takes the
//! PD endpoint as its argument, and uses the keyspace `DEFAULT`. A request and its response are lines of [`crate::protocol`]:
//!
//! ```text
//! ID txn deadline=MS lock_wait=MS pessimistic=0|1 steps=IDIOM:OPERATION:KEY:VALUE:PAUSE_MS,...
//! ID ok outcomes=OUTCOME,...
//! ```
//!
//! The operations are `put`, `insert`, `lock` (get for update), `savepoint`, `undo` (roll back to the last savepoint), `join` and
//! `commit`. The program continues after every error, as a careless one would. An outcome is `ok`, the class of the error that the
//! program saw, `cancelled` if it stopped waiting, or `-` if it did not look.
//!
//! | Idiom | The program |
//! |---|---|
//! | `wait` | waits for the call, and then pauses |
//! | `together` | starts the call, and looks at its result in the next `join` |
//! | `ignore` | starts the call, pauses, and never looks at its result |
//! | `cancel` | starts the call, and cancels it after the pause |
//! | `timeout` | waits for the call with the language's own timeout, for at most the pause |
//! | `interrupt` | stops the call in the language's most abrupt way, for example before it has started |

mod plan;
pub mod rust;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{MonoTime, Ts};
use client::{Api, ClientOptions, Database, KeyRange, Keyspace, WatchOptions};
use futures::TryStreamExt;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use self::plan::{Plan, Verdict, Writes};
use crate::cluster::Cluster;
use crate::runner::Runner;

const PREFIX: &str = "atomicity/";
/// The transactions that each language runs at once, in each round.
const AT_ONCE: usize = 8;
/// A store restarts in every fourth round, so this many rounds restart each of them.
const ROUNDS_MIN: usize = 12;
const ROUNDS_PER_RESTART: usize = 4;
/// Allows for a busy machine. Each call has a much shorter deadline.
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Setup {
    /// The `ferrite` binary.
    pub ferrite: PathBuf,
    /// The languages and the commands of their programs.
    pub runners: Vec<(String, String)>,
    pub seed: u64,
    /// How long new transactions are started.
    pub duration: Duration,
}

/// A transaction that has run.
struct Finished {
    plan: Plan,
    outcomes: String,
}

/// Runs the test and prints a table. Returns whether every transaction was atomic.
pub fn run(setup: &Setup) -> Result<bool> {
    // The contended keys and the others are in different regions.
    let mut cluster = Cluster::start(&setup.ferrite, &[format!("{PREFIX}m")])?;
    let runtime = tokio::runtime::Runtime::new()?;
    let client = runtime.block_on(connect(&cluster.endpoint))?;
    let start = runtime.block_on(client.timestamp())?;
    let finished = run_rounds(setup, &mut cluster).with_context(|| format!("seed {}", setup.seed))?;
    let history = runtime.block_on(async { tokio::time::timeout(TIMEOUT, history(&client, start)).await });
    let mut history = history.context("read the history")??;

    println!("| language | committed | failed | unknown | wrong |\n|---|---:|---:|---:|---:|");
    let mut has_passed = true;
    for ((language, _), finished) in setup.runners.iter().zip(finished) {
        let (mut verdicts, mut wrong) = (Vec::new(), 0);
        for Finished { plan, outcomes } in finished {
            match plan.check(&outcomes, &history.remove(&plan.name).unwrap_or_default()) {
                Ok(verdict) => verdicts.push(verdict),
                Err(error) => {
                    wrong += 1;
                    eprintln!("{language}: {error:#}\n  {}\n  outcomes={outcomes}", plan.request());
                }
            }
        }
        let count = |expected| verdicts.iter().filter(|verdict| **verdict == expected).count();
        let [committed, failed, unknown] = [Verdict::Committed, Verdict::Failed, Verdict::Unknown].map(count);
        println!("| {language} | {committed} | {failed} | {unknown} | {wrong} |");
        // A client that never commits would be atomic too.
        let is_conclusive = committed > 0 && failed > 0;
        if !is_conclusive {
            eprintln!("{language}: expected both committed and failed transactions");
        }
        has_passed &= wrong == 0 && is_conclusive;
    }
    println!("seed {}", setup.seed);
    Ok(has_passed)
}

async fn connect(endpoint: &str) -> Result<Database> {
    let options = ClientOptions {
        api: Api::V2(Keyspace::Name("DEFAULT".into())),
        deadline: TIMEOUT,
        ..Default::default()
    };
    Ok(client::open_with(endpoint, options).await?)
}

/// Returns the transactions of each runner.
fn run_rounds(setup: &Setup, cluster: &mut Cluster) -> Result<Vec<Vec<Finished>>> {
    let mut languages = Vec::new();
    for (language, command) in &setup.runners {
        let runner = Runner::start(language, &format!("{command} {}", cluster.endpoint))?;
        languages.push((runner, SmallRng::seed_from_u64(setup.seed), Vec::new()));
    }
    let end = MonoTime::now() + setup.duration;
    for round in (0..).take_while(|round| *round < ROUNDS_MIN || MonoTime::now() < end) {
        let mut sent = Vec::new();
        for (at, (runner, random, _)) in languages.iter_mut().enumerate() {
            for number in round * AT_ONCE..(round + 1) * AT_ONCE {
                let plan = Plan::random(random, &runner.language, number);
                sent.push((at, runner.send(plan.request())?, plan));
            }
        }
        if round % ROUNDS_PER_RESTART == ROUNDS_PER_RESTART - 1 {
            // Kill the store while the transactions are running.
            std::thread::park_timeout(plan::PAUSE_MAX);
            cluster.restart_store(round / ROUNDS_PER_RESTART, Duration::ZERO)?;
        }
        for (at, id, plan) in sent {
            let (runner, _, finished) = &mut languages[at];
            let answer = runner.answer(id, TIMEOUT);
            let (_, answer) = answer.with_context(|| format!("{}: {}", runner.language, plan.request()))?;
            let outcomes = answer.text("outcomes").to_owned();
            finished.push(Finished { plan, outcomes });
        }
    }
    let stop = |(runner, _, finished): (Runner, _, _)| runner.stop(TIMEOUT).map(|()| finished);
    languages.into_iter().map(stop).collect()
}

/// Returns the committed writes since `start`, by the name of their transaction.
async fn history(client: &Database, start: Ts) -> Result<BTreeMap<String, Writes>> {
    client
        .txn_client()
        .resolve_locks(KeyRange::prefix(PREFIX), client.timestamp().await?)
        .await?;
    let end = client.timestamp().await?;
    let options = WatchOptions {
        after: Some(start.into()),
        progress_interval: Duration::ZERO,
        ..Default::default()
    };
    let mut watch = client.watch(KeyRange::prefix(PREFIX), options).await?;
    let mut commits = BTreeMap::new();
    while watch.checkpoint().ts < end {
        for change in watch.try_next().await?.context("the watch ended")?.changes {
            let (key, value) = (String::from_utf8(change.key.into())?, String::from_utf8(change.value.into())?);
            let name = value.rsplit_once('.').context("a value names its transaction")?.0;
            let (commit_ts, writes) = commits.entry(name.to_owned()).or_insert((change.commit_ts, Writes::new()));
            ensure!(*commit_ts == change.commit_ts, "{name} has two commit timestamps");
            writes.insert(key, value);
        }
    }
    Ok(commits.into_iter().map(|(name, (_, writes))| (name, writes)).collect())
}
