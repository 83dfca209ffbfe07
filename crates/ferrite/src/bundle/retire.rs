//! `bundle retire`: takes a host out of the cluster, and then out of the operator's files.
//!
//! It keeps no state of its own. Each step does what is left, so a repetition completes an interrupted run, and also corrects an old
//! copy of the directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use base::WallTime;
use client::Profile;

use super::Admin;
use super::directory::{ADMIN_PROFILE, CERTIFICATES, Directory, PLAN, UPDATE_COPY};
use super::plan::Plan;

/// Remove a host permanently, even if it has died: its store, its PD member, its agent and its access.
///
/// It connects with admin.profile, and waits until the store's data has moved. It changes nothing if the cluster cannot do without
/// the host. It then updates the plan, the profiles and the bundles. If it is interrupted, repeat it.
#[derive(Debug, clap::Args)]
pub struct RetireArgs {
    /// The host, as cluster.toml lists it.
    host: String,
    /// The directory of `bundle create`.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Confirm the change.
    #[arg(long)]
    yes: bool,
}

pub fn run(args: &RetireArgs, admin: &dyn Admin) -> Result<()> {
    let host = &args.host;
    // The directory stays unlocked, because a drain can take hours and may need another host.
    let mut names = open_without_host(args)?.1.former_names(host);
    // A renamed node may not have started at its new address.
    names.push(host.clone());
    ensure!(args.yes, "retiring {host} cannot be undone: pass --yes to confirm");
    let mut profile = Profile::load(args.dir.join(ADMIN_PROFILE))?;
    names.iter().try_for_each(|name| admin.remove_host(&profile, name))?;

    let unfinished = || format!("the retirement of {host} is unfinished; repeat the command");
    let revoke = |profile: &Profile| {
        names
            .iter()
            .try_for_each(|name| admin.revoke_host(profile, name, cutoff(&args.dir, name)))
    };
    // PD rejects this if a running node has the host's certificate at another address. New bundles would lock that node out.
    revoke(&profile).with_context(unfinished)?;
    let plan = update_files(args).with_context(unfinished)?;
    if let Some(primary) = plan.primary {
        profile.endpoints = primary.pd_addr;
        revoke(&profile).with_context(|| {
            format!("{host} may still be an admin of the primary; repeat the command, or delete [primary] from {PLAN} if that cluster is gone")
        })?;
    }
    Ok(())
}

/// Returns a time after the host's last certificate, even if the clock was ahead when that was issued.
fn cutoff(dir: &Path, host: &str) -> WallTime {
    let last = tls::Credential::load(&dir.join(CERTIFICATES).join(format!("{host}.pem")).into());
    WallTime::now().max(WallTime(last.map_or(0, |last| last.issued_at.0.saturating_add(1))))
}

fn open_without_host(RetireArgs { host, dir, .. }: &RetireArgs) -> Result<(Directory, Plan)> {
    let (dir, mut plan) = Directory::open(dir)?;
    if let Some(new) = plan.renamed.get(host) {
        bail!("{host} was renamed to {new}; use that name");
    }
    plan.remove_host(host)?;
    Ok((dir, plan))
}

fn update_files(args: &RetireArgs) -> Result<Plan> {
    let (host, (dir, plan)) = (&args.host, open_without_host(args)?);
    dir.write_plan(&plan)?;
    let (others, own) = (dir.write_bundles(&plan)?, dir.write_retirement(&plan, host)?);
    eprintln!("Removed {host} from {PLAN}. {UPDATE_COPY}");
    if let Some(warning) = plan.warning() {
        eprintln!("{warning}");
    }
    eprintln!("Install the new bundles:{others}");
    eprintln!("If {host} still runs, this stops its node and its agent, and erases its keys:{own}");
    eprintln!("If its disk is out of your hands, see docs/operate/retire-host.md#if-the-machine-was-stolen.");
    Ok(plan)
}
