//! The control plane builds and publishes plans. It reads the configuration file, probes servers, and queries clusters for their
//! slots and sentinels for their master. Worker threads never wait for it.

mod admin;
mod file_watch;
mod follow;
mod info;
mod probe;
mod reload;
mod sentinel;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use crate::command::Table;
use crate::config::{Backend, Config, PoolConfig, Protocol};
use crate::ferrite;
use crate::listener::{Address, Listen, Listener};
use crate::registry::Registry;
use crate::topology::{Plan, PoolPlan, Topology};
use crate::users::User;

/// The state of a running proxy, except for that of its worker threads.
pub struct Control {
    state: Mutex<State>,
    plans: watch::Sender<Arc<Plan>>,
    registry: Arc<Registry>,
    path: Option<PathBuf>,
}

struct State {
    config: Config,
    pools: BTreeMap<String, PoolState>,
}

/// The control plane's state for one pool.
struct PoolState {
    plan: Arc<PoolPlan>,
    listener: Arc<Listener>,
    /// The tasks that probe servers and follow the topology.
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for PoolState {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Control {
    /// Publishes the first plan and starts the background tasks. `path` is the configuration file to watch.
    pub async fn start(config: Config, path: Option<PathBuf>, registry: Arc<Registry>) -> anyhow::Result<Arc<Control>> {
        let control = Arc::new(Control {
            state: Mutex::new(State {
                config: Config::default(),
                pools: BTreeMap::new(),
            }),
            plans: watch::Sender::new(Arc::new(Plan::default())),
            registry,
            path,
        });
        control.apply_config(config).await.context("start")?;
        Ok(control)
    }

    /// Subscribes a worker thread to the plans.
    pub fn plans(&self) -> watch::Receiver<Arc<Plan>> {
        self.plans.subscribe()
    }

    /// Returns the address of each pool.
    pub fn listeners(&self) -> Vec<(String, Address)> {
        let state = self.state.lock();
        let listeners = state.config.pools.iter().filter_map(|pool| state.pools.get(&pool.name));
        listeners
            .map(|pool| (pool.plan.config.name.clone(), pool.listener.address.clone()))
            .collect()
    }

    /// Applies a validated configuration, either completely or not at all. Calls must not overlap.
    async fn apply_config(self: &Arc<Control>, config: Config) -> anyhow::Result<()> {
        let mut backends = self.ferrite_backends(&config.pools).await?;
        let mut state = self.state.lock();
        let plan = |pool: &PoolConfig| make_plan(pool, backends.remove(&pool.name), state.pools.get(&pool.name));
        let plans = config.pools.iter().map(plan).collect::<anyhow::Result<Vec<_>>>()?;
        let listeners = make_listeners(&config.pools, &state.pools)?;
        state.config = config;
        let pools = plans.into_iter().zip(listeners).map(|(plan, listener)| {
            let tasks = self.spawn_pool_tasks(&plan);
            (plan.config.name.clone(), PoolState { plan, listener, tasks })
        });
        state.pools = pools.collect();
        self.publish(&state);
        Ok(())
    }

    /// Returns the backend of each Ferrite pool by name. Fails if a new or changed one refuses to start.
    async fn ferrite_backends(&self, pools: &[PoolConfig]) -> anyhow::Result<BTreeMap<String, Arc<ferrite::Backend>>> {
        let (mut backends, mut new) = (BTreeMap::new(), Vec::new());
        for pool in pools.iter().filter(|pool| pool.backend == Backend::Ferrite) {
            let old = self
                .state
                .lock()
                .pools
                .get(&pool.name)
                .and_then(|old| old.plan.ferrite.clone());
            let backend = ferrite::Backend::of(pool, pools, old.as_ref());
            if !old.is_some_and(|old| Arc::ptr_eq(&old, &backend)) {
                new.push(Arc::clone(&backend));
            }
            backends.insert(pool.name.clone(), backend);
        }
        let refusals = futures::future::join_all(new.iter().map(|backend| backend.refusal())).await;
        let refusals = Vec::from_iter(refusals.into_iter().flatten());
        anyhow::ensure!(refusals.is_empty(), "{}", refusals.join("\n"));
        Ok(backends)
    }

    fn spawn_pool_tasks(self: &Arc<Control>, plan: &Arc<PoolPlan>) -> Vec<JoinHandle<()>> {
        let (control, config) = (Arc::clone(self), Arc::clone(&plan.config));
        let mut tasks = Vec::new();
        match config.backend {
            Backend::Servers => tasks.push(tokio::spawn(probe::watch_ring(control, Arc::clone(plan)))),
            Backend::Cluster => tasks.push(tokio::spawn(follow::cluster(control, Arc::clone(plan)))),
            Backend::Sentinel => tasks.push(tokio::spawn(sentinel::follow(control, Arc::clone(plan)))),
            Backend::Ferrite => {
                let backend = plan.ferrite.clone().expect("a Ferrite pool has a backend");
                tasks.push(tokio::spawn(backend.monitor()));
            }
        }
        if matches!(config.backend, Backend::Cluster | Backend::Sentinel) {
            tasks.push(tokio::spawn(probe::watch_failing(Arc::clone(self), Arc::clone(plan))));
        }
        if config.protocol == Protocol::Redis && config.backend != Backend::Ferrite {
            tasks.push(tokio::spawn(info::follow(Arc::clone(self), Arc::clone(plan))));
        }
        if config.learn_commands && config.backend != Backend::Ferrite {
            tasks.push(tokio::spawn(follow::commands(Arc::clone(self), Arc::clone(plan))));
        }
        tasks
    }

    /// Changes the plan of a pool and publishes it. Does nothing if the pool has been reconfigured or `change` returns `None`.
    fn update_plan(&self, of: &Arc<PoolPlan>, change: impl FnOnce(&PoolPlan) -> Option<PoolPlan>) {
        let mut state = self.state.lock();
        let Some(pool) = state.pools.get_mut(&of.config.name) else {
            return;
        };
        // A reload replaced the configuration, and the new one has its own tasks.
        if !Arc::ptr_eq(&pool.plan.config, &of.config) {
            return;
        }
        let Some(plan) = change(&pool.plan) else {
            return;
        };
        pool.plan = Arc::new(plan);
        self.publish(&state);
    }

    /// Publishes a new topology for a pool.
    fn set_topology(&self, of: &Arc<PoolPlan>, topology: Topology) {
        self.update_plan(of, |plan| Some(replace_parts(plan, Some(topology), None)));
    }

    /// Returns the current topology of a pool.
    fn topology(&self, of: &PoolPlan) -> Arc<Topology> {
        let state = self.state.lock();
        let pool = state.pools.get(&of.config.name);
        pool.map_or_else(|| Arc::new(Topology::empty()), |pool| Arc::clone(&pool.plan.topology))
    }

    fn publish(&self, state: &State) {
        let server = &state.config.server;
        let pools = state.config.pools.iter().filter_map(|pool| state.pools.get(&pool.name));
        self.plans.send_replace(Arc::new(Plan {
            pools: pools
                .map(|pool| (Arc::clone(&pool.plan), Arc::clone(&pool.listener)))
                .collect(),
            slow: server.slow.0,
            big: server.big.0,
            drain: server.drain.0,
        }));
    }

    /// Starts the admin endpoints and the configuration watcher, which run until the process exits.
    pub async fn run(self: Arc<Control>) -> anyhow::Result<()> {
        let admin_addr = self.state.lock().config.server.admin_addr.clone();
        if !admin_addr.is_empty() {
            let addr = admin::serve(Arc::clone(&self), &admin_addr).await?;
            println!("admin listening on {addr}");
        }
        if self.path.is_some() {
            // Install the handler before reporting readiness. Without it, SIGHUP would terminate the process.
            let hangup = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
            tokio::spawn(reload::follow(Arc::clone(&self), hangup));
        }
        Ok(())
    }
}

/// Builds the users of a pool. Their permissions refer to command indexes in `table`.
fn users(pool: &PoolConfig, table: &Table) -> Arc<[Arc<User>]> {
    pool.users.iter().map(|user| Arc::new(User::new(user, table))).collect()
}

/// Returns a copy of `plan` with the given parts replaced.
fn replace_parts(plan: &PoolPlan, topology: Option<Topology>, table: Option<Arc<Table>>) -> PoolPlan {
    PoolPlan {
        users: table
            .as_ref()
            .map_or_else(|| Arc::clone(&plan.users), |table| users(&plan.config, table)),
        config: Arc::clone(&plan.config),
        topology: topology.map_or_else(|| Arc::clone(&plan.topology), Arc::new),
        table: table.unwrap_or_else(|| Arc::clone(&plan.table)),
        acceptor: plan.acceptor.clone(),
        connector: plan.connector.clone(),
        backend_info: Arc::clone(&plan.backend_info),
        stale: Arc::clone(&plan.stale),
        health: Arc::clone(&plan.health),
        ferrite: plan.ferrite.clone(),
    }
}

/// Returns a listener for each pool, in order. An address that stays in use keeps its socket, even if it moves to another pool.
fn make_listeners(pools: &[PoolConfig], old: &BTreeMap<String, PoolState>) -> anyhow::Result<Vec<Arc<Listener>>> {
    let context = |pool: &PoolConfig| format!("pool {:?}: cannot listen on {}", pool.name, pool.listen);
    let mut unused: Vec<&PoolState> = old.values().collect();
    let mut matched = Vec::new();
    for pool in pools {
        let listen = Listen::resolve(&pool.listen).map_err(anyhow::Error::msg);
        let listen = listen.with_context(|| context(pool))?;
        let is_same = |old: &&PoolState| {
            let config = &old.plan.config;
            old.listener.address == listen.address || (config.name == pool.name && config.listen == pool.listen)
        };
        let kept = unused.iter().position(is_same).map(|at| unused.swap_remove(at));
        matched.push((pool, listen, kept));
    }
    let replaced: Vec<&Listener> = unused.iter().map(|old| &*old.listener).collect();
    let mut listeners = Vec::new();
    for (pool, listen, kept) in &matched {
        listeners.push(match kept {
            Some(old) => Arc::clone(&old.listener),
            None => Arc::new(Listener::bind(listen, &replaced).with_context(|| context(pool))?),
        });
    }
    // Last, so that a rejected configuration changes no permissions.
    for (pool, listen, kept) in &matched {
        if let Some(old) = kept.filter(|old| old.plan.config.listen != pool.listen) {
            old.listener.set_mode(listen.mode).with_context(|| context(pool))?;
        }
    }
    Ok(listeners)
}

/// Builds the plan of a pool, and carries over state from `old`.
fn make_plan(
    pool: &PoolConfig,
    ferrite: Option<Arc<ferrite::Backend>>,
    old: Option<&PoolState>,
) -> anyhow::Result<Arc<PoolPlan>> {
    let table = match old {
        Some(old) if pool.learn_commands => Arc::clone(&old.plan.table),
        _ => Arc::new(Table::redis()),
    };
    let topology = match pool.backend {
        // An unhealthy server stays unhealthy until probes succeed.
        Backend::Servers => Topology::ring(pool, |addr| old.is_some_and(|old| old.plan.topology.is_unhealthy(addr))),
        // Keep the known topology until the servers report a new one.
        _ => match old.filter(|old| has_same_discovery(&old.plan.config, pool)) {
            Some(old) => Topology {
                is_inherited: old.plan.topology.is_inherited || old.plan.config.servers != pool.servers,
                ..(*old.plan.topology).clone()
            },
            None => Topology::empty(),
        },
    };
    let tls = |error: String| anyhow::anyhow!("pool {}: {error}", pool.name);
    let plan = PoolPlan {
        acceptor: crate::tls::next_acceptor(pool, old.map(|old| &*old.plan)).map_err(tls)?,
        connector: crate::tls::next_connector(pool, old.map(|old| &*old.plan)).map_err(tls)?,
        config: Arc::new(pool.clone()),
        topology: Arc::new(topology),
        users: users(pool, &table),
        table,
        backend_info: old
            .filter(|old| old.plan.config.backend == pool.backend)
            .map_or_else(Arc::default, |old| Arc::clone(&old.plan.backend_info)),
        stale: Arc::new(Notify::new()),
        health: old.map_or_else(Arc::default, |old| Arc::clone(&old.plan.health)),
        ferrite,
    };
    Ok(Arc::new(plan))
}

/// Returns true if both configurations discover the same thing: the slots of a cluster, or the master with the same name.
fn has_same_discovery(old: &PoolConfig, new: &PoolConfig) -> bool {
    old.backend == new.backend && (new.backend != Backend::Sentinel || old.sentinel_master == new.sentinel_master)
}
