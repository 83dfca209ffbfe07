//! `keyspace`: lists and creates the named keyspaces of API V2.

use std::io::Write;

use client::RawClient;
use proto::ferrite_pd::{KeyspacesRequest, MakeKeyspaceRequest};

use super::output::Output;
use super::schedule::asked;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl keyspace
  ferrite ctl keyspace create shop             create a keyspace
  ferrite ctl --keyspace shop put greeting hello
  ferrite ctl keyspace create log --id 7       name the data that clients wrote under id 7";

/// List or create keyspaces (API V2).
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct KeyspaceArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List keyspaces (the default).
    List,
    /// Create a keyspace. It cannot be deleted.
    Create {
        /// Up to 64 letters, digits, `-` and `_`; not digits alone.
        name: String,
        /// An unused id up to 16777215. Existing data under that id joins the keyspace [default: the next from 1024].
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        id: Option<u32>,
    },
}

/// Runs `keyspace`.
pub async fn run(client: &RawClient, out: &mut Output<impl Write>, args: &KeyspaceArgs) -> anyhow::Result<bool> {
    let cluster_id = client.pd().cluster_id();
    let answer = match &args.action {
        None | Some(Action::List) => {
            asked(client, |mut link| async move {
                link.list_keyspaces(KeyspacesRequest { cluster_id }).await
            })
            .await?
        }
        Some(Action::Create { name, id }) => {
            if let Some(api) = super::inspect::api_version(client.pd()).await? {
                anyhow::ensure!(
                    api == "v2",
                    "keyspaces require API V2, but this cluster uses {api}: create a cluster with `ferrite server --api-version v2`"
                );
            }
            let request = MakeKeyspaceRequest {
                cluster_id,
                name: name.clone(),
                id: id.unwrap_or_default(),
            };
            asked(client, |mut link| async move { link.make_keyspace(request).await }).await?
        }
    };
    let rows = answer.keyspaces.into_iter().map(|keyspace| {
        let state = keyspace.state().as_str_name().to_lowercase();
        vec![
            ("id", keyspace.id.into()),
            ("name", keyspace.name.into()),
            ("state", state.into()),
        ]
    });
    out.table(rows.collect())?;
    Ok(true)
}
