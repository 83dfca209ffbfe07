//! The part of `upgrade finish` that records the cluster's security (RFC 51).
//!
//! A cluster of the previous release may serve names that have no grant, and schedules that have no key. The operator decides about
//! each before the level rises. The decisions can be recorded only afterwards, so a repetition of the command makes them again.

use anyhow::{Result, ensure};
use pd::jobs::Work;
use proto::ferrite_agent::edit::Kind as Edit;
use proto::ferrite_agent::{Schedule, Spec};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Access, Enforcement, SetSecurity};
use recovery::schedules;

use crate::Args;
use crate::tenants::{Link, list, quoted, ungranted};

#[derive(Debug, clap::Args)]
pub struct Choices {
    /// Let these certificates keep their access to all keys when the cluster is closed.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    grant: Vec<String>,
    /// Confirm that these certificates lose their access.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    deny: Vec<String>,
    /// Keep letting every certificate use all data, until `ferrite ctl grants on`.
    #[arg(long, conflicts_with_all = ["grant", "deny"])]
    stay_open: bool,
    /// Let the schedules and logs without a key keep writing the data of a cluster that encrypts in plain text.
    #[arg(long)]
    allow_unencrypted: bool,
}

/// What remains to be recorded.
#[derive(Default)]
pub struct Decisions {
    /// In order.
    changes: Vec<Kind>,
    /// The names and the new options of the schedules.
    schedules: Vec<(String, Spec)>,
    /// What the operator has yet to decide.
    pub questions: Vec<String>,
}

impl Decisions {
    /// Changes nothing.
    pub async fn make(args: &Args, choices: &Choices) -> Result<Decisions> {
        let mut link = Link::connect(args).await?;
        let (obstacle, (policy, survey)) = (link.describe().await?.obstacle, link.survey().await?);
        ensure!(
            survey.silent_nodes.is_empty(),
            "{} did not respond to PD's leader",
            survey.silent_nodes.join(", ")
        );
        let (mut decisions, mut questions) = (Decisions::default(), Vec::new());
        let has_tls = crate::options(args).tls.is_some();
        let closes = Kind::SetSecurity(SetSecurity {
            requires_grants: Some(true),
            ..SetSecurity::default()
        });
        let is_open = has_tls && !policy.enforces_grants();
        let has_choice = !choices.grant.is_empty() || !choices.deny.is_empty();
        if choices.stay_open {
            let opens = Kind::Enforce(Enforcement::Off.into());
            decisions
                .changes
                .extend((is_open && policy.enforcement() == Enforcement::Unset).then_some(opens));
        } else if is_open && (has_choice || (policy.enforcement() == Enforcement::Unset && !survey.is_open_by_choice)) {
            let mut names = ungranted(&policy, &survey);
            names.retain(|name| !choices.grant.contains(name) && !choices.deny.contains(name));
            let mut agents = survey.agent_names.clone();
            agents.retain(|name| !choices.deny.contains(name));
            names.retain(|name| !agents.contains(name));
            if obstacle.is_empty() && !agents.is_empty() {
                questions.push(format!(
                    "these names run backup agents, which would stop without the admin role: {}. List each in \
                     security.admin-allowed-cn beside your own, or pass it to --deny",
                    quoted(&agents)
                ));
            }
            if !obstacle.is_empty() {
                questions.push(format!(
                    "the cluster cannot be closed, because {obstacle}: correct that, or pass --stay-open"
                ));
            } else if !names.is_empty() {
                questions.push(format!(
                    "the cluster will deny these names, which have connected without a role or a grant: {}. Pass each to --grant \
                     or --deny, list it in security.admin-allowed-cn or metrics-allowed-cn, or pass --stay-open",
                    quoted(&names)
                ));
            }
            // One change has all grants, because the first one closes the cluster.
            let scopes = || [Scope::Prefix("".into()), Scope::EtcdPrefix("".into())].map(Some).into_iter();
            let grants = Vec::from_iter(
                choices
                    .grant
                    .iter()
                    .flat_map(|name| list(name, scopes(), Access::Write).grants),
            );
            let grants = (!grants.is_empty()).then_some(Kind::Grant(proto::ferrite_tenant::GrantList { grants }));
            let is_off = policy.enforcement() == Enforcement::Off;
            decisions.changes.extend(grants);
            decisions.changes.push(if is_off {
                Kind::Enforce(Enforcement::On.into())
            } else {
                closes
            });
        } else if policy.enforcement() == Enforcement::Unset && !survey.is_open_by_choice {
            // It is closed by `server.require-grants`, or will be once it has TLS.
            decisions.changes.push(closes);
        }

        let starts_encryption = survey.starts_encryption && policy.security().encryption() == Enforcement::Unset;
        if starts_encryption || policy.requires_encryption() {
            let (backups, _) = schedules::Link::connect(&crate::site(args)).await?.list().await?;
            if starts_encryption && !choices.allow_unencrypted {
                questions.extend(question_about_logs(args, &backups.schedules).await?);
            }
            for schedule in backups.schedules.iter().filter(|schedule| schedule.is_plain_by_default()) {
                let spec = Spec {
                    allows_unencrypted: true,
                    ..schedule.spec().clone()
                };
                decisions.schedules.push((schedule.name.clone(), spec));
            }
        }
        if !decisions.schedules.is_empty() && !choices.allow_unencrypted {
            let names = Vec::from_iter(decisions.schedules.iter().map(|(name, _)| name.as_str())).join(", ");
            questions.push(format!(
                "the cluster encrypts its data, but these schedules write plain text: {names}. Replace each with one whose \
                 destination has a key, or pass --allow-unencrypted"
            ));
        }
        decisions.changes.extend(starts_encryption.then(|| {
            Kind::SetSecurity(SetSecurity {
                encryption: Some(Enforcement::On.into()),
                ..SetSecurity::default()
            })
        }));
        Ok(Decisions { questions, ..decisions })
    }

    /// Returns true if the cluster is still open only because `upgrade finish` was interrupted.
    pub async fn are_pending(args: &Args) -> Result<bool> {
        if crate::options(args).tls.is_none() {
            return Ok(false);
        }
        // Only an admin can finish the upgrade, or learn this.
        let Ok((policy, survey)) = Link::connect(args).await?.survey().await else {
            return Ok(false);
        };
        Ok(!policy.enforces_grants() && policy.enforcement() == Enforcement::Unset && !survey.is_open_by_choice)
    }

    /// Call it once the level has risen.
    pub async fn record(self, args: &Args) -> Result<()> {
        for (name, spec) in self.schedules {
            schedules::Link::connect(&crate::site(args))
                .await?
                .edit(&name, Edit::Replace(spec))
                .await?;
        }
        let mut link = Link::connect(args).await?;
        for change in self.changes {
            ensure!(link.change(change).await?, "a node has not confirmed the cluster's security");
        }
        Ok(())
    }
}

/// A log outside a schedule records no consent, so its command needs that at its next start.
async fn question_about_logs(args: &Args, schedules: &[Schedule]) -> Result<Option<String>> {
    let cluster = crate::connect_for_job(args).await?;
    let mut jobs = recovery::lease::list(&cluster).await?.running;
    jobs.retain(|job| matches!(&job.work, Work::Log(log) if !log.has_key));
    jobs.retain(|job| !schedules.iter().any(|schedule| job.belongs_to(schedule)));
    Ok((!jobs.is_empty()).then(|| {
        format!(
            "the cluster encrypts its data, but these logs may be in plain text: {}. Run each `backup follow` with this release and a \
             key, or pass --allow-unencrypted both here and to that command",
            quoted(&Vec::from_iter(jobs.into_iter().map(|job| job.subject)))
        )
    }))
}
