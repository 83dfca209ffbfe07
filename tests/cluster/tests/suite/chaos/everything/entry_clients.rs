//! Clients that reach the cluster only through the stores' entry ports, so that every fault also hits an entry node.
//!
//! Some of the direct clients' workloads run again behind a load balancer, on keys of their own. Three more clients share lists in
//! serializable transactions: one with gRPC and one with HTTP behind the balancer, and one that knows all entry ports. Their common
//! history must have no dependency cycle, and each must keep getting through.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::MonoTime;
use client::{Api, ClientOptions, Isolation, Mutation, RawClient, TxnClient};
use history::{Outcome, Read, Txn};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::balancer::{self, Backend};
use super::counters::Counters;
use super::http_client::HttpClient;
use super::table::{Table, if_available};
use super::workloads::Writes;
use super::{Run, Workload, start};
use crate::chaos::isolation::Lists;
use crate::chaos::model::Kind;

/// How much longer than a direct client one may wait. Its node needs a heartbeat of the others to learn that it is cut off.
const DETOUR_MAX: Duration = Duration::from_secs(15);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const LIST_EVENTS: [&str; 3] = [
    "append through the balancer",
    "append through a list of ports",
    "append over HTTP",
];

pub struct EntryClients {
    /// Like the direct clients' run, but its clients use the balancer.
    run: Arc<Run>,
    lists: Arc<Lists>,
    tasks: JoinSet<Result<()>>,
}

struct Appends {
    client: Client,
    event: &'static str,
    lists: Arc<Lists>,
    /// The direct clients' run, which knows about the faults.
    direct: Arc<Run>,
    last_success: MonoTime,
}

enum Client {
    Grpc(TxnClient),
    Http(HttpClient),
}

impl EntryClients {
    pub async fn start(direct: &Arc<Run>, backends: &[Backend], options: &ClientOptions, seed: u64) -> Result<EntryClients> {
        let address = balancer::start(backends.to_vec()).await?;
        let balanced = vec![address.to_string()];
        let run = Arc::new(Run {
            raw: RawClient::connect(&balanced, options.clone()).await?,
            txn: TxnClient::connect(&balanced, options.clone()).await?,
            endpoints: address.to_string(),
            api: direct.api.clone(),
            dir: direct.dir.clone(),
            availability: Mutex::default(),
            events: Mutex::default(),
            is_over: AtomicBool::new(false),
        });
        let (lists, mut tasks) = (Arc::new(Lists::new(Isolation::Serializable)), JoinSet::new());
        for kind in [Kind::Raw, Kind::Txn] {
            start(&mut tasks, &run, !seed, Writes(Table::new(kind, "entry-write-")));
        }
        start(&mut tasks, &run, !seed, Counters::new("entry-count-"));

        let entries: Vec<String> = backends.iter().map(|backend| backend.entry.to_string()).collect();
        let listed = TxnClient::connect(&entries, options.clone()).await?;
        let query = if run.api == Api::V1 { "" } else { "?keyspace=DEFAULT" };
        let clients = [
            Client::Grpc(run.txn.with_deadline(ATTEMPT_TIMEOUT)),
            Client::Grpc(listed.with_deadline(ATTEMPT_TIMEOUT)),
            Client::Http(HttpClient { address, query }),
        ];
        for (client, event) in clients.into_iter().zip(LIST_EVENTS) {
            let appends = Appends {
                client,
                event,
                lists: lists.clone(),
                direct: direct.clone(),
                last_success: MonoTime::now(),
            };
            start(&mut tasks, &run, !seed, appends);
        }
        Ok(EntryClients { run, lists, tasks })
    }

    /// Fails if a client has found a violation.
    pub fn check(&mut self) -> Result<()> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended?.context("through an entry port")?;
            bail!("a client of the entry ports ended early");
        }
        Ok(())
    }

    /// Stops the clients after the last fault, and checks their data and their history.
    pub async fn finish(mut self) -> Result<()> {
        self.run.is_over.store(true, Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended?.context("through an entry port")?;
        }
        let events = self.run.events.lock();
        println!("through entry ports: {events:?}");
        for event in ["raw write", "transaction", "batch"].into_iter().chain(LIST_EVENTS) {
            ensure!(
                events.contains_key(event),
                "this never happened through an entry port: {event}"
            );
        }
        self.lists.check()
    }
}

impl Workload for Appends {
    const PAUSE: Duration = Duration::from_millis(200);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let (id, mut record) = (self.lists.begin(), Txn::default());
        let outcome = match &self.client {
            Client::Grpc(client) => self.lists.attempt(client, id, random, &mut record).await?,
            Client::Http(client) => attempt_over_http(&self.lists, client, id, random, &mut record).await?,
        };
        let has_appended = outcome == Outcome::Ok && !record.writes.is_empty();
        self.lists.end(id, record, outcome);
        if has_appended {
            run.record(self.event);
        }
        // A client can lose any number of conflicts, which says nothing about its way into the cluster.
        let is_served = has_appended || self.client.put(format!("entry-probe-{}", self.event)).await?;
        let (now, availability) = (MonoTime::now(), self.direct.availability.lock());
        availability
            .check_with_detour(self.last_success, now, DETOUR_MAX)
            .context(self.event)?;
        if is_served {
            self.last_success = now;
        }
        Ok(())
    }

    /// The history is checked once all its clients have ended.
    async fn verify(&mut self, _: &Run) -> Result<()> {
        Ok(())
    }
}

impl Client {
    /// Returns true if the write is acknowledged.
    async fn put(&self, key: String) -> Result<bool> {
        Ok(match self {
            Client::Grpc(client) => {
                if_available(client.try_apply(Vec::new(), vec![Mutation::put(key, "probe")]).await)?.is_some()
            }
            Client::Http(client) => client.post("put", &json!({ "key": key, "value": "probe" })).await?.is_ok(),
        })
    }
}

/// Like [`Lists::attempt`]. Each request may reach another node.
async fn attempt_over_http(
    lists: &Lists,
    client: &HttpClient,
    id: u64,
    random: &mut StdRng,
    record: &mut Txn,
) -> Result<Outcome> {
    let (mut ts, mut spans) = (Value::Null, Vec::new());
    for key in lists.keys(id, random) {
        let (operation, mut request, found) = if random.random() {
            ("get", json!({ "key": key }), "/entry/value")
        } else {
            ("scan", json!({ "prefix": key }), "/entries/0/value")
        };
        spans.push(request.clone());
        if !ts.is_null() {
            request["ts"] = ts;
        }
        let Ok(response) = client.post(operation, &request).await? else {
            return Ok(Outcome::Failed);
        };
        ts = response["ts"].clone();
        let value = response.pointer(found).and_then(Value::as_str).map(str::to_owned);
        record.reads.push(Read { key, value, ts: None });
    }
    record.writes = Lists::appends(id, &record.reads, random);
    let puts = Vec::from_iter(
        record
            .writes
            .iter()
            .map(|write| json!({ "op": "put", "key": write.key, "value": write.value })),
    );
    let committed = client
        .post("commit", &json!({ "ts": ts, "reads": spans, "mutations": puts }))
        .await?;
    Ok(committed.err().unwrap_or(Outcome::Ok))
}
