//! `encryption`: shows the keys of all nodes, rotates them, and sets whether the cluster requires encryption.

use std::collections::BTreeSet;
use std::io::Write;

use anyhow::ensure;
use crypto::Report;
use dashboard::Summary;
use futures::{StreamExt, stream};
use net::addr::strip_scheme;
use proto::ferrite_tenant::Enforcement;
use serde_json::Value;

use super::Args;
use super::output::{Field, Output, size};
use crate::tenants::Link;

const NODES_AT_ONCE: usize = 16;

/// Show the bytes under each data key and in plain text, for every store and PD member.
///
/// `ferrite ctl data compact` moves the data of stores to their current keys. See docs/operate/encrypt.md.
#[derive(Debug, clap::Args)]
pub struct EncryptionArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Only the store or PD member at this address. Can be repeated [default: all].
    #[arg(long, value_name = "ADDR", global = true)]
    node: Vec<String>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the data keys of each node (the default).
    List,
    /// Start new data keys. Each node first reads its master key again, and changes to it if it is new.
    Rotate,
    /// Reject backups, standbys and new nodes that would have the data in plain text. The first store with a master key does so,
    /// unless its configuration is TiKV's.
    On,
    /// Allow them. The nodes keep encrypting as their configuration says.
    Off {
        /// Confirm the change.
        #[arg(long, required = true)]
        yes: bool,
    },
}

/// Fails after printing the other nodes if one of them fails.
pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &EncryptionArgs) -> anyhow::Result<bool> {
    match args.action {
        Some(Action::On) => return require(global).await,
        Some(Action::Off { .. }) => return Link::connect(global).await?.set_encryption(Enforcement::Off).await,
        None | Some(Action::List | Action::Rotate) => {}
    }
    let (client, mut summary) = super::status::fetch(global).await?;
    // Keys can also be listed and rotated while PD has no leader.
    if summary.is_current
        && let Err(error) = refresh_nodes(global, &mut summary).await
    {
        // PD may have had no leader for the first check.
        if crate::floor::is_too_old(&error) {
            return Err(error);
        }
        eprintln!("warning: nodes that have just joined may be missing: {error:#}");
    }
    let (stores, members) = (summary.stores.iter(), summary.members.iter());
    let mut nodes: Vec<_> = (stores.map(|node| ("store", node)).chain(members.map(|node| ("pd", node)))).collect();
    let known: BTreeSet<_> = nodes.iter().map(|(_, address)| *address).collect();
    for address in &args.node {
        ensure!(
            known.contains(address),
            "{address} is not a store or PD member; expected one of {known:?}"
        );
    }
    nodes.retain(|(_, address)| args.node.is_empty() || args.node.contains(address));

    let ask = async |(_, address): &(&str, &String)| match args.action {
        Some(Action::Rotate) => client.rotate_keys(address).await,
        _ => client.encryption(address, global.timeout.0).await,
    };
    let reports: Vec<_> = stream::iter(&nodes).map(ask).buffered(NODES_AT_ONCE).collect().await;
    let (mut table, mut failed) = (Vec::new(), 0);
    for ((role, address), report) in nodes.iter().zip(reports) {
        match report {
            Ok(report) => table.extend(rows(role, address, &report, out.is_json())),
            Err(error) => {
                eprintln!("{role} {address}: {error}");
                failed += 1;
            }
        }
    }
    out.table(table)?;
    out.flush()?;
    ensure!(failed == 0, "{failed} of {} nodes failed", nodes.len());
    Ok(true)
}

async fn require(global: &Args) -> anyhow::Result<bool> {
    let mut link = Link::connect(global).await?;
    let (_, survey) = link.survey().await?;
    ensure!(
        survey.plain_nodes.is_empty(),
        "nothing was changed: first give a master key to {}; see docs/operate/encrypt.md",
        survey.plain_nodes.join(", ")
    );
    link.set_encryption(Enforcement::On).await
}

/// Asks PD for the nodes. A summary can be several seconds old, and a rotation must not skip a new node.
async fn refresh_nodes(global: &Args, summary: &mut Summary) -> anyhow::Result<()> {
    let client = super::connect(global).await?;
    let (members, stores) = (client.pd().members().await?.members, client.pd().stores(true).await?);
    // An entry port lists its own address for every node.
    if !members.iter().any(|member| member.ferrite_is_entry) {
        let urls = members.iter().filter_map(|member| member.client_urls.first());
        summary.members = urls.map(|url| strip_scheme(url).to_owned()).collect();
        summary.stores = stores.into_iter().map(|store| store.address).collect();
    }
    Ok(())
}

fn rows(role: &str, address: &str, report: &Report, is_json: bool) -> Vec<Vec<Field>> {
    let row = |(index, key): (usize, &crypto::KeyReport)| {
        let created = key
            .created_ms
            .and_then(|ms| jiff::Timestamp::from_second((ms / 1000) as i64).ok());
        let bytes: Value = if is_json { key.bytes.into() } else { size(key.bytes).into() };
        vec![
            ("node", address.into()),
            ("role", role.into()),
            ("master_key", report.master_id.clone().into()),
            ("data_key", key.id.as_deref().unwrap_or("plaintext").into()),
            ("state", if index + 1 == report.keys.len() { "current" } else { "old" }.into()),
            ("created", created.map(|time| time.to_string()).into()),
            ("bytes", bytes),
        ]
    };
    report.keys.iter().enumerate().map(row).collect()
}
