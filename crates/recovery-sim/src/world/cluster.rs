//! [`Cluster`]: a cluster's servers and daemons, and the application that reads and writes its keys.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use base::{Ts, codec, runtime};
use bytes::Bytes;
use client::{Api, ClientOptions, KeyRange, Keyspace, Pd, RawClient, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt as _;
use history::timeline::{Kind, State, Value, View, Visibility, Window, Write};
use pd::role::Role;
use proto::jobs::{FLASHBACK, Jobs, RESTORE};
use proto::keyspacepb::KeyspaceMeta;
use recovery::{Connections, Selection, Site};
use storage::ApiVersion;

use super::agent::Agents;
use super::changes::Change;
use super::logs::Follower;
use super::past::{Past, Point};
use crate::network::Network;
use crate::process::below;
use crate::servers::{Image, Servers, TIMINGS};
use crate::shape::Shape;
use crate::step::{DIRECTORIES, ZONES};

pub const KINDS: [Kind; 2] = [Kind::Txn, Kind::Raw];
const KEYS_PER_ZONE: usize = 4;
/// The second size is too long to be stored in a commit record.
const VALUE_BYTES: [usize; 2] = [0, 300];
/// Outlasts the locks that a crash leaves.
const DEADLINE: Duration = Duration::from_secs(30);

/// The names of new values, by key.
pub type Changes = BTreeMap<String, Value>;

pub struct Cluster {
    pub index: usize,
    pub servers: Servers,
    pub past: Past,
    /// It is not a primary from when the operator starts a standby in it, or a switchover from it.
    pub role: Role,
    /// For a copy, the last moment that it shares with its original.
    pub fork: Option<Point>,
    /// A restore or a flashback that runs, or was abandoned. The application leaves its keys alone.
    pub change: Option<Change>,
    pub followers: [Option<Follower>; DIRECTORIES.len()],
    pub agents: Option<Agents>,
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
            let keyspace = KeyspaceMeta {
                id: 1,
                name: ZONES[1].to_owned(),
                ..KeyspaceMeta::default()
            };
            recovery::tenants::create_keyspace(&Connections::new(cluster.pd()), &keyspace).await?;
        }
        Ok(cluster)
    }

    pub async fn start(network: &Network, index: usize, shape: Shape, image: Image, past: Past) -> Result<Cluster> {
        let mut cluster = Cluster {
            index,
            servers: Servers::start(network, index, image).await?,
            past,
            role: Role::Primary,
            fork: None,
            change: None,
            followers: Default::default(),
            agents: None,
            shape,
            clients: Vec::new(),
            writes: 0,
        };
        for zone in ZONES {
            let Site {
                endpoints, mut options, ..
            } = site(index);
            options.api = cluster.selection(zone).keyspace.map_or(Api::V1, Api::V2);
            let txn = TxnClient::connect(&endpoints, options.clone()).await?;
            cluster.clients.push((txn, RawClient::connect(&endpoints, options).await?));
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
        let is_free = |zone: &&str| self.change.as_ref().is_none_or(|change| !zone.starts_with(change.keys));
        ZONES.into_iter().filter(is_free).collect()
    }

    /// Gives every key a value.
    pub async fn fill(&mut self) -> Result<()> {
        for (kind, zone) in KINDS.into_iter().flat_map(|kind| ZONES.map(|zone| (kind, zone))) {
            let changes = keys(zone).map(|key| (key, Some(self.new_value()))).collect();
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
        let (kind, count) = [(Kind::Raw, 1), (Kind::Txn, 1), (Kind::Txn, 3)][below(3)];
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
        self.past.timeline.add(Write {
            author,
            kind,
            changes,
            visibility,
            window,
        });
        Ok(())
    }

    /// Finishes the application's commits, as the manual asks before a restore. A lock would be rolled back if its primary key
    /// were deleted.
    pub async fn quiesce(&self) {
        for (txn, _) in &self.clients {
            txn.settled().await;
        }
    }

    /// Returns what a client reads now.
    pub async fn read(&mut self, kind: Kind, keys: &str) -> Result<State> {
        let (now, mut state) = (self.now().await?, State::new());
        for zone in zones(keys) {
            let ((txn, raw), range) = (self.clients(zone), self.selection(zone).range);
            let mut pairs = match kind {
                Kind::Txn => txn.snapshot(now).scan(range, ScanOptions::default()),
                Kind::Raw => raw.scan(range, ScanOptions::default()),
            };
            while let Some((key, value)) = pairs.try_next().await? {
                state.insert(
                    str::from_utf8(key.trim_ascii_end())?.to_owned(),
                    str::from_utf8(value.trim_ascii_end())?.to_owned(),
                );
            }
        }
        Ok(state)
    }

    /// Checks the keys that PD does not report as being changed, and writes some.
    pub async fn check(&mut self) -> Result<()> {
        self.forget_ended_change().await?;
        for (zone, kind) in self.free_zones().into_iter().flat_map(|zone| KINDS.map(|kind| (zone, kind))) {
            let found = self.read(kind, zone).await?;
            self.past.timeline.check(View::new(kind, zone, Window::at(Ts::MAX)), &found)?;
        }
        self.write_something().await
    }

    /// Without a job, nothing would make an operator repeat the command.
    pub async fn forget_ended_change(&mut self) -> Result<()> {
        if self.change.is_some() {
            let jobs = self.jobs().await?;
            let mut open = jobs.running.iter().chain(&jobs.unfinished);
            self.change
                .take_if(|_| !open.any(|job| job.kind == RESTORE || job.kind == FLASHBACK));
        }
        Ok(())
    }

    fn new_value(&mut self) -> String {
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

/// Raw and transactional data use the same keys.
pub fn keys(prefix: &str) -> impl Iterator<Item = String> {
    zones(prefix).flat_map(|zone| (0..KEYS_PER_ZONE).map(move |number| format!("{zone}{number}")))
}

/// Returns the changes that give the keys with a prefix this state.
pub fn replacement(prefix: &str, state: &State) -> Changes {
    keys(prefix).map(|key| (key.clone(), state.get(&key).cloned())).collect()
}

fn zone_index(key: &str) -> usize {
    ZONES
        .iter()
        .position(|zone| key.starts_with(zone))
        .expect("every key is in a zone")
}
