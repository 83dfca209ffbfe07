//! What `ctl` does differently when the cluster is TiKV: it explains which commands cannot work, and reads the TTL mode.

use std::time::Duration;

use client::{Pd, TlsOptions};
use futures::future::join_all;
use proto::ferrite_pd::HelloRequest;
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::metapb::Store;
use proto::pdpb::GetMembersRequest;
use proto::pdpb::pd_client::PdClient;
use serde_json::Value;
use tls::Dialer;
use tonic::Code;

use crate::groups::{DataCommand, DebugCommand, SecurityCommand};
use crate::{Args, Command};

const TIMEOUT: Duration = Duration::from_secs(3);

/// A command that only a Ferrite cluster can serve.
pub struct FerriteRequirement {
    /// The tool that does the same for TiKV.
    tool: &'static str,
    endpoints: Vec<String>,
    tls: Option<TlsOptions>,
}

impl FerriteRequirement {
    pub fn of(args: &Args) -> Option<FerriteRequirement> {
        let tool = match &args.command {
            Command::Backup(backup) if backup.uses_cluster() => "BR",
            Command::Restore(_) => "BR",
            Command::Flashback(_) => "tikv-ctl",
            Command::Region(region) if region.compare => "tikv-ctl",
            Command::Data(DataCommand::Compact(_)) | Command::Security(SecurityCommand::Encryption(_)) => "tikv-ctl",
            Command::Store(store) if !matches!(store.change(), Ok(None)) => "pd-ctl",
            Command::Status
            | Command::SafeToStop(_)
            | Command::Placement(_)
            | Command::Member(_)
            | Command::Keyspace(_)
            | Command::UnsafeRecover(_) => "pd-ctl",
            Command::Debug(DebugCommand::SupportBundle(_)) => "TiUP's diag",
            _ => return None,
        };
        Some(FerriteRequirement {
            tool,
            endpoints: crate::endpoints(args).into_iter().map(str::to_owned).collect(),
            tls: crate::options(args).tls,
        })
    }

    /// Explains the command's error if the cluster turns out to be TiKV.
    pub async fn explain(self, error: anyhow::Error) -> anyhow::Error {
        let Ok(dialer) = Dialer::new(self.tls.as_ref()) else {
            return error;
        };
        let probe = async |endpoint: &String| tokio::time::timeout(TIMEOUT, is_tikv(endpoint, &dialer)).await == Ok(true);
        let found = join_all(self.endpoints.iter().map(probe)).await;
        match found.iter().zip(&self.endpoints).find(|(is_tikv, _)| **is_tikv) {
            Some((_, endpoint)) => error.context(format!(
                "this command requires a Ferrite cluster, but the PD at {endpoint} is TiKV's; use {}",
                self.tool
            )),
            None => error,
        }
    }
}

/// Returns true if `endpoint` serves PD's protocol, but not the service that every Ferrite member has.
async fn is_tikv(endpoint: &str, dialer: &Dialer) -> bool {
    let Ok(endpoint) = dialer.endpoint(endpoint) else {
        return false;
    };
    let channel = dialer.connect_lazy(endpoint);
    let hello = PdPeersClient::new(channel.clone()).hello(HelloRequest::default()).await;
    hello.is_err_and(|status| status.code() == Code::Unimplemented)
        && PdClient::new(channel).get_members(GetMembersRequest::default()).await.is_ok()
}

/// Returns TiKV's `storage.enable-ttl`, or `None` unless all stores report the same value. A TTL request crashes a store that has
/// it off.
pub async fn has_ttl(pd: &Pd) -> Result<Option<bool>, client::Error> {
    let client = dashboard::Client::new(pd.dialer().clone());
    let mut stores = pd.stores(true).await?;
    stores.retain(|store| {
        !store
            .labels
            .iter()
            .any(|label| label.key == "engine" && label.value.starts_with("tiflash"))
    });
    let read = async |store: &Store| ttl_setting(&client.get(&store.status_address, "/config", TIMEOUT).await.ok()?);
    let settings = join_all(stores.iter().map(read)).await;
    let first = settings.first().copied().flatten();
    Ok(first.filter(|_| settings.iter().all(|setting| *setting == first)))
}

fn ttl_setting(config: &[u8]) -> Option<bool> {
    serde_json::from_slice::<Value>(config).ok()?["storage"]["enable-ttl"].as_bool()
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use clap::Parser;
    use client::{ClientOptions, RawClient};
    use test_pd::TestPd;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    /// Like TiKV's PD, the test PD lacks the service of Ferrite's members.
    #[tokio::test]
    async fn a_command_that_requires_ferrite_names_the_tool_for_tikv() {
        let pd = TestPd::start().await;
        let explained = async |address: String, command: &str| {
            let args = Cli::parse_from(["ctl", "--pd-addr", &address, command]).args;
            Some(FerriteRequirement::of(&args)?.explain(anyhow!("original")).await.to_string())
        };
        let message = explained(pd.address.to_string(), "member").await.unwrap();
        assert!(
            message.contains("requires a Ferrite cluster") && message.ends_with("use pd-ctl"),
            "{message}"
        );
        assert_eq!(explained(pd.address.to_string(), "scan").await, None);
        let (_dir, stopped) = pd.stop().await;
        assert_eq!(explained(stopped.to_string(), "member").await.unwrap(), "original");
    }

    #[tokio::test]
    async fn the_ttl_mode_is_known_only_if_all_stores_agree() {
        let pd = TestPd::start().await;
        test_pd::must_bootstrap(&mut pd.client().await).await;
        let client = RawClient::connect(&[pd.address.to_string()], ClientOptions::default())
            .await
            .unwrap();
        assert_eq!(has_ttl(client.pd()).await.unwrap(), None, "the store has no status port");
        let mut listeners = Vec::new();
        for (id, is_on, expected) in [(1, false, Some(false)), (2, true, None), (1, true, Some(true))] {
            let config = async move || serde_json::json!({ "storage": { "enable-ttl": is_on } }).to_string();
            let port = net::listen::bind(([127, 0, 0, 1], 0).into(), "--status-addr").unwrap();
            let listener = net::listen::serve(
                port,
                axum::Router::new().route("/config", axum::routing::get(config)),
                8,
                None,
            )
            .unwrap();
            let store = Store {
                status_address: listener.address.to_string(),
                ..test_pd::store(id)
            };
            listeners.push(listener);
            test_pd::ask_pd(pd.pd.handle(), pd::Request::PutStore(store)).await.unwrap();
            assert_eq!(has_ttl(client.pd()).await.unwrap(), expected);
        }
    }
}
