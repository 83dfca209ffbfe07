//! Keeps a store's grants, keyspace states and quotas current, and reports to PD what each keyspace uses (RFC 18).
//!
//! A store loads the policy before it serves, and keeps the last one while PD is unreachable. `service::guard` enforces it.

mod exchange;
mod logs;
mod meter;
mod parts;
mod space;
mod survey;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use base::{KeyRange, MonoTime, StoreId};
use engine::Engine;
use net::tenants::Registry;
use proto::ferrite_tenant::{Enforcement, Policy, Revocation, SyncRequest, Usage};
use proto::revocation;
use raftstore::shell::RaftStore;
use storage::ApiVersion;
use storage::txn::Txn;
use tokio::task::JoinHandle;
use tracing::{debug, warn};

use self::exchange::Exchange;
use self::logs::LogEraser;
pub use self::meter::Quotas;
pub(crate) use self::meter::{Lane, Meter, Meters};
pub use self::space::destroy_keyspace;
use self::survey::Survey;
use crate::disk::pd_copy;
use crate::pd_client::{self, PdLink, deadline};

/// The interval between reports to PD, which is also how long a change takes to arrive.
const INTERVAL: Duration = Duration::from_secs(1);
/// An empty file that exists while the store enforces grants.
const MARKER: &str = "grants-enforced";

/// A store's side of the policy.
pub struct Enforcer {
    store: StoreId,
    link: Arc<dyn PdLink>,
    registry: Registry,
    exchange: Exchange,
    /// Absent unless the store has keyspaces. On API V1, their keys are ordinary keys.
    engine: Option<Arc<dyn Engine>>,
    survey: Option<Survey>,
    dir: PathBuf,
    has_marker: bool,
    /// The version of the policy whose keyspaces the engine has, and the write of a newer one.
    saved_version: Option<u64>,
    saving: Option<JoinHandle<Option<u64>>>,
    /// The version of the policy that PD had last, and revocations of this node that it lacks.
    lost: Option<(u64, Vec<Revocation>)>,
    /// The [`RaftStore::led_version`] of the regions in `exchange`.
    led_version: Option<u64>,
    reported_at: MonoTime,
}

/// Makes `registry` enforce grants if the store in `dir` did when it last ran.
pub fn recall(dir: &Path, registry: &Registry) {
    if dir.join(MARKER).exists() {
        registry.assume_enforced();
    }
}

/// Fails if the cluster enforces grants and this node cannot.
pub fn check_can_enforce(registry: &Registry) -> anyhow::Result<()> {
    match registry.obstacle() {
        Some(obstacle) if registry.is_enforced() => {
            bail!("the cluster enforces grants, but {obstacle}: correct the section [security], see docs/operate/tenants.md")
        }
        _ => Ok(()),
    }
}

impl Enforcer {
    /// Loads the policy from PD. Call it before the store serves requests.
    pub async fn start(
        store: StoreId,
        link: Arc<dyn PdLink>,
        registry: Registry,
        (engine, api): (Arc<dyn Engine>, ApiVersion),
        dir: &Path,
    ) -> anyhow::Result<Enforcer> {
        recall(dir, &registry);
        let engine = (api == ApiVersion::V2).then_some(engine);
        let mut enforcer = Enforcer {
            store,
            link,
            registry,
            exchange: Exchange::new(net::random_id()),
            survey: engine.clone().map(Survey::new),
            engine,
            dir: dir.to_owned(),
            has_marker: dir.join(MARKER).exists(),
            saved_version: None,
            saving: None,
            lost: None,
            led_version: None,
            reported_at: MonoTime::now(),
        };
        enforcer.sync(None).await.context("get the grants from PD")?;
        check_can_enforce(&enforcer.registry)?;
        Ok(enforcer)
    }

    pub fn quotas(&self) -> Arc<Quotas> {
        self.exchange.quotas.clone()
    }

    /// Runs until aborted.
    pub async fn run(mut self, txn: Arc<Txn>, raft: RaftStore) {
        let reclaimer = self.engine.clone().map(|engine| {
            let eraser = LogEraser::open(raft.clone(), &self.dir);
            space::reclaim(engine, txn, eraser, self.registry.clone(), self.quotas())
        });
        let syncs = async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if let Err(error) = self.sync(Some(&raft)).await {
                    // The store's heartbeats already warn about an unreachable PD.
                    debug!(error = %base::log::chain(&error), "get the grants from PD");
                }
            }
        };
        futures::future::join(syncs, futures::future::OptionFuture::from(reclaimer)).await;
    }

    /// `raft` is absent while the store starts.
    async fn sync(&mut self, raft: Option<&RaftStore>) -> Result<(), pd_client::Error> {
        let known = self.registry.rules();
        let usage = self.measure(raft, known.policy()).await;
        // `server.require-grants` does not count. PD would turn grants on, and a restore would then keep the empty list.
        let was_enforced = self.is_on(known.policy(), self.has_marker);
        let mut request = SyncRequest {
            cluster_id: self.link.cluster().0,
            store_id: self.store.0,
            was_enforced,
            starts_encryption: self.registry.starts_encryption(),
            usage,
            lost_revocations: self.lost.as_ref().map(|(_, lost)| lost.clone()).unwrap_or_default(),
            ..self.exchange.report(known.policy())
        };
        let response = self.link.sync_tenants(&mut request, deadline()).await;
        self.exchange.on_sent(&request);
        let new = self.exchange.on_response(known.policy(), response?);
        let policy = new.as_ref().unwrap_or(known.policy());
        // The marker and the quotas come first, because installing a policy confirms it.
        self.update_marker(self.is_on(policy, was_enforced)).await;
        self.registry.install(policy);
        self.maybe_save_keyspaces(policy).await;
        if self.lost.as_ref().is_none_or(|(version, _)| *version != policy.version) {
            let mut lost = revocation::missing(&policy.revocations, &self.registry.revoked().list());
            lost.truncate(revocation::PER_REQUEST_MAX);
            self.lost = Some((policy.version, lost));
        }
        Ok(())
    }

    fn is_on(&self, policy: &Policy, if_unset: bool) -> bool {
        self.registry.is_closed_by(policy) || (if_unset && policy.enforcement() == Enforcement::Unset)
    }

    /// Measures what has changed, and returns the rates since the last call.
    async fn measure(&mut self, raft: Option<&RaftStore>, policy: &Policy) -> Vec<Usage> {
        let (Some(survey), Some(raft), exchange) = (&mut self.survey, raft, &mut self.exchange) else {
            return Vec::new();
        };
        let now = MonoTime::now();
        let elapsed = now.since(std::mem::replace(&mut self.reported_at, now)).max(INTERVAL);
        let usage = exchange.quotas.take_rates(elapsed);
        let version = raft.led_version();
        if self.led_version.replace(version) != Some(version) {
            let led = raft.led_regions().into_iter();
            exchange
                .parts
                .set_led(led.map(|region| KeyRange::new(&region.start_key, &region.end_key)).collect());
        }
        survey.find_changes(exchange);
        survey.maybe_poll(&mut exchange.parts, policy);
        survey.measure(&mut exchange.parts).await;
        usage
    }

    /// Does not wait for the disk, which must not delay grants. After a failure, the next call tries again.
    async fn maybe_save_keyspaces(&mut self, policy: &Policy) {
        if let Some(saving) = self.saving.take_if(|saving| saving.is_finished()) {
            self.saved_version = saving.await.ok().flatten();
        }
        let version = Some(policy.version);
        let Some(engine) = self
            .engine
            .clone()
            .filter(|_| self.saving.is_none() && self.saved_version != version)
        else {
            return;
        };
        let keyspaces = policy.keyspaces.clone();
        self.saving = Some(tokio::task::spawn_blocking(move || {
            let saved = pd_copy::write_keyspaces(&*engine, keyspaces);
            saved
                .inspect_err(|error| warn!(error = format!("{error:#}"), "failed to save the keyspaces; will retry"))
                .ok()
                .and(version)
        }));
    }

    /// After a failure, the next call tries again.
    async fn update_marker(&mut self, is_enforced: bool) {
        let dir = self.dir.clone();
        if is_enforced == self.has_marker {
            return;
        }
        match tokio::task::spawn_blocking(move || set_marker(&dir, is_enforced)).await {
            Ok(Ok(())) => self.has_marker = is_enforced,
            Ok(Err(error)) => warn!(%error, file = MARKER, "failed to record whether grants are enforced"),
            // The runtime is shutting down.
            Err(_) => {}
        }
    }
}

fn set_marker(dir: &Path, exists: bool) -> io::Result<()> {
    let path = dir.join(MARKER);
    if exists {
        File::create(path)?.sync_all()?;
    } else if path.exists() {
        fs::remove_file(path)?;
    }
    File::open(dir)?.sync_all()
}
