//! Clients that continuously write and read their own keys. They record every latency, and their combined history is checked at
//! the end.

use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{Api, ClientOptions, Error, Hint, Keyspace, RawClient, TxnClient, TxnOptions};
use history::Recorder;
use tokio::task::JoinSet;

use crate::chaos::value;

/// The number of keys that each caller cycles through.
const KEYS: usize = 40;
const VALUE_BYTES: usize = 256;
/// The pause after each write and read. It keeps the machine unsaturated, so that latencies reflect the cluster and not CPU
/// contention.
const PAUSE: Duration = Duration::from_millis(20);
/// The interval for polling a condition.
const POLL: Duration = Duration::from_millis(20);

/// The server flags that callers need. API v2 lets regions hold both raw and transactional keys.
pub const ARGS: [&str; 2] = ["--api-version", "v2"];

/// Returns the client options for such a cluster.
pub fn options() -> ClientOptions {
    ClientOptions {
        api: Api::V2(Keyspace::Id(0)),
        deadline: Duration::from_secs(10),
        ..ClientOptions::default()
    }
}

/// Returns configuration that splits the initial regions at the given raw and transactional keys.
pub fn split_keys(raw: &[String], txn: &[String]) -> String {
    let of = |mode: char, keys: &[String]| {
        let quoted = keys.iter().map(|key| format!("\"{mode}\\u0000\\u0000\\u0000{key}\""));
        quoted.collect::<Vec<_>>()
    };
    format!("[pd]\nsplit-keys = [{}]\n", [of('r', raw), of('x', txn)].concat().join(", "))
}

/// The API through which a caller accesses its keys.
#[derive(Clone)]
pub enum AnyClient {
    Raw(RawClient),
    /// Each call is a transaction.
    Txn(TxnClient),
}

impl AnyClient {
    async fn put(&self, key: String, value: Vec<u8>) -> Result<(), Error> {
        match self {
            AnyClient::Raw(client) => client.put(key, value).await,
            AnyClient::Txn(client) => {
                let mut txn = client.begin(TxnOptions::default());
                txn.put(key, value).await?;
                txn.commit().await.map(drop)
            }
        }
    }

    async fn get(&self, key: String) -> Result<Option<Bytes>, Error> {
        match self {
            AnyClient::Raw(client) => client.get(key).await,
            AnyClient::Txn(client) => client.snapshot(client.pd().timestamp().await?).get(key).await,
        }
    }
}

/// A time interval. For a call, it runs from the first attempt to the response, including failed attempts.
pub type Span = (MonoTime, MonoTime);

#[derive(Default)]
struct Seen {
    waits: Vec<Span>,
    /// When the pending call was first attempted.
    since: Option<MonoTime>,
    /// Descriptions of the calls that the client gave up on.
    failed: Vec<String>,
}

/// The state of one caller.
struct Caller {
    /// The prefix of its keys.
    place: String,
    any_client: AnyClient,
    seen: Mutex<Seen>,
    recorder: Arc<Recorder>,
}

/// A set of running callers.
pub struct Callers {
    callers: Vec<Arc<Caller>>,
    recorder: Arc<Recorder>,
    over: Arc<AtomicBool>,
    tasks: JoinSet<Result<()>>,
}

/// Latency statistics.
pub struct Latencies {
    pub calls: usize,
    pub p99: Duration,
    pub longest: Duration,
    /// The key prefix of the slowest call.
    pub place: String,
}

impl fmt::Display for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latencies {
            calls,
            p99,
            longest,
            place,
        } = self;
        write!(
            f,
            "{calls} calls, 99th percentile {p99:.1?}, longest {longest:.1?} at {place}"
        )
    }
}

impl Callers {
    /// Starts one caller for each key prefix.
    pub fn start(places: impl IntoIterator<Item = (String, AnyClient)>) -> Callers {
        let (over, recorder) = (Arc::<AtomicBool>::default(), Arc::<Recorder>::default());
        let caller = |(place, any_client)| {
            Arc::new(Caller {
                place,
                any_client,
                seen: Mutex::default(),
                recorder: recorder.clone(),
            })
        };
        let callers: Vec<Arc<Caller>> = places.into_iter().map(caller).collect();
        let mut tasks = JoinSet::new();
        for caller in &callers {
            let (caller, over) = (caller.clone(), over.clone());
            tasks.spawn(async move { caller.work(&over).await.with_context(|| format!("at {}", caller.place)) });
        }
        Callers {
            callers,
            recorder,
            over,
            tasks,
        }
    }

    /// Returns the statistics of the calls that overlap any of `spans`.
    pub fn latencies(&self, spans: &[Span]) -> Latencies {
        let is_in = |wait: &&Span| spans.iter().any(|span| wait.0 < span.1 && wait.1 > span.0);
        let (mut took, mut place) = (Vec::new(), String::new());
        let mut longest = Duration::ZERO;
        for caller in &self.callers {
            let seen = caller.seen.lock().expect("the thread did not panic");
            for (begun, answered) in seen.waits.iter().filter(is_in) {
                let wait = answered.since(*begun);
                if wait > longest {
                    (longest, place) = (wait, caller.place.clone());
                }
                took.push(wait);
            }
        }
        took.sort_unstable();
        Latencies {
            calls: took.len(),
            p99: took.get(took.len() * 99 / 100).copied().unwrap_or_default(),
            longest,
            place,
        }
    }

    /// Returns the calls that clients have given up on so far.
    pub fn failed(&self) -> Vec<String> {
        let of = |caller: &Arc<Caller>| caller.seen.lock().expect("the thread did not panic").failed.clone();
        self.callers.iter().flat_map(of).collect()
    }

    /// Returns an error if a caller got a non-retryable error.
    pub fn check(&mut self) -> Result<()> {
        match self.tasks.try_join_next() {
            Some(ended) => ended.context("a caller panicked")?.context("a caller ended"),
            None => Ok(()),
        }
    }

    /// Waits until every caller has completed a call that started after `since`.
    pub async fn must_make_progress(&mut self, since: MonoTime, within: Duration) -> Result<()> {
        let deadline = MonoTime::now() + within;
        let waits = |caller: &&Arc<Caller>| {
            let seen = caller.seen.lock().expect("the thread did not panic");
            seen.waits.last().is_none_or(|last| last.0 < since)
        };
        while let Some(caller) = self.callers.iter().find(waits) {
            if MonoTime::now() >= deadline {
                let failed = caller.seen.lock().expect("the thread did not panic").failed.last().cloned();
                bail!("no response at {} within {within:?}; last failure: {failed:?}", caller.place);
            }
            self.check()?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Stops the callers, each of which reads all its keys once more. Checks the history, and returns the number of completed
    /// calls.
    pub async fn end(mut self) -> Result<usize> {
        self.over.store(true, Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("a caller panicked")??;
        }
        self.recorder.check()?;
        let answered = |caller: &Arc<Caller>| caller.seen.lock().expect("the thread did not panic").waits.len();
        let answered = self.callers.iter().map(answered).sum();
        ensure!(answered > 0, "no call succeeded");
        Ok(answered)
    }
}

impl Caller {
    async fn work(&self, over: &AtomicBool) -> Result<()> {
        let key = |name: usize, again: u32| format!("{}/{name}-{again}", self.place);
        let mut given_up = [0; KEYS];
        for turn in 0.. {
            if over.load(Relaxed) {
                break;
            }
            let name = turn as usize % KEYS;
            let key = key(name, given_up[name]);
            let call = self.recorder.put(&key, value::name(&key, turn));
            match self
                .note(self.any_client.put(key.clone(), value::of(&key, turn, VALUE_BYTES)))
                .await?
            {
                Some(()) => call.acknowledge(),
                // The write was sent several times, and more than one attempt may still be applied, so stop writing to this key.
                None => given_up[name] += 1,
            }
            self.read(&key).await?;
            tokio::time::sleep(PAUSE).await;
        }
        for (name, last) in given_up.into_iter().enumerate() {
            for again in 0..=last {
                let key = key(name, again);
                ensure!(self.read(&key).await?, "{key} cannot be read at the end");
            }
        }
        Ok(())
    }

    /// Reads a key and returns whether the read succeeded.
    async fn read(&self, key: &str) -> Result<bool> {
        let call = self.recorder.get(key);
        let Some(found) = self.note(self.any_client.get(key.to_owned())).await? else {
            return Ok(false);
        };
        call.found(value::name_of(key, found.as_ref()));
        Ok(true)
    }

    /// Runs a call and records its latency. Returns `None` if the client gave up, and an error if the failure is not retryable.
    async fn note<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<Option<T>> {
        let seen = || self.seen.lock().expect("the thread did not panic");
        let begun = *seen().since.get_or_insert_with(MonoTime::now);
        let answer = call.await;
        let answered = MonoTime::now();
        let mut seen = seen();
        match answer {
            Ok(answer) => {
                seen.since = None;
                seen.waits.push((begun, answered));
                Ok(Some(answer))
            }
            Err(error) => match error.hint() {
                Hint::Configuration | Hint::Refused => Err(error.into()),
                Hint::Retry | Hint::RetryTransaction | Hint::Undetermined => {
                    let reported = base::log::chain(&error).to_string();
                    seen.failed
                        .push(format!("{} after {:?}: {reported}", self.place, answered.since(begun)));
                    Ok(None)
                }
            },
        }
    }
}
