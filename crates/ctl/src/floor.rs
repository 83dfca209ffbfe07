//! Rejects a cluster that is too old for this release.
//!
//! The database client does that when it connects, which covers most commands. The others call [`check`].

use std::time::Duration;

use client::{Api, ClientOptions, ErrorCode, RawClient};

use crate::Args;

/// Fails only if the cluster is too old. The callers also work without a PD leader, so they ignore every other error.
pub async fn check(args: &Args, deadline: Duration) -> anyhow::Result<()> {
    let options = ClientOptions {
        api: Api::V1,
        deadline,
        ..crate::options(args)
    };
    let connected = RawClient::connect(&crate::endpoints(args), options).await;
    connected
        .err()
        .map(anyhow::Error::from)
        .filter(is_too_old)
        .map_or(Ok(()), Err)
}

/// Returns true if `error` reports such a cluster. Waiting or repeating the command cannot help then.
pub fn is_too_old(error: &anyhow::Error) -> bool {
    let cause = match error.downcast_ref() {
        Some(backup::Error::Client(cause)) => Some(cause),
        _ => crate::client_error(error),
    };
    cause.is_some_and(|cause| cause.code() == ErrorCode::LevelTooLow)
}

#[cfg(test)]
mod tests {
    use base::ClusterLevel;
    use clap::Parser;
    use proto::pdpb::pd_server::{Pd, PdServer};
    use proto::pdpb::{self, GetMembersRequest, GetMembersResponse, IsBootstrappedRequest, IsBootstrappedResponse};
    use tonic::transport::server::TcpIncoming;
    use tonic::{Request, Response, Status};

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    /// The leader of a cluster at `level`. It serves no other call, so a command that goes on fails with another error.
    struct OldPd {
        url: String,
        level: ClusterLevel,
    }

    const HEADER: Option<pdpb::ResponseHeader> = Some(pdpb::ResponseHeader {
        cluster_id: 7,
        error: None,
    });

    #[tonic::async_trait]
    impl Pd for OldPd {
        async fn get_members(&self, _: Request<GetMembersRequest>) -> Result<Response<GetMembersResponse>, Status> {
            let member = pdpb::Member {
                client_urls: vec![self.url.clone()],
                ferrite_tso_frames: true,
                ..Default::default()
            };
            Ok(Response::new(GetMembersResponse {
                header: HEADER,
                leader: Some(member.clone()),
                members: vec![member],
                ..Default::default()
            }))
        }

        async fn is_bootstrapped(&self, _: Request<IsBootstrappedRequest>) -> Result<Response<IsBootstrappedResponse>, Status> {
            Ok(Response::new(IsBootstrappedResponse {
                header: HEADER,
                bootstrapped: true,
                ferrite_cluster_level: self.level.into(),
                ..Default::default()
            }))
        }
    }

    /// Returns its address, and the error that it causes.
    fn start_old_pd(level: ClusterLevel) -> (String, String) {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap().to_string();
        let url = format!("http://{address}");
        let too_old = level.check_floor(format!("the cluster at {url}")).unwrap_err();
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(PdServer::new(OldPd { url, level }), incoming));
        (address, too_old.to_string())
    }

    async fn must_fail(address: &str, line: &str) -> String {
        let words = ["ctl", "--pd-addr", address, "--timeout", "60s"].into_iter();
        let args = Cli::try_parse_from(words.chain(line.split(' '))).unwrap().args;
        let outcome = Box::pin(crate::run(args, |_| unreachable!("no command is offline"))).await;
        format!("{:#}", outcome.expect_err(line))
    }

    /// Level 0 stands for the first releases, whose PD reports no level, like TiKV's.
    #[tokio::test]
    async fn commands_reject_a_cluster_below_the_floor_without_waiting() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().display();
        for level in [0, u32::from(ClusterLevel::OLDEST) - 1] {
            let (address, too_old) = start_old_pd(level.into());
            for line in [
                "status",
                "upgrade",
                "upgrade finish --yes --wait 1h",
                "safe-to-stop 1 --wait 1h",
                "security encryption rotate",
                "put k v",
                "put --txn k v",
                "store",
                "job",
                "keyspace quota shop --priority low",
                "backup schedule",
                &format!("backup create --to {dir}/backup"),
                &format!("debug support-bundle --to {dir}/bundle.tar.gz"),
            ] {
                assert_eq!(must_fail(&address, line).await, too_old, "{line}");
            }
        }
        assert_eq!(std::fs::read_dir(dir.to_string()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_transfer_rejects_a_source_below_the_floor() {
        let target = test_pd::TestPd::start().await;
        test_pd::must_bootstrap(&mut target.client().await).await;
        let (source, too_old) = start_old_pd((u32::from(ClusterLevel::OLDEST) - 1).into());
        for command in ["data migrate --txn", "standby follow --txn"] {
            let error = must_fail(&target.address.to_string(), &format!("{command} --from {source}")).await;
            assert_eq!(error, format!("cannot use the source: {too_old}"));
        }
    }
}
