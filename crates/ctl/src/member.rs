//! `member`: lists and changes PD's members.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, bail};
use base::MonoTime;
use client::RawClient;
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::ferrite_pd::{MembersRequest, RemoveMemberRequest, TransferLeaderRequest};
use proto::pdpb::{GetMembersResponse, Member};
use serde_json::json;
use tonic::Code;
use tonic::transport::Channel;

use super::output::Output;

/// The interval and the timeout of pings, which fail a call soon after the leader's host dies.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// The interval between checks of the leader.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a live member may take to become the leader after a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// List or change PD members.
///
/// To add a member, start it: `ferrite server --role pd --join ...`.
#[derive(Debug, clap::Args)]
pub struct MemberArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List members (the default). A learner does not vote yet, and a member that does not respond is down.
    List,
    /// Remove a member permanently. A leader transfers leadership first. A majority of the other members must be up.
    Remove {
        /// Name or id.
        member: String,
        /// Confirm the change.
        #[arg(long)]
        yes: bool,
    },
    /// Transfer leadership to a member.
    TransferLeader {
        /// Name or id.
        member: String,
    },
}

/// Runs the command. `time` is the timeout of a change.
pub async fn run(client: &RawClient, out: &mut Output<impl Write>, args: &MemberArgs, time: Duration) -> anyhow::Result<bool> {
    let deadline = MonoTime::now() + time;
    match &args.action {
        None | Some(Action::List) => list(client, out).await,
        Some(Action::Remove { member, yes }) => {
            let Some(member) = find(&client.pd().members().await?, member) else {
                return Ok(false);
            };
            if !yes {
                bail!("removing {} cannot be undone: pass --yes to confirm", member.name);
            }
            remove(client, &member, deadline).await?;
            eprintln!("removed {}; its DATA_DIR/pd can be deleted", member.name);
            Ok(true)
        }
        Some(Action::TransferLeader { member }) => {
            let Some(member) = find(&client.pd().members().await?, member) else {
                return Ok(false);
            };
            transfer(client, &member, deadline).await?;
            eprintln!("{} is the leader", member.name);
            Ok(true)
        }
    }
}

async fn list(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let answer = client.pd().members().await?;
    let leads = answer.leader.map_or(0, |leader| leader.member_id);
    let learners = learners(client).await?;
    let (probes, is_json) = (dashboard::Client::new(client.pd().dialer().clone()), out.is_json());
    let states = futures::future::join_all(answer.members.iter().map(|member| state(&probes, member))).await;
    let rows = answer.members.iter().zip(states).map(|(member, state)| {
        // The leader has just responded through another member.
        let is_relayed_leader = member.member_id == leads && client.pd().is_relayed();
        let state = if is_relayed_leader { "up" } else { state };
        let role = match member.member_id {
            // JSON keeps the released roles, and has the state in a field of its own.
            _ if state != "up" && !is_json => state,
            id if id == leads => "leader",
            id if learners.contains(&id) => "learner",
            _ => "follower",
        };
        let mut row = vec![
            ("id", member.member_id.into()),
            ("name", member.name.as_str().into()),
            ("role", role.into()),
            ("urls", json!(member.client_urls)),
        ];
        row.extend(is_json.then(|| ("state", state.into())));
        row
    });
    out.table(rows.collect())?;
    Ok(true)
}

async fn state(probes: &dashboard::Client, member: &Member) -> &'static str {
    let address = member.client_urls.first().map_or("", |url| net::addr::strip_scheme(url));
    match probes.node_state(address).await {
        Ok(state) if state.writes.get(address).is_some_and(|writes| writes.forked_replicas > 0) => "forked",
        Err(error) if error.status().is_server_error() => "down",
        // A member that denies the request has responded too.
        _ => "up",
    }
}

/// Returns the IDs of the members that do not vote yet. The list is empty while there is no leader, and for TiKV.
pub(super) async fn learners(client: &RawClient) -> anyhow::Result<Vec<u64>> {
    if client.pd().is_tikv() {
        return Ok(Vec::new());
    }
    let cluster_id = client.pd().cluster_id();
    let Some((mut link, _)) = leader(client).await? else {
        return Ok(Vec::new());
    };
    match link.list_members(MembersRequest { cluster_id }).await {
        Ok(answer) => {
            let learners = answer.into_inner().members.into_iter().filter(|member| member.is_learner);
            Ok(learners.map(|member| member.id).collect())
        }
        Err(status) if status.code() == Code::Unavailable => Ok(Vec::new()),
        Err(status) => bail!("{}", status.message()),
    }
}

/// Finds a member by name or ID. A missing member is a negative result, not an error.
fn find(members: &GetMembersResponse, wanted: &str) -> Option<Member> {
    let is_it = |member: &&Member| member.name == wanted || member.member_id.to_string() == wanted;
    let found = members.members.iter().find(is_it).cloned();
    if found.is_none() {
        eprintln!("member {wanted} does not exist");
    }
    found
}

/// Returns a connection to the leader, and its ID.
pub(super) async fn leader(client: &RawClient) -> anyhow::Result<Option<(PdPeersClient<Channel>, u64)>> {
    let Some(leader) = client.pd().members().await?.leader else {
        return Ok(None);
    };
    let url = leader.client_urls.first().context("the leader has no address")?;
    let endpoint = client.pd().leader_endpoint(url)?.connect_timeout(crate::CONNECT_TIMEOUT);
    let endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
    let channel = client
        .pd()
        .dialer()
        .connect(endpoint)
        .await
        .with_context(|| format!("connect to the leader at {url}"))?;
    Ok(Some((PdPeersClient::new(channel), leader.member_id)))
}

async fn transfer(client: &RawClient, to: &Member, deadline: MonoTime) -> anyhow::Result<()> {
    let cluster_id = client.pd().cluster_id();
    let mut asked = 0;
    while MonoTime::now() < deadline {
        if let Some((mut link, leads)) = leader(client).await? {
            if leads == to.member_id {
                return Ok(());
            }
            // Ask each leader only once, so that its transfer has time to finish.
            if leads != asked {
                let member_id = to.member_id;
                let answer = link.transfer_leader(TransferLeaderRequest { cluster_id, member_id }).await;
                if is_accepted(answer)? {
                    asked = leads;
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    bail!("{} is not the leader yet; see `ferrite ctl member`", to.name)
}

/// Returns when the leader confirms that the member is no longer needed. Its absence from the list does not prove that.
pub(super) async fn remove(client: &RawClient, member: &Member, deadline: MonoTime) -> anyhow::Result<()> {
    let (cluster_id, member_id) = (client.pd().cluster_id(), member.member_id);
    while MonoTime::now() < deadline {
        let is_done = match leader(client).await? {
            Some((_, leads)) if leads == member_id => {
                transfer_away(client, member_id, deadline).await?;
                false
            }
            Some((mut link, _)) => is_accepted(link.remove_member(RemoveMemberRequest { cluster_id, member_id }).await)?,
            None => false,
        };
        if is_done {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
    bail!("{} is still a member; see `ferrite ctl member`", member.name)
}

/// Transfers leadership away from a member. Tries the other voters in turn, because some may be down.
async fn transfer_away(client: &RawClient, member_id: u64, deadline: MonoTime) -> anyhow::Result<()> {
    let cluster_id = client.pd().cluster_id();
    let learners = learners(client).await?;
    let mut others = client.pd().members().await?.members;
    others.retain(|other| other.member_id != member_id && !learners.contains(&other.member_id));
    anyhow::ensure!(!others.is_empty(), "no other member can become the leader");
    for other in others {
        let Some((mut link, _)) = leader(client).await?.filter(|(_, leads)| *leads == member_id) else {
            break;
        };
        let request = TransferLeaderRequest {
            cluster_id,
            member_id: other.member_id,
        };
        if !is_accepted(link.transfer_leader(request).await)? {
            break;
        }
        let until = deadline.min(MonoTime::now() + TRANSFER_TIMEOUT);
        while MonoTime::now() < until && leader(client).await?.is_none_or(|(_, leads)| leads == member_id) {
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// Returns true if the request succeeded, and false if the leader has changed. Other rejections are errors.
pub(super) fn is_accepted<T>(answer: Result<T, tonic::Status>) -> anyhow::Result<bool> {
    match answer {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::Unavailable => Ok(false),
        Err(status) => bail!("{}", status.message()),
    }
}
