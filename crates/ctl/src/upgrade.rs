//! `upgrade`: shows the cluster level, and raises it.

mod security;

use std::io::Write;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use base::{ClusterLevel, MonoTime, TimeSpan};
use dashboard::upgrade::{Node, Survey};
use dashboard::{Client, Error};
use net::addr::strip_scheme;
use serde_json::json;

use self::security::{Choices, Decisions};
use crate::output::Output;
use crate::{Args, connect};

const TARGET: ClusterLevel = ClusterLevel::NEWEST;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// PD rejects the request while it raises the level for another command, whose result is then the result of this one too.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time that the nodes get to record a new level. Stores ask PD for it every second.
const RECORD_TIMEOUT: Duration = Duration::from_secs(15);

/// Show the cluster level, or finish an upgrade; exit code 1 while it is unfinished.
///
/// New formats and features wait for the cluster level. Until `finish` raises it, any node can return to the previous release.
/// See docs/operate/upgrade.md.
#[derive(Debug, clap::Args)]
pub struct UpgradeArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show the levels of the cluster and of each node (the default).
    Status,
    /// Raise the cluster level to that of this binary. No node can return to an earlier release afterwards.
    ///
    /// Every PD member and store must be up and upgraded. The exit code is 0 once all have recorded the level, and 2 if nothing
    /// was changed. It is 1 if the level may have been raised: repeat the command then.
    ///
    /// It closes a cluster that has TLS and no grants, so it first asks about each name that would lose its access.
    Finish {
        /// Confirm the change.
        #[arg(long)]
        yes: bool,
        /// Retry for this long, for example during a rolling restart.
        #[arg(long, value_name = "SPAN", default_value = "0s", value_parser = str::parse::<TimeSpan>)]
        wait: TimeSpan,
        #[command(flatten)]
        choices: Choices,
    },
}

/// The cluster as one round of requests has found it.
struct Cluster {
    client: Client,
    /// The address of the PD leader.
    leader: String,
    survey: Survey,
}

/// Runs the command. Returns true if the upgrade is finished.
pub async fn run(args: &Args, out: &mut Output<impl Write>, upgrade: &UpgradeArgs) -> anyhow::Result<bool> {
    let survey = match &upgrade.action {
        None | Some(Action::Status) => Cluster::read(args).await?.survey,
        Some(Action::Finish { yes, wait, choices }) => {
            ensure!(
                *yes,
                "no node can return to an earlier release once the upgrade is finished: pass --yes to confirm"
            );
            match finish(args, wait.0, choices).await? {
                Some(survey) => survey,
                None => return Ok(false),
            }
        }
    };
    let mut is_finished = survey.check_recorded(TARGET).is_ok();
    if is_finished && Decisions::are_pending(args).await? {
        eprintln!(
            "the cluster is still open, because nobody has decided about its clients: run `ferrite ctl upgrade finish --yes`"
        );
        is_finished = false;
    }
    print(out, &survey, is_finished)?;
    Ok(is_finished)
}

/// Returns the survey that proves success, or `None` if the upgrade is unfinished. An error means that nothing was changed.
async fn finish(args: &Args, wait: Duration, choices: &Choices) -> anyhow::Result<Option<Survey>> {
    let (mut deadline, mut may_be_raised) = (MonoTime::now() + wait, false);
    let (mut is_first_failure, mut decisions) = (true, None);
    loop {
        let read = async {
            let cluster = Cluster::read(args).await?;
            // Only nodes of this release report who has connected.
            if decisions.is_none() && cluster.survey.check_supported(TARGET).is_ok() {
                decisions = Some(Decisions::make(args, choices).await?);
            }
            anyhow::Ok(cluster)
        };
        let read = read.await;
        if let Some(Decisions { questions, .. }) = &decisions {
            ensure!(questions.is_empty(), "nothing was changed: {}", questions.join("; also, "));
        }
        let (obstacle, has_begun) = match read {
            // Waiting cannot help.
            Err(error) if crate::floor::is_too_old(&error) => return Err(error),
            Err(error) => (error, false),
            Ok(Cluster { survey, .. }) if survey.level >= TARGET => match survey.check_recorded(TARGET) {
                Ok(()) => match decisions.unwrap_or_default().record(args).await {
                    Ok(()) => return Ok(Some(survey)),
                    Err(error) => {
                        eprintln!("the upgrade is unfinished: {error:#}. Repeat the command");
                        return Ok(None);
                    }
                },
                Err(nodes) => (anyhow!(nodes), true),
            },
            Ok(cluster) => match cluster.survey.check_supported(TARGET) {
                Err(nodes) => (anyhow!("{nodes}; start, upgrade or remove these nodes"), false),
                Ok(()) => match cluster.client.raise_level(&cluster.leader, TARGET).await {
                    Ok(()) => (anyhow!("the nodes have not recorded the level yet"), true),
                    Err(error) if error.status() == 403 && !may_be_raised => bail!("nothing was changed: {error}"),
                    Err(error) => {
                        if std::mem::take(&mut is_first_failure) {
                            deadline = deadline.max(MonoTime::now() + CONFLICT_TIMEOUT);
                        }
                        let is_undetermined = !error.status().is_client_error();
                        (error.into(), is_undetermined)
                    }
                },
            },
        };
        if has_begun && !may_be_raised {
            (deadline, may_be_raised) = (deadline.max(MonoTime::now() + RECORD_TIMEOUT), true);
        }
        match (MonoTime::now() >= deadline, may_be_raised) {
            (false, _) => tokio::time::sleep(RETRY_PAUSE).await,
            (true, false) => return Err(obstacle.context("nothing was changed")),
            (true, true) => {
                eprintln!("the upgrade is unfinished: {obstacle:#}. Keep all nodes on this release, and repeat the command");
                return Ok(None);
            }
        }
    }
}

impl Cluster {
    async fn read(args: &Args) -> anyhow::Result<Cluster> {
        let database = connect(args).await?;
        let pd = database.pd();
        let members = pd.members().await?.members.into_iter();
        let members = members.map(|member| (member.name, member.client_urls)).collect();
        let client = Client::new(pd.dialer().clone());
        let survey = Survey::run(&client, members, &pd.stores(true).await?).await;
        let leader = strip_scheme(&pd.leader_url()).to_owned();
        Ok(Cluster { client, leader, survey })
    }
}

fn print(out: &mut Output<impl Write>, survey: &Survey, is_finished: bool) -> std::io::Result<()> {
    let mut fields = vec![
        ("state", json!(if is_finished { "finished" } else { "unfinished" })),
        ("level", json!(survey.level)),
        ("newest", json!(TARGET)),
    ];
    let rows = survey.nodes.iter().map(|Node { name, address, levels }| {
        let known = levels.as_ref().ok();
        vec![
            ("node", json!(name)),
            ("address", json!(address)),
            ("supported", json!(known.map(|levels| levels.supported))),
            ("recorded", json!(known.map(|levels| levels.recorded))),
            ("error", json!(levels.as_ref().err().map(Error::to_string))),
        ]
    });
    if out.is_json() {
        fields.push(("nodes", rows.map(serde_json::Value::from_iter).collect()));
        return out.card(fields);
    }
    out.card(fields)?;
    out.table(rows.collect())
}
