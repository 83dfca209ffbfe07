//! [`Cluster`]: a cluster's servers and daemons, and the application that reads and writes its keys.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use base::{Ts, codec, runtime};
use bytes::Bytes;
use client::{Api, ClientOptions, KeyRange, Keyspace, Lease, Pair, Pd, RawClient, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use history::timeline::{Kind, State, Value, Visibility, Window, Write};
use pd::jobs::Jobs;
use pd::role::Role;
use recovery::{Selection, Site};
use storage::ApiVersion;

use super::agent::Agents;
use super::changes::Change;
use super::holders::LOCK;
use super::logs::Follower;
use super::past::{Past, Point};
use crate::network::Network;
use crate::process::below;
use crate::servers::{Image, Servers, TIMINGS};
use crate::shape::Shape;
use crate::step::{DIRECTORIES, ZONES};

pub const KINDS: [Kind; 2] = [Kind::Txn, Kind::Raw];
/// Raw and transactional data use the same keys. A region starts at `a2`.
pub const KEYS: [&str; 8] = ["a0", "a1", "a2", "a3", "b0", "b1", "b2", "b3"];
const KEYS_PER_ZONE: usize = KEYS.len() / ZONES.len();
/// A dead client's locks are left alone during its own step and this many others.
const STEPS_WITH_LOCKS: usize = 2;
/// The second size is too long to be stored in a commit record.
const VALUE_BYTES: [usize; 2] = [0, 300];
/// Outlasts the locks that a crash leaves.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// The names of new values, by key.
pub type Changes = BTreeMap<String, Value>;

pub struct Cluster {
    pub index: usize,
    pub servers: Servers,
    pub past: Past,
    /// It is not a primary from when the operator starts a standby in it, or a switchover from it.
    pub role: Role,
    /// The keys that have that role. If they are only one zone, its raw keys do not.
    pub role_keys: &'static str,
    /// For a copy, the last moment that it shares with its original.
    pub fork: Option<Point>,
    /// A restore or a flashback that runs, or was abandoned. The application leaves its keys alone.
    pub change: Option<Change>,
    pub followers: [Option<Follower>; DIRECTORIES.len()],
    pub agents: Option<Agents>,
    pub lease: Option<Lease>,
    /// While this is positive, the applications avoid the transactional keys, so that jobs meet the locks of a dead client.
    steps_with_locks: usize,
    /// A client has died since the transactional keys were last checked.
    pub has_had_locks: bool,
    shape: Shape,
    /// One pair for each zone.
    clients: Vec<(TxnClient, RawClient)>,
    writes: usize,
}

impl Cluster {
    /// Starts a cluster without data. On API V2, it has the keyspaces of all zones.
    pub async fn create(network: &Network, index: usize, shape: Shape) -> Result<Cluster> {
        let boundary: &[u8] = if shape.api == ApiVersion::V2 { b"x\0\0\0a2" } else { b"a2" };
        let image = Image::empty(shape, vec![codec::encode_bytes(boundary).into()]);
        let cluster = Cluster::start(network, index, shape, image, Past::default()).await?;
        if shape.api == ApiVersion::V2 {
            cluster.create_keyspace(1, ZONES[1]).await?;
        }
        Ok(cluster)
    }

    pub async fn start(network: &Network, index: usize, shape: Shape, image: Image, past: Past) -> Result<Cluster> {
        let mut cluster = Cluster {
            index,
            servers: Servers::start(network, index, image).await?,
            past,
            role: Role::Primary,
            role_keys: "",
            fork: None,
            change: None,
            followers: Default::default(),
            agents: None,
            lease: None,
            steps_with_locks: 0,
            has_had_locks: false,
            shape,
            clients: Vec::new(),
            writes: 0,
        };
        for zone in ZONES {
            let clients = connect(index, cluster.selection(zone).keyspace).await?;
            cluster.clients.push(clients);
        }
        cluster.now().await?;
        Ok(cluster)
    }

    /// Kills its servers and daemons permanently.
    pub fn lose(&mut self) {
        self.servers.kill();
        (self.followers, self.agents) = Default::default();
    }

    /// Returns true if it must accept writes, and its timeline has all of them.
    pub fn is_primary(&self) -> bool {
        self.servers.is_running() && self.role == Role::Primary
    }

    /// Returns true if nothing in the cluster may prevent a backup.
    pub fn is_settled(&self) -> bool {
        self.is_primary() && self.change.is_none()
    }

    /// Returns true if its role may close these keys.
    pub fn has_role_on(&self, kind: Kind, keys: &str) -> bool {
        self.role != Role::Primary && overlap(self.role_keys, keys) && (kind == Kind::Txn || self.role_keys.is_empty())
    }

    pub fn is_changing(&self, keys: &str) -> bool {
        self.change.as_ref().is_some_and(|change| overlap(change.keys, keys))
    }

    pub fn on_client_died(&mut self) {
        (self.steps_with_locks, self.has_had_locks) = (1 + STEPS_WITH_LOCKS, true);
    }

    pub fn on_step_ended(&mut self) {
        self.steps_with_locks = self.steps_with_locks.saturating_sub(1);
    }

    pub fn reveal_locks(&mut self) {
        self.steps_with_locks = 0;
    }

    /// The kinds of keys that the applications use now.
    pub fn kinds(&self) -> &'static [Kind] {
        if self.steps_with_locks > 0 { &[Kind::Raw] } else { &KINDS }
    }

    pub fn pd(&self) -> &Pd {
        self.clients[0].0.pd()
    }

    /// Returns the clients for a key or a zone.
    pub fn clients(&self, key: &str) -> &(TxnClient, RawClient) {
        &self.clients[zone_index(key)]
    }

    pub fn selection(&self, keys: &'static str) -> Selection {
        let mut selection = Selection::default();
        match self.shape.api {
            _ if keys.is_empty() => {}
            ApiVersion::V2 => selection.keyspace = Some(Keyspace::Id(zone_index(keys) as u32)),
            ApiVersion::V1 | ApiVersion::V1Ttl => selection.range = KeyRange::prefix(keys),
        }
        selection
    }

    pub async fn now(&mut self) -> Result<Ts> {
        let ts = self.pd().timestamp().await?;
        self.past.samples.push((ts, runtime::wall()));
        Ok(ts)
    }

    pub async fn jobs(&self) -> Result<Jobs> {
        Ok(self.servers.with_pd(async |pd| pd_server::jobs::read(&pd).await).await?)
    }

    /// The zones that no restore or flashback is changing.
    pub fn free_zones(&self) -> Vec<&'static str> {
        ZONES.into_iter().filter(|zone| !self.is_changing(zone)).collect()
    }

    /// Gives every key a value.
    pub async fn fill(&mut self) -> Result<()> {
        for (kind, zone) in KINDS.into_iter().flat_map(|kind| ZONES.map(|zone| (kind, zone))) {
            let changes = keys(zone).map(|key| (key.to_owned(), Some(self.new_value()))).collect();
            self.write(kind, changes).await?;
        }
        Ok(())
    }

    /// Draws a transaction or a raw write, unless no keys are free.
    pub fn draw_write(&mut self) -> Option<(Kind, Changes)> {
        let mut zones = Some(self.free_zones()).filter(|zones| !zones.is_empty())?;
        if self.shape.api == ApiVersion::V2 {
            zones = vec![zones[below(zones.len())]];
        }
        let choices = if self.kinds().contains(&Kind::Txn) { 3 } else { 1 };
        let (kind, count) = [(Kind::Raw, 1), (Kind::Txn, 1), (Kind::Txn, 3)][below(choices)];
        let change = |_| {
            let key = format!("{}{}", zones[below(zones.len())], below(KEYS_PER_ZONE));
            (key, (below(5) > 0).then(|| self.new_value()))
        };
        Some((kind, (0..count).map(change).collect()))
    }

    pub async fn write_something(&mut self) -> Result<()> {
        let Some((kind, changes)) = self.draw_write() else {
            return Ok(());
        };
        let written = self.write(kind, changes).await;
        written.with_context(|| format!("cluster {} has rejected a write", self.index))
    }

    /// Writes keys of one keyspace, and adds them to the timeline if that succeeds.
    pub async fn write(&mut self, kind: Kind, changes: Changes) -> Result<()> {
        let from = self.now().await?;
        let (txn, raw) = self.clients(changes.keys().next().context("a write has keys")?);
        let padded = |name: &String| Bytes::from(name.clone() + &" ".repeat(VALUE_BYTES[below(VALUE_BYTES.len())]));
        let pairs = changes
            .iter()
            .map(|(key, name)| (self.shape.key(key), name.as_ref().map(padded)));
        if kind == Kind::Txn {
            txn.write(pairs.collect(), TxnOptions::default()).await?;
        } else {
            for (key, value) in pairs {
                match value {
                    Some(value) => raw.put(key, value).await?,
                    None => raw.delete(key).await?,
                }
            }
        }
        let visibility = if kind == Kind::Txn {
            Visibility::Atomic
        } else {
            Visibility::PerKey
        };
        self.record("the application", kind, changes, visibility, from).await
    }

    /// Adds a write that has taken effect between `from` and now to the timeline.
    pub async fn record(
        &mut self,
        author: &'static str,
        kind: Kind,
        changes: Changes,
        visibility: Visibility,
        from: Ts,
    ) -> Result<()> {
        let window = Window::new(from, self.now().await?);
        self.past.writes.extend((!changes.is_empty()).then_some(window));
        self.past.timeline.add(Write {
            author,
            kind,
            changes,
            visibility,
            window,
        });
        Ok(())
    }

    /// Ends all transactions, as TiDB does before it destroys a range. A lock would be rolled back if its primary key were gone.
    pub async fn quiesce(&mut self) -> Result<()> {
        for (txn, _) in &self.clients {
            txn.settled().await;
        }
        for zone in self.free_zones() {
            self.read(Kind::Txn, zone).await?;
        }
        Ok(())
    }

    /// Returns what a client reads now.
    pub async fn read(&mut self, kind: Kind, keys: &str) -> Result<State> {
        let (now, mut state) = (self.now().await?, State::new());
        for zone in zones(keys) {
            let ((txn, raw), range) = (self.clients(zone), self.selection(zone).range);
            let pairs = match kind {
                Kind::Txn => txn.snapshot(now).scan(range, ScanOptions::default()),
                Kind::Raw => raw.scan(range, ScanOptions::default()),
            };
            state.extend(collect(pairs).await?);
        }
        Ok(state)
    }

    /// Without a job, nothing would make an operator repeat the command.
    pub async fn forget_ended_change(&mut self) -> Result<()> {
        if self.change.is_some() {
            let jobs = self.jobs().await?;
            let mut open = jobs.running.iter().chain(&jobs.unfinished);
            self.change
                .take_if(|_| !open.any(|job| job.kind() == pd::jobs::Kind::Restore || job.kind() == pd::jobs::Kind::Flashback));
        }
        Ok(())
    }

    pub fn new_value(&mut self) -> String {
        self.writes += 1;
        format!("write {} of cluster {}", self.writes, self.index)
    }
}

/// How a command reaches the cluster with this index.
pub fn site(cluster: usize) -> Site {
    Site {
        endpoints: vec![Servers::pd_address(cluster)],
        options: ClientOptions {
            deadline: DEADLINE,
            ..ClientOptions::default()
        },
        timings: TIMINGS,
    }
}

pub fn zones(prefix: &str) -> impl Iterator<Item = &'static str> {
    ZONES.into_iter().filter(move |zone| zone.starts_with(prefix))
}

pub fn keys(prefix: &str) -> impl Iterator<Item = &'static str> {
    KEYS.into_iter().filter(move |key| key.starts_with(prefix))
}

/// Returns true if some key has both prefixes.
pub fn overlap(one: &str, other: &str) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Connects to a keyspace, or to API V1.
pub async fn connect(cluster: usize, keyspace: Option<Keyspace>) -> Result<(TxnClient, RawClient)> {
    let Site {
        endpoints, mut options, ..
    } = site(cluster);
    options.api = keyspace.map_or(Api::V1, Api::V2);
    let txn = TxnClient::connect(&endpoints, options.clone()).await?;
    Ok((txn, RawClient::connect(&endpoints, options).await?))
}

/// Returns the names of the keys and values of a scan. The lock is not part of the timeline.
pub async fn collect(mut pairs: BoxStream<'_, Result<Pair, client::Error>>) -> Result<State, client::Error> {
    let mut state = State::new();
    while let Some((key, value)) = pairs.try_next().await? {
        if !key.ends_with(LOCK.as_bytes()) {
            state.insert(name_of(&key), name_of(&value));
        }
    }
    Ok(state)
}

/// Removes the padding of a key or a value.
pub fn name_of(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.trim_ascii_end()).into_owned()
}

/// Returns the changes that give the keys with a prefix this state.
pub fn replacement(prefix: &str, state: &State) -> Changes {
    keys(prefix).map(|key| (key.to_owned(), state.get(key).cloned())).collect()
}

pub fn zone_index(key: &str) -> usize {
    ZONES
        .iter()
        .position(|zone| key.starts_with(zone))
        .expect("every key is in a zone")
}
