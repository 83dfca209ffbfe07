//! `safe-to-stop`: checks that PD and every region keep their quorum without a node, and that the node could start again.
//!
//! PD notices a dead store only after 20 s, and a collector after several seconds. A script that restarts nodes is faster than
//! that, so this command contacts every node itself.

mod quorum;

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use base::{MonoTime, TimeSpan};
use bytes::Bytes;
use client::RawClient;
use dashboard::{Client, Condition, Health};
use futures::future::join_all;
use net::addr::strip_scheme;
use proto::ferrite_pd::CheckRulesRequest;
use proto::metapb::StoreState;
use serde_json::json;

use self::quorum::{Check, Node, Part};
use super::Args;
use super::inspect::PAGE;
use super::output::Output;
use super::schedule::asked;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  ferrite ctl safe-to-stop 4                      store 4, and the PD member in its process
  ferrite ctl safe-to-stop db-2 --wait 10m        wait until the previous node of a rolling restart has caught up";

/// Check that PD and every region keep their quorum without a node; exit code 1 if not.
///
/// Only nodes that can commit a write count towards a quorum. Replicas that lag do not, nor do nodes that are down, not ready or
/// in a crash loop, or whose disk is full or hangs. The remaining majority must be connected in both directions. The check
/// reserves nothing, so stop one node at a time.
///
/// The node must also be able to start again from its present configuration, certificates and master key.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct SafeToStopArgs {
    /// An advertised address, a store id, a PD member's name, or a host for all nodes on it.
    node: String,
    /// Repeat the check for this long, until it is safe.
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
    wait: Option<TimeSpan>,
}

/// Returns true if it is safe.
pub async fn run(args: &Args, out: &mut Output<impl Write>, stop: &SafeToStopArgs) -> anyhow::Result<bool> {
    let dialer = super::entry::dialer(args).await?;
    let (probes, deadline) = (
        Client::new(dialer),
        MonoTime::now() + stop.wait.map_or(Duration::ZERO, |wait| wait.0),
    );
    let mut last_progress = String::new();
    let reasons = loop {
        let outcome = match check(args, &probes, &stop.node).await {
            Ok(Some(reasons)) => Ok(reasons),
            Ok(None) => anyhow::bail!(
                "{:?} is not a node of this cluster; see `ferrite ctl store` and `ferrite ctl member`",
                stop.node
            ),
            Err(error) => explain(args, &probes, error).await,
        };
        let progress = match &outcome {
            Ok(reasons) => reasons.join("; "),
            Err(error) => format!("{error:#}"),
        };
        if progress.is_empty() || MonoTime::now() >= deadline {
            break outcome?;
        }
        if progress != last_progress {
            eprintln!("waiting: {progress}");
            last_progress = progress;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    };
    let is_safe = reasons.is_empty();
    if out.is_json() {
        out.card(vec![("safe", is_safe.into()), ("reasons", json!(reasons))])?;
    } else {
        let mut fields = vec![("safe", json!(if is_safe { "yes" } else { "no" }))];
        fields.extend(
            reasons
                .iter()
                .map(|reason| ("reason", json!(reason.replace(char::is_control, " ")))),
        );
        out.card(fields)?;
    }
    Ok(is_safe)
}

async fn check(args: &Args, probes: &Client, name: &str) -> anyhow::Result<Option<Vec<String>>> {
    reasons(&super::connect(args).await?, probes, name, Some(args.timeout.0)).await
}

/// Returns why the node must not stop, or `None` if there is no such node. With `files_timeout`, it must also be able to start
/// again.
pub async fn reasons(
    client: &RawClient,
    probes: &Client,
    name: &str,
    files_timeout: Option<Duration>,
) -> anyhow::Result<Option<Vec<String>>> {
    let mut nodes = nodes(client).await?;
    let states = join_all(nodes.iter().map(async |node| match node.part {
        Part::RemovedStore(_) => None,
        Part::Store(_) | Part::Member { .. } => probes.node_state(&node.address).await.ok(),
    }));
    let states = states.await;
    nodes.iter_mut().zip(states).for_each(|(node, state)| node.state = state);
    join_all(nodes.iter_mut().map(|node| add_member_links(probes, node))).await;
    let Some(mut check) = Check::new(&nodes, name) else {
        return Ok(None);
    };
    let mut start = Bytes::new();
    while check.needs_regions() {
        let request = CheckRulesRequest {
            cluster_id: client.pd().cluster_id(),
            start_key: start.clone(),
            limit: PAGE as u32,
        };
        // Before the scan, so that a region that is reported in between counts as unknown.
        let checked = asked(client, |mut link| async move { link.check_rules(request).await }).await?;
        let page = client.pd().scan_regions(start, checked.next_key, PAGE).await?;
        for region in &page {
            let id = region.region.as_ref().map(|meta| meta.id);
            check.add_region(region, checked.faults.iter().any(|fault| Some(fault.region_id) == id));
        }
        match page.last().and_then(|last| last.region.as_ref()) {
            Some(last) => start = last.end_key.clone(),
            None => break,
        }
    }
    let Some(timeout) = files_timeout else {
        return Ok(Some(check.reasons()));
    };
    let health = super::inspect::summary(client).await.map(|summary| summary.health);
    nodes.retain(|node| check.stopping.contains(&node.address));
    let of_files = check_files(probes, &nodes, health.as_ref(), timeout).await;
    Ok(Some([check.reasons(), of_files].concat()))
}

/// Returns why the processes of `stopping` could not start again.
async fn check_files(probes: &Client, stopping: &[Node], health: Option<&Health>, timeout: Duration) -> Vec<String> {
    let (mut reasons, mut processes) = (Vec::new(), BTreeSet::new());
    for Node { address, state, .. } in stopping {
        let Some(state) = state else {
            // A node whose certificate has expired takes no new connection, but still serves its peers and the collectors.
            let known = health.iter().flat_map(|health| &health.reasons);
            let known = known.filter(|reason| reason.is(Condition::FilesInvalid) && reason.nodes.contains(address));
            reasons.extend(known.map(|reason| reason.message.clone()));
            if let tls::Handshake::Rejected(reason) = probes.dialer().probe(address).await {
                reasons.push(format!("{address} runs, but its certificates may be wrong: {reason}"));
            }
            continue;
        };
        if processes.insert(state.process) {
            match probes.start_errors(address, timeout).await {
                Ok(errors) => reasons.extend(errors.iter().map(|error| format!("{address} would not start again: {error}"))),
                Err(error) => reasons.push(format!("{address} has not checked its files: {error}")),
            }
        }
    }
    reasons
}

async fn nodes(client: &RawClient) -> anyhow::Result<Vec<Node>> {
    let stores = client.pd().stores(false).await?.into_iter().map(|store| Node {
        part: match store.state() {
            StoreState::Tombstone => Part::RemovedStore(store.id),
            StoreState::Up | StoreState::Offline => Part::Store(store.id),
        },
        address: store.address,
        state: None,
    });
    let learners = super::member::learners(client).await?;
    let members = client.pd().members().await?.members.into_iter().map(|member| Node {
        address: member.client_urls.first().map_or("", |url| strip_scheme(url)).to_owned(),
        part: Part::Member {
            is_voter: !learners.contains(&member.member_id),
            name: member.name,
            unreachable: Vec::new(),
        },
        state: None,
    });
    Ok(stores.chain(members).collect())
}

/// Asks a running PD member which others it cannot reach. A store's links are part of its state.
async fn add_member_links(probes: &Client, node: &mut Node) {
    if let (Part::Member { unreachable, .. }, Some(state)) = (&mut node.part, &mut node.state) {
        match probes.unreachable_members(&node.address).await {
            Ok(names) => *unreachable = names,
            Err(error) => state.obstacles.push(format!("it has not checked its links: {error}")),
        }
    }
}

/// Turns a failed request into a negative result if PD is reachable but has no leader.
async fn explain(args: &Args, probes: &Client, error: anyhow::Error) -> anyhow::Result<Vec<String>> {
    let addresses: Vec<String> = super::endpoints(args).into_iter().map(str::to_owned).collect();
    match probes.summary(&addresses, args.timeout.0).await {
        Ok((_, summary)) if !summary.is_current => Ok(vec!["PD has no leader".to_owned()]),
        _ => Err(error),
    }
}
