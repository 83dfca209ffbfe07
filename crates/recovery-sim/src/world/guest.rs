//! The *guest*: a tenant whose keyspace is created, filled and removed during a run. It exists only on API V2.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::{Keyspace, TxnOptions};
use history::timeline::Window;
use pd::role::Role;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{RemoveKeyspace, SetState};
use proto::keyspacepb::KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use recovery::tenants::{self, Tenants};
use recovery::{Connections, Site};
use storage::ApiVersion;

use super::World;
use super::cluster::{Cluster, connect, site};
use super::tenants::send_as_admin;
use crate::step::Step;

const ID: u32 = 3;
/// The name of the keyspace, its only key, and that key's value.
const NAME: &str = "guest";
const GRACE_SECONDS: u64 = 3600;
/// The stores learn of a keyspace's state within this time.
const POLICY_DELAY: Duration = Duration::from_millis(1200);

impl World {
    /// A name cannot be used again, so no cluster creates the keyspace after its removal.
    pub(super) async fn add_guest(&mut self, step: Step) -> Result<()> {
        let cluster = &mut self.clusters[step.on];
        if self.shape.api != ApiVersion::V2 || self.is_guest_removed || !cluster.is_settled() {
            return Ok(());
        }
        cluster.create_keyspace(ID, NAME).await?;
        // An interrupted command, or a restore of its time, has left the keyspace disabled.
        if cluster.guest_state().await? != Some(Enabled) {
            return Ok(());
        }
        let (txn, _) = connect(step.on, Some(Keyspace::Id(ID))).await?;
        txn.write(vec![(NAME.into(), Some(NAME.into()))], TxnOptions::default())
            .await?;
        let now = cluster.now().await?;
        cluster.past.set_guest(Some(true), now);
        self.count("done");
        Ok(())
    }

    /// Creates the keyspace first, if there is none. A standby of the whole cluster must refuse.
    pub(super) async fn remove_guest(&mut self, step: Step) -> Result<()> {
        if self.clusters[step.on].guest_state().await?.is_none() {
            self.add_guest(step).await?;
        }
        let is_standby = |cluster: &Cluster| {
            cluster
                .past
                .closure()
                .is_some_and(|it| it.role == Role::Standby && it.keys.is_empty())
        };
        let cluster = &mut self.clusters[step.on];
        let (is_primary, was_standby) = (cluster.is_primary(), is_standby(cluster));
        if !(is_primary || was_standby) || cluster.guest_state().await?.is_none_or(|state| state == Tombstone) {
            return Ok(());
        }
        self.is_guest_removed = true;
        let now = cluster.now().await?;
        cluster.past.set_guest(None, now);
        let has_grace = step.pick % 2 == 1 && self.is_upgraded();
        let command = async move |site: Site| {
            let current = state_in(&Tenants::read(&*site.connect().await?).await?);
            if has_grace && current < Some(Archived) {
                send_as_admin(&site, set_state(Disabled)).await?;
                send_as_admin(&site, remove(0)).await?;
                // This is what PD's leader does at the end of the period, which it measures in whole seconds.
                base::runtime::sleep(Duration::from_secs(1)).await;
                send_as_admin(&site, Kind::EraseKeyspace(ID)).await?;
                return Ok(());
            }
            for state in [Disabled, Archived, Tombstone]
                .into_iter()
                .filter(|state| Some(*state) > current)
            {
                send_as_admin(&site, set_state(state)).await?;
            }
            Ok(())
        };
        // A step within this one must know that the stores may destroy the keys.
        self.clusters[step.on].past.timeline.add_break(NAME, Window::up_to(now));
        let exit = self.execute(step.on, command).await?;
        let is_primary = is_primary && self.clusters[step.on].is_primary();
        let is_done = self.judge(exit, is_primary)?.is_some();
        ensure!(
            !(is_done && was_standby && is_standby(&self.clusters[step.on]) && !self.turn.is_interrupted),
            "a standby has removed a keyspace"
        );
        if is_done && is_primary {
            let now = self.clusters[step.on].now().await?;
            self.clusters[step.on].past.set_guest(Some(false), now);
        }
        self.wait(POLICY_DELAY).await?;
        let now = self.clusters[step.on].now().await?;
        self.clusters[step.on].past.timeline.add_break(NAME, Window::up_to(now));
        Ok(())
    }

    /// The guest keeps its data wherever the command is interrupted, and so do its standbys and backups.
    pub(super) async fn undelete_guest(&mut self, step: Step) -> Result<()> {
        if self.clusters[step.on].guest_state().await?.is_none() {
            self.add_guest(step).await?;
        }
        if !self.is_upgraded() || self.is_guest_removed || self.clusters[step.on].guest_state().await?.is_none() {
            return Ok(());
        }
        let command = async |site: Site| {
            for change in [set_state(Disabled), remove(GRACE_SECONDS), set_state(Enabled)] {
                send_as_admin(&site, change).await?;
            }
            Ok(())
        };
        let was_primary = self.clusters[step.on].is_primary();
        let exit = self.execute(step.on, command).await?;
        let is_primary = was_primary && self.clusters[step.on].is_primary() && !self.is_guest_removed;
        self.judge(exit, is_primary && !self.turn.is_interrupted)?;
        self.wait(POLICY_DELAY).await
    }

    /// Returns true if a standby is impossible, because only the target has removed the keyspace.
    pub(super) async fn has_guest_conflict(&self, source: usize, target: usize) -> Result<bool> {
        let is_gone = async |on: usize| anyhow::Ok(self.clusters[on].guest_state().await? >= Some(Archived));
        Ok(self.is_guest_removed && is_gone(target).await? && !is_gone(source).await?)
    }
}

impl Cluster {
    /// Does nothing if the keyspace exists.
    pub async fn create_keyspace(&self, id: u32, name: &str) -> Result<()> {
        let cluster = Connections::new(self.pd());
        if Tenants::read(&cluster).await?.keyspaces.iter().any(|it| it.id == id) {
            return Ok(());
        }
        let keyspace = KeyspaceMeta {
            id,
            name: name.to_owned(),
            ..KeyspaceMeta::default()
        };
        Ok(tenants::create_keyspace(&cluster, &keyspace).await?)
    }

    /// Fails unless the guest has its data, or no usable keyspace. A keyspace may have been disabled early, and is enabled again.
    pub async fn check_guest(&self, is_present: Option<bool>) -> Result<()> {
        let Some(is_present) = is_present else { return Ok(()) };
        match (is_present, self.guest_state().await?) {
            (false, None | Some(Archived | Tombstone)) => return Ok(()),
            (false, Some(state)) => bail!("keyspace `{NAME}` had been removed by then, but is {state:?}"),
            (true, Some(Enabled)) => {}
            (true, Some(Disabled)) => {
                send_as_admin(&site(self.index), set_state(Enabled)).await?;
                base::runtime::sleep(POLICY_DELAY).await;
            }
            (true, state) => bail!("keyspace `{NAME}` had data at that time, but its state is {state:?}"),
        }
        let (txn, _) = connect(self.index, Some(Keyspace::Id(ID))).await?;
        let value = txn.snapshot(txn.timestamp().await?).get(NAME).await?;
        value
            .map(drop)
            .with_context(|| format!("keyspace `{NAME}` has lost its data"))
    }

    async fn guest_state(&self) -> Result<Option<KeyspaceState>> {
        Ok(state_in(&Tenants::read(&Connections::new(self.pd())).await?))
    }
}

fn state_in(tenants: &Tenants) -> Option<KeyspaceState> {
    tenants.keyspaces.iter().find(|it| it.id == ID).map(KeyspaceMeta::state)
}

fn remove(grace_seconds: u64) -> Kind {
    Kind::RemoveKeyspace(RemoveKeyspace {
        keyspace: ID,
        grace_seconds,
    })
}

fn set_state(state: KeyspaceState) -> Kind {
    Kind::SetState(SetState {
        keyspace: ID,
        state: state.into(),
    })
}
