//! [`Access`]: the grants and quotas that a restore installs before any data.
//!
//! A restore must neither leave tenants' keys open to each other, nor bring back a revoked grant:
//!
//! - It takes the grants of the restored time, without those that a newer record in the backup's directory lacks. It fails if
//!   such a record may be unreadable.
//! - A keyspace that it creates gets its grants, its quota and its state in the same step. An existing one keeps its own.
//! - A cluster that has never had a grant gets all of them, and enforces them. If it cannot, or if that would lock other clients
//!   out, the restore fails. It never opens a closed cluster.
//! - Data that was encrypted goes only into a cluster that encrypts.
//! - Every cluster gets the revoked certificates, even if the restore skips the grants.

use std::collections::{BTreeSet, HashSet};

use backup::directory::Directory;
use backup::error::Defect;
use backup::log::{self, newest};
use backup::ownership::{Branch, Ownership};
use backup::policy::Record;
use backup::stored::{Entry, is_removed};
use backup::{Error, ReadOptions, Result, catalog, policy};
use base::Ts;
use proto::ferrite_backup::{LogHeader, LogTenants, Span};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Adoption, Enforcement, Grant, Policy, Revocation, Security};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use proto::revocation;

use super::RestoreOptions;
use super::replay::Replay;
use super::source::Source;
use super::work::Work;
use crate::Cluster;
use crate::injected_bugs::{self, Bug};
use crate::owner::place_of;
use crate::tenants::{self, Tenants};

/// Keeps a change well below the size limit of a request.
const KEYSPACES_PER_CHANGE: usize = 256;
const UNKNOWN: &str =
    "the backup records no grants or quotas; if its cluster had any, set them up here, see docs/operate/tenants.md";

#[derive(Default)]
pub struct Access {
    /// What to add to the cluster's policy.
    pub policy: Policy,
    revocations: Vec<Revocation>,
    pub warnings: Vec<String>,
}

/// The grants and quotas of the restored time, without the access that the cluster is known to have taken away since.
#[derive(Default)]
pub struct SavedPolicy {
    policy: Policy,
    /// Why a record that may be newer cannot be read.
    unreadable: Option<Error>,
}

/// What decides how much of a backup's policy a cluster takes.
#[derive(Default)]
struct Target {
    policy: Policy,
    /// The keyspaces that the restore creates.
    created: BTreeSet<u32>,
    /// Why the cluster must not start to enforce grants.
    reason_to_stay_open: Option<String>,
    /// The backup is of this cluster.
    is_origin: bool,
    /// The keys get other names, to which the grants do not apply.
    is_elsewhere: bool,
}

impl SavedPolicy {
    /// Returns `None` if nothing records the grants of the `selected` keys.
    pub async fn read(options: &RestoreOptions, source: &Source, selected: &[Span]) -> Result<Option<SavedPolicy>> {
        let saved = SavedPolicy::read_records(options, source, selected).await?;
        if !options.skip_grants {
            return Ok(saved);
        }
        let mut saved = saved.unwrap_or_default();
        saved.policy = Policy {
            security: saved.policy.security.map(|security| Security {
                requires_grants: false,
                ..security
            }),
            revocations: saved.policy.revocations,
            ..Policy::default()
        };
        Ok(Some(saved))
    }

    async fn read_records(options: &RestoreOptions, source: &Source, selected: &[Span]) -> Result<Option<SavedPolicy>> {
        if source.summary.format != "ferrite" {
            return Ok(None);
        }
        let (mut records, mut errors) = (Vec::new(), Vec::new());
        for (location, cluster_id) in source.neighbors.iter().cloned() {
            let parent = Directory::open(location)?;
            let (found, failures) = records_of_backups(&parent, cluster_id, source.summary.snapshot_ts).await;
            records.extend(found);
            errors.extend(failures);
            let directory = parent.join(log::DIRECTORY)?;
            match directory.read_message::<LogHeader>(log::HEADER).await {
                Ok((header, _)) if header.cluster_id == cluster_id => {
                    let read = async {
                        let branch = Ownership::read(&parent).await?.branch();
                        let logged = newest::read::<LogTenants>(&directory, &branch.prefix(log::TENANTS)).await?;
                        // A follower that takes bases with grants writes this file before its first segment.
                        let is_replayed = source.replay.as_ref().map(Replay::log_place) == Some(place_of(&directory.location));
                        if logged.is_none() && is_replayed && source.policy.is_some() && branch == Branch::default() {
                            let path = directory.show(&format!("{}*", log::TENANTS));
                            return Err(Error::Missing { path });
                        }
                        Ok(logged)
                    };
                    match read.await {
                        Ok(logged) => records.extend(logged.and_then(|logged| logged.policy).map(|policy| Record {
                            policy,
                            spans: header.spans,
                            keyspaces: None,
                        })),
                        Err(error) if options.allow_stale_grants || options.skip_grants => errors.push(error),
                        // It may be the only record that the cluster enforces grants.
                        Err(error) => return Err(Error::StaleGrants(error.to_string())),
                    }
                }
                Ok(_) | Err(Error::Missing { .. }) => {}
                Err(error) => errors.push(error),
            }
        }
        let Some(mut saved) = source.policy.clone().or(records.first().map(|_| Policy::default())) else {
            return Ok(None);
        };
        policy::update(&mut saved, records);
        // A backup of a release that recorded no grants gets the newest ones.
        if let Some(mut then) = source.policy.clone() {
            policy::restrict(&mut then, &saved);
            saved = then;
        }
        let live = source.metadata.keyspaces.iter().filter(|keyspace| !is_removed(keyspace));
        policy::take_other_keyspaces(&mut saved, &live.map(|keyspace| keyspace.id).collect());
        Ok(Some(SavedPolicy {
            policy: policy::narrow(&saved, selected),
            unreadable: errors.pop(),
        }))
    }
}

impl Access {
    /// `created` are the keyspaces that the cluster lacks.
    pub async fn plan(cluster: &Cluster, options: &RestoreOptions, work: &Work, created: &[KeyspaceMeta]) -> Result<Access> {
        let is_origin = work.summary.cluster_id == cluster.id();
        let closed = created.iter().filter(|keyspace| is_closed(keyspace));
        let mut warnings = Vec::from_iter(closed.map(|keyspace| match (&keyspace.name, keyspace.erase_seconds()) {
            (name, None) => format!("keyspace `{name}` was disabled, and stays so until you run `ferrite ctl keyspace enable {name}`"),
            (name, Some(_)) => format!(
                "keyspace `{name}` was removed, and is erased after a new grace period unless you run `ferrite ctl keyspace undelete \
                 {name}`"
            ),
        }));
        let Some(SavedPolicy {
            policy: saved,
            unreadable,
        }) = &work.policy
        else {
            warnings.extend((!is_origin).then(|| UNKNOWN.to_owned()));
            return Ok(Access {
                warnings,
                ..Access::default()
            });
        };
        if saved.requires_encryption()
            && !options.allow_unencrypted
            && let Some(node) = tenants::find_plain_node(cluster).await?
        {
            return Err(Error::Infeasible(format!(
                "the backup's cluster encrypts its data, but {node} is not known to have a master key; see docs/operate/encrypt.md, or pass --allow unencrypted"
            )));
        }
        let current = Tenants::read(cluster).await?;
        let mut target = Target {
            created: created.iter().map(|keyspace| keyspace.id).collect(),
            is_origin,
            is_elsewhere: work.rewrite.is_some(),
            ..Target::default()
        };
        if current.policy.enforcement() == Enforcement::Unset
            && (saved.enforces_grants() || saved.enforcement() == Enforcement::Off)
        {
            target.reason_to_stay_open = current.reason_to_stay_open(cluster, &work.spans).await?;
        }
        target.policy = current.policy;
        let mut access = Access::decide(saved, &target)?;
        if target.policy.enforces_grants() && !saved.enforces_grants() && !is_origin && !options.skip_grants {
            warnings.push("the backup's cluster was open, but here its clients need `ferrite ctl grants add`".to_owned());
        }
        let has_new_revocations = !revocation::missing(&target.policy.revocations, &saved.revocations).is_empty();
        // A repetition sends them again, because a node may not have confirmed them.
        if (has_new_revocations || !is_origin) && !injected_bugs::on(Bug::RestoreForgetsRevocations) {
            access.revocations.clone_from(&saved.revocations);
        }
        if let Some(error) = unreadable
            .as_ref()
            .filter(|_| !is_origin && cluster.pd().dialer().is_secure())
        {
            warnings.push(format!(
                "a revoked certificate may work here, so check `ferrite ctl security certificates revoked` afterwards; cannot \
                 look for newer revocations: {error}"
            ));
        }
        if let Some(error) = unreadable
            .as_ref()
            .filter(|_| has_new_revocations || !access.policy.grants.is_empty())
        {
            if !options.allow_stale_grants {
                return Err(Error::StaleGrants(error.to_string()));
            }
            warnings.push(format!(
                "a revoked grant may return, so check `ferrite ctl grants` afterwards; cannot look for newer grants: {error}"
            ));
        }
        access.warnings.extend(warnings);
        Ok(access)
    }

    pub fn enforces(&self) -> bool {
        self.policy.enforcement() == Enforcement::On
    }

    /// Also creates the keyspaces. It can be repeated after an interruption.
    pub async fn install(&self, cluster: &Cluster, created: &[KeyspaceMeta]) -> Result<()> {
        if let Some(node) = crate::access::copy(cluster, &self.revocations).await?.first() {
            return Err(Error::Revocations(format!(
                "{node} has not confirmed it; reconnect or stop it, and repeat the command"
            )));
        }
        let failed = |error: Error| Error::Grants(error.to_string());
        if !self.has_entries() && !created.iter().any(is_closed) {
            if self.enforces() {
                tenants::enforce(cluster, Kind::Enforce(self.policy.enforcement))
                    .await
                    .map_err(failed)?;
            }
            for keyspace in created {
                tenants::create_keyspace(cluster, keyspace).await?;
            }
            return Ok(());
        }
        for (index, adoption) in self.adoptions(created).into_iter().enumerate() {
            if index == 0 && self.enforces() {
                tenants::enforce(cluster, Kind::Adopt(adoption)).await.map_err(failed)?;
            } else {
                tenants::change(cluster, Kind::Adopt(adoption)).await.map_err(failed)?;
            }
        }
        Ok(())
    }

    fn has_entries(&self) -> bool {
        !self.policy.grants.is_empty() || !self.policy.keyspaces.is_empty()
    }

    fn decide(saved: &Policy, target: &Target) -> Result<Access> {
        let (mut access, current) = (Access::default(), target.policy.enforcement());
        let starts = current == Enforcement::Unset && !target.is_origin && target.reason_to_stay_open.is_none();
        let is_closed = target.policy.enforces_grants();
        if starts {
            access.policy.set_enforcement(match saved.enforcement() {
                Enforcement::Unset if is_closed || !saved.enforces_grants() => Enforcement::Unset,
                Enforcement::Off if !is_closed => Enforcement::Off,
                _ => Enforcement::On,
            });
        } else if saved.enforces_grants() && !is_closed && !target.is_origin {
            let reason = target.reason_to_stay_open.as_deref().unwrap_or("its grants were turned off");
            return Err(Error::Infeasible(format!(
                "{}; close this cluster first (docs/operate/secure.md), or pass --skip grants",
                tenants::exposure(reason)
            )));
        }
        // A policy that has never changed has lost no quota.
        let takes_all_quotas = target.policy.is_untouched() && !target.is_origin && !target.is_elsewhere;
        access.policy.keyspaces.clone_from(&saved.keyspaces);
        access
            .policy
            .keyspaces
            .retain(|limited| limited.quota.is_some() && (takes_all_quotas || target.created.contains(&limited.id)));
        if starts || current != Enforcement::Unset {
            let is_taken = |grant: &Grant| (starts && !target.is_elsewhere) || is_of(grant, &target.created);
            let (taken, left): (Vec<_>, Vec<_>) = saved.grants.iter().cloned().partition(is_taken);
            let existing: HashSet<&Grant> = target.policy.grants.iter().collect();
            let missing = left.iter().filter(|grant| !existing.contains(grant)).count();
            if missing > 0 && !target.is_elsewhere {
                access.warnings.push(format!(
                    "the cluster keeps its current grants for these keys, without {missing} of the backup's; see `ferrite ctl grants`"
                ));
            }
            access.policy.grants = taken;
        }
        Ok(access)
    }

    /// The first one has all that belongs to no new keyspace, because PD accepts that only together with the first grant.
    fn adoptions(&self, created: &[KeyspaceMeta]) -> Vec<Adoption> {
        let (mut rest, mut chunks) = (self.policy.clone(), created.chunks(KEYSPACES_PER_CHANGE));
        let keyspaces = chunks.next().unwrap_or_default().to_vec();
        let mut adoptions = Vec::from_iter(chunks.map(|chunk| {
            let ids = BTreeSet::from_iter(chunk.iter().map(|keyspace| keyspace.id));
            let policy = Some(Policy {
                grants: rest.grants.extract_if(.., |grant| is_of(grant, &ids)).collect(),
                keyspaces: rest.keyspaces.extract_if(.., |limited| ids.contains(&limited.id)).collect(),
                ..Policy::default()
            });
            Adoption {
                keyspaces: chunk.to_vec(),
                policy,
            }
        }));
        adoptions.insert(
            0,
            Adoption {
                keyspaces,
                policy: Some(rest),
            },
        );
        adoptions
    }
}

/// Returns the policies of the cluster's backups in `parent`, and the errors that may hide others.
async fn records_of_backups(parent: &Directory, cluster_id: u64, restored_ts: Ts) -> (Vec<Record>, Vec<Error>) {
    let backups = match catalog::list(&parent.location, &ReadOptions::default()).await {
        Ok(backups) => backups,
        Err(error) => return (Vec::new(), vec![error]),
    };
    let is_plain = |entry: &Entry| {
        matches!(
            entry.summary,
            Err(Error::File {
                defect: Defect::NotEncrypted,
                ..
            })
        )
    };
    let mut earlier = Vec::new();
    // Anyone can write a plain backup, so its grants never count. One from before the encryption has no newer ones anyway.
    if backups.iter().any(is_plain) {
        let plain = catalog::list(&parent.location.clone().with_key(None), &ReadOptions::default()).await;
        let is_earlier = |entry: &Entry| entry.summary.as_ref().is_ok_and(|summary| summary.snapshot_ts < restored_ts);
        earlier.extend(
            plain
                .into_iter()
                .flatten()
                .filter(is_earlier)
                .map(|entry| entry.location.to_string()),
        );
    }
    let (mut records, mut errors) = (Vec::new(), Vec::new());
    for entry in backups.into_iter().filter(|entry| !entry.is_foreign) {
        if is_plain(&entry) && earlier.contains(&entry.location.to_string()) {
            continue;
        }
        match (entry.summary, entry.header) {
            // A backup that has lost a data file still proves a revocation.
            (Ok(_), Some(header)) if header.cluster_id == cluster_id => records.extend(header.policy.map(|policy| Record {
                policy,
                spans: header.spans,
                keyspaces: Some(header.keyspaces.iter().map(|keyspace| keyspace.id).collect()),
            })),
            (Ok(_) | Err(Error::Missing { .. } | Error::Incomplete { .. }), _) => {}
            // TiKV's format has no grants.
            (Err(Error::WrittenByTidb { .. } | Error::Undecodable { .. }), _) => {}
            (Err(error), _) => errors.push(error),
        }
    }
    (records, errors)
}

fn is_closed(keyspace: &KeyspaceMeta) -> bool {
    keyspace.state() != KeyspaceState::Enabled
}

fn is_of(grant: &Grant, keyspaces: &BTreeSet<u32>) -> bool {
    matches!(grant.scope, Some(Scope::Keyspace(id)) if keyspaces.contains(&id))
}

#[cfg(test)]
mod tests {
    use Enforcement::{Off, On, Unset};

    use super::*;

    fn policy(enforcement: Enforcement, ids: impl IntoIterator<Item = u32>) -> Policy {
        let grant = |id| Grant {
            scope: Some(Scope::Keyspace(id)),
            ..Grant::default()
        };
        Policy {
            enforcement: enforcement.into(),
            grants: ids.into_iter().map(grant).collect(),
            ..Policy::default()
        }
    }

    #[test]
    fn only_a_new_cluster_or_keyspace_takes_grants() {
        for (current, obstacle, is_elsewhere, expected, warning) in [
            (Unset, None, false, policy(On, [0, 7]), None),
            (Unset, None, true, policy(On, [7]), None),
            (On, None, false, policy(Unset, [7]), Some("without 1 of")),
        ] {
            let target = Target {
                policy: policy(current, []),
                created: [7].into(),
                reason_to_stay_open: obstacle.map(str::to_owned),
                is_elsewhere,
                is_origin: false,
            };
            let Access {
                policy: taken, warnings, ..
            } = Access::decide(&policy(On, [0, 7]), &target).unwrap();
            assert_eq!(taken, expected);
            assert!(
                warning.map_or(warnings.is_empty(), |text| warnings[0].contains(text)),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn closed_keys_go_only_into_a_closed_cluster_and_open_ones_do_not_open_it() {
        let closed = Policy {
            security: Some(Security {
                requires_grants: true,
                ..Security::default()
            }),
            ..Policy::default()
        };
        for (saved, current, obstacle, expected) in [
            (
                policy(On, [7]),
                policy(Unset, []),
                Some("TLS is off"),
                Err("because TLS is off"),
            ),
            (
                closed.clone(),
                policy(Unset, []),
                Some("TLS is off"),
                Err("because TLS is off"),
            ),
            (policy(On, [7]), policy(Off, []), None, Err("turned off")),
            (closed.clone(), policy(Unset, []), None, Ok(On)),
            (closed.clone(), closed.clone(), None, Ok(Unset)),
            (policy(Off, [7]), closed, None, Ok(On)),
            (policy(Off, [7]), policy(Unset, []), None, Ok(Off)),
        ] {
            let target = Target {
                policy: current,
                reason_to_stay_open: obstacle.map(str::to_owned),
                ..Target::default()
            };
            match (Access::decide(&saved, &target), expected) {
                (Ok(access), Ok(enforcement)) => assert_eq!(access.policy.enforcement(), enforcement),
                (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{error}"),
                (found, _) => panic!("expected {expected:?}, but the outcome is {:?}", found.err()),
            }
        }
    }

    #[test]
    fn each_keyspace_is_created_together_with_its_grants() {
        let access = Access {
            policy: policy(On, 0..300),
            ..Access::default()
        };
        let created = Vec::from_iter((1..300).map(|id| KeyspaceMeta {
            id,
            ..KeyspaceMeta::default()
        }));
        let parts = access
            .adoptions(&created)
            .into_iter()
            .map(|part| (part.keyspaces.len(), part.policy.unwrap()));
        assert_eq!(
            Vec::from_iter(parts),
            [(256, policy(On, 0..257)), (43, policy(Unset, 257..300))]
        );
    }
}
