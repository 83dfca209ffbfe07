//! Keeps a store at the cluster's level: it learns the level from PD, makes it durable, and only then lets features see it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::Router;
use base::{ClusterLevel, SharedLevel};
use engine::Engine;
use kv_server::pd_client::{PdLink, deadline};
use raftstore::log::EngineLog;
use raftstore::store;
use tracing::{debug, info, warn};

use crate::node::blocking;

/// How often a store asks PD while an upgrade is unfinished.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the cluster level.
#[derive(Clone)]
pub struct LevelFollower {
    /// A part of the store that has a gate takes a clone.
    level: SharedLevel,
    link: Arc<dyn PdLink>,
    engine: Arc<dyn Engine>,
    log: Arc<EngineLog>,
}

impl LevelFollower {
    /// Loads the level. Call it after PD has accepted the store, and before the store serves requests.
    pub async fn start(link: Arc<dyn PdLink>, engine: Arc<dyn Engine>, log: Arc<EngineLog>) -> anyhow::Result<LevelFollower> {
        let recorded = store::read_level(&*engine)?;
        let current = link.cluster_level(deadline()).await.context("get the cluster level")?;
        current.check_floor("the cluster")?;
        if current < recorded {
            warn!(%current, %recorded, "PD has lost the cluster level; run `ferrite ctl upgrade finish`");
        }
        let level = SharedLevel::default();
        let follower = LevelFollower {
            level,
            link,
            engine,
            log,
        };
        if recorded < current {
            follower.record(current).await?;
        } else {
            follower.adopt(recorded).await?;
        }
        Ok(follower)
    }

    pub fn shared(&self) -> SharedLevel {
        self.level.clone()
    }

    /// The route at which `ferrite ctl upgrade` checks this store.
    pub fn routes(&self) -> Router {
        let level = self.level.clone();
        dashboard::upgrade::node_routes(move || level.get())
    }

    /// Runs until the store has the highest level that it supports.
    pub async fn run(self) {
        while self.level.get() < ClusterLevel::NEWEST {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.link.cluster_level(deadline()).await {
                Ok(current) if current <= self.level.get() => {}
                Ok(current) => {
                    if let Err(error) = self.record(current).await {
                        warn!(error = format!("{error:#}"), "failed to follow the cluster level");
                    }
                }
                // The store's heartbeats already warn about an unreachable PD.
                Err(error) => debug!(error = %base::log::chain(&error), "get the cluster level"),
            }
        }
    }

    async fn record(&self, level: ClusterLevel) -> anyhow::Result<()> {
        ensure!(
            level <= ClusterLevel::NEWEST,
            "this release does not support cluster level {level}"
        );
        let engine = self.engine.clone();
        blocking(move || store::raise_level(&*engine, level).context("record the cluster level")).await?;
        info!(%level, "the store has recorded the cluster level");
        self.adopt(level).await
    }

    /// Starts to use a level that is durable.
    async fn adopt(&self, level: ClusterLevel) -> anyhow::Result<()> {
        let log = self.log.clone();
        blocking(move || log.adopt_level(level).context("start a Raft log file in the new format")).await?;
        self.level.raise(level);
        Ok(())
    }
}
