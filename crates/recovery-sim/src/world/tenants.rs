//! Changes grants, quotas, keyspaces and revocations, and checks that the changes last, also through standbys and backups.

use anyhow::{Context, Result, ensure};
use base::Ts;
use history::timeline::Window;
use pd::role::Role;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use proto::ferrite_tenant::{
    Access, Change, ChangeRequest, Grant, GrantList, Priority, Revocation, RevokeCertificates, SetQuota, SetState,
};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use recovery::tenants::Tenants;
use recovery::{Connections, Site};
use storage::ApiVersion;

use super::World;
use super::changes::Origin;
use super::past::{Setting, Settings};
use super::standbys::{Pair, Phase};
use crate::guarantee::Guarantee;
use crate::step::{Action, Step, ZONES};

/// A keyspace without data, beside those of the zones.
const SPARE_KEYSPACE: u32 = ZONES.len() as u32;
const QUOTA_BYTES: u64 = 1 << 40;
const LIFE_TIME_MS: u64 = 1000;

impl World {
    /// Turns a setting on or off, in a cluster of any role. A command that succeeds must have a lasting effect.
    pub(super) async fn change_setting(&mut self, step: Step) -> Result<()> {
        let (on, zone) = (step.on, step.pick % ZONES.len());
        let setting = match (step.action, self.shape.api, step.pick) {
            (Action::RevokeCertificate, ..) => Setting::Revocation(step.pick),
            (_, ApiVersion::V2, 2 | 3) => Setting::LifeTime(zone),
            (_, ApiVersion::V2, 4 | 5) => Setting::Quota(zone),
            (_, ApiVersion::V2, 6 | 7) => Setting::SpareKeyspace,
            _ => Setting::Grant(zone),
        };
        let (current, cluster) = (self.tenants(on).await?, &mut self.clusters[on]);
        let is_on = setting.is_permanent() || !is_set(&current, setting);
        let (from, role) = (cluster.now().await?, cluster.role);
        if setting == Setting::SpareKeyspace && spare_keyspace(&current).is_none() {
            if !cluster.is_settled() {
                return Ok(());
            }
            cluster.create_keyspace(SPARE_KEYSPACE, "spare").await?;
        }
        let toggle = cluster.past.toggles.len();
        cluster.past.toggles.push((setting, is_on, Window::new(from, Ts::MAX)));
        // A new standby replaces the settings that its target had. One of a zone shares them with the target's own.
        let may_be_replaced =
            cluster.role == Role::Standby && self.pair.is_some_and(|pair| !pair.is_exclusive || !pair.keys.is_empty());
        let must_succeed = cluster.is_primary() || setting.is_permanent();
        let earlier = cluster.past.settings.remove(&setting);
        self.journal.note(format_args!("set {setting:?} to {is_on}"));

        let change = change_of(self.shape.api, setting, is_on);
        let exit = self.execute(on, async move |site| send_as_admin(&site, change).await).await?;
        // PD rejects the revocation of a grant that is already gone.
        let is_moot = self.turn.is_interrupted && !is_on && !is_set(&self.tenants(on).await?, setting);
        self.turn.is_overtaken |= self.clusters[on].role != role;
        let is_done = self.judge(exit, must_succeed && !is_moot)?.is_some();
        let now = self.clusters[on].now().await?;
        self.clusters[on].past.toggles[toggle].2.to = now;
        let settings = &mut self.clusters[on].past.settings;
        // If another change has interrupted this one, either may have been the last.
        let is_overtaken = settings.remove(&setting).is_some() || self.turn.is_overtaken;
        if is_done && (setting.is_permanent() || !(is_overtaken || may_be_replaced)) {
            settings.insert(setting, (is_on, now));
        } else if !is_done && !self.turn.is_interrupted {
            settings.extend(earlier.map(|earlier| (setting, earlier)));
        }
        Ok(())
    }

    pub(super) async fn check_settings(&self) -> Result<()> {
        for cluster in self.clusters.iter().filter(|cluster| cluster.servers.is_running()) {
            let checked = self.check_has(cluster.index, &cluster.past.settings).await;
            checked.context("a command has succeeded, but was undone")?;
        }
        Ok(())
    }

    /// A promoted standby has the source's settings as of its recovery point. A switchover loses none that the source accepted.
    pub(super) async fn inherit_settings(&mut self, pair: Pair, point: Ts) -> Result<()> {
        let mut due = self.clusters[pair.source].past.settings.clone();
        due.retain(|setting, (is_on, ts)| match *setting {
            // A fenced cluster still accepts a revocation for itself.
            Setting::Revocation(_) => *ts <= point,
            _ if pair.keys.is_empty() => *ts <= point || pair.phase == Phase::Switched,
            Setting::Quota(zone) | Setting::LifeTime(zone) => *ts <= point && *is_on && ZONES[zone] == pair.keys,
            // A cluster with other data does not start to enforce grants.
            Setting::Grant(_) | Setting::SpareKeyspace => false,
        });
        self.check_has(pair.target, &due)
            .await
            .context("the standby lacks a change of its source")?;
        if pair.keys.is_empty() && pair.phase != Phase::Switched {
            self.check_nothing_is_early(pair.target, Origin::at(pair.source, point))
                .await?;
        }
        let target = &mut self.clusters[pair.target];
        let now = target.now().await?;
        target
            .past
            .settings
            .extend(due.into_iter().map(|(setting, (is_on, _))| (setting, (is_on, now))));
        Ok(())
    }

    /// Every restore brings the revocations along. One of all keys into a new cluster brings all settings.
    pub(super) async fn check_restored_settings(&self, on: usize, origin: Origin, has_all: bool) -> Result<()> {
        let mut due = self.clusters[origin.cluster].past.settings.clone();
        due.retain(|setting, (_, ts)| *ts <= origin.ts && (has_all || setting.is_permanent()));
        self.check_has(on, &due)
            .await
            .context("the restore lacks a change of its source")?;
        if has_all && origin.finished.is_none() {
            self.check_nothing_is_early(on, origin).await?;
        }
        Ok(())
    }

    async fn check_nothing_is_early(&self, on: usize, origin: Origin) -> Result<()> {
        let past = &self.clusters[origin.cluster].past;
        // A restore or a standby changes settings too.
        if !past.is_unbroken_since("", origin.ts) || self.clusters[origin.cluster].change.is_some() {
            return Ok(());
        }
        let checked = self.check_has(on, &past.settings_before_changes(origin.ts)).await;
        self.require(
            Guarantee::Timeline,
            checked.context("a later change of the source has overtaken the data"),
        )
    }

    async fn check_has(&self, on: usize, settings: &Settings) -> Result<()> {
        if !settings.is_empty() {
            let current = self.tenants(on).await?;
            for (setting, (is_on, ts)) in settings {
                ensure!(
                    is_set(&current, *setting) == *is_on,
                    "{setting:?} was set to {is_on} by {ts}, but cluster {on} differs"
                );
            }
        }
        Ok(())
    }

    async fn tenants(&self, on: usize) -> Result<Tenants> {
        Ok(Tenants::read(&Connections::new(self.clusters[on].pd())).await?)
    }
}

fn is_set(tenants: &Tenants, setting: Setting) -> bool {
    let policy = &tenants.policy;
    let quota = |zone: usize| {
        let keyspace = policy.keyspaces.iter().find(|keyspace| keyspace.id == zone as u32);
        keyspace.and_then(|keyspace| keyspace.quota).unwrap_or_default()
    };
    match setting {
        Setting::Grant(zone) => policy.grants.iter().any(|grant| grant.name == ZONES[zone]),
        Setting::Quota(zone) => quota(zone).space_bytes == QUOTA_BYTES,
        Setting::LifeTime(zone) => (quota(zone).gc_life_time_ms, quota(zone).priority()) == (LIFE_TIME_MS, Priority::Low),
        Setting::SpareKeyspace => spare_keyspace(tenants) == Some(KeyspaceState::Enabled),
        Setting::Revocation(number) => policy.revocations.contains(&revocation(number)),
    }
}

fn change_of(api: ApiVersion, setting: Setting, is_on: bool) -> Kind {
    match setting {
        Setting::Grant(zone) => {
            let scope = if api == ApiVersion::V2 {
                Scope::Keyspace(zone as u32)
            } else {
                Scope::Prefix(ZONES[zone].into())
            };
            let grants = vec![Grant {
                name: ZONES[zone].to_owned(),
                scope: Some(scope),
                access: Access::Write.into(),
            }];
            (if is_on { Kind::Grant } else { Kind::Revoke })(GrantList { grants })
        }
        Setting::Quota(zone) => Kind::SetQuota(SetQuota {
            keyspace: zone as u32,
            space_bytes: Some(if is_on { QUOTA_BYTES } else { 0 }),
            ..SetQuota::default()
        }),
        Setting::LifeTime(zone) => Kind::SetQuota(SetQuota {
            keyspace: zone as u32,
            gc_life_time_ms: Some(if is_on { LIFE_TIME_MS } else { 0 }),
            priority: Some(if is_on { Priority::Low } else { Priority::Unset }.into()),
            ..SetQuota::default()
        }),
        Setting::SpareKeyspace => {
            let state = if is_on {
                KeyspaceState::Enabled
            } else {
                KeyspaceState::Disabled
            };
            Kind::SetState(SetState {
                keyspace: SPARE_KEYSPACE,
                state: state.into(),
            })
        }
        Setting::Revocation(number) => Kind::RevokeCertificates(RevokeCertificates {
            revocations: vec![revocation(number)],
            ..RevokeCertificates::default()
        }),
    }
}

fn spare_keyspace(tenants: &Tenants) -> Option<KeyspaceState> {
    tenants
        .keyspaces
        .iter()
        .find(|keyspace| keyspace.id == SPARE_KEYSPACE)
        .map(KeyspaceMeta::state)
}

fn revocation(number: usize) -> Revocation {
    Revocation::of_name(&format!("leaked-{number}"), 1)
}

/// Unlike the change of a job, this one obeys the cluster's role.
pub async fn send_as_admin(site: &Site, kind: Kind) -> Result<()> {
    let cluster = site.connect().await?;
    let request = ChangeRequest {
        cluster_id: cluster.id(),
        change: Some(Change {
            kind: Some(kind),
            ..Change::default()
        }),
        ignores_role: Some(false),
    };
    cluster
        .call_pd(async |channel| TenantsClient::new(channel).change(request.clone()).await)
        .await?;
    Ok(())
}
