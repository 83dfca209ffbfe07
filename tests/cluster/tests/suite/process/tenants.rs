//! Tests grants, quotas and the states of keyspaces on real clusters, with Ferrite's client and with bare RPCs.

mod administration;
mod agents;
mod closing;
mod deployments;
mod encryption;
mod entry;
mod every_rpc;
mod grants;
mod http;
mod keyspaces;
mod locks;
mod probes;
mod recovery;
mod watches;

use std::path::PathBuf;
use std::process::Output;

use ::tls::Dialer;
use ::tls::authority::{Authority, Files};
use client::{Api, ClientOptions, Hint, Keyspace, RawClient, TxnClient};
use test_cluster::{Cluster, Ctl, Part, TIMEOUT, Wait};
use tonic::transport::Channel;

use crate::process::stderr;

/// The names of the nodes and of the admin.
const NAMES: &str = "[security]\npeer-allowed-cn = ['db']\nadmin-allowed-cn = ['ops']\n";
/// Like [`NAMES`], for a cluster that is open until its first grant.
const OPEN: &str = "[security]\npeer-allowed-cn = ['db']\nadmin-allowed-cn = ['ops']\nopen-access = true\n";

/// A cluster with TLS. Its nodes have the certificate `db`.
struct Secure {
    cluster: Cluster,
    dir: tempfile::TempDir,
}

impl Secure {
    /// `settings` is the configuration file. The certificates `ops`, `a`, `b` and `reader` exist.
    fn start(parts: &[Part], api: &str, settings: impl FnOnce(&std::path::Path) -> String) -> Secure {
        Secure::start_with(|args| Cluster::start(parts, args), api, settings)
    }

    /// Like [`Secure::start`]. `start` gets the flags of the nodes.
    fn start_with(
        start: impl FnOnce(&[&str]) -> Cluster,
        api: &str,
        settings: impl FnOnce(&std::path::Path) -> String,
    ) -> Secure {
        let (dir, authority) = (tempfile::tempdir().expect("a temporary directory"), Authority::new("tenants"));
        for name in ["db", "ops", "a", "b", "reader"] {
            let written = Files::new(dir.path(), name).write(&[&authority], &authority.issue(name));
            written.expect("write a certificate");
        }
        let config = dir.path().join("ferrite.toml");
        std::fs::write(&config, settings(dir.path())).expect("write the configuration");
        let mut args = flags(&Files::new(dir.path(), "db"));
        args.extend(["--api-version", api, "--config", &config.display().to_string()].map(str::to_owned));
        let cluster = start(&args.iter().map(String::as_str).collect::<Vec<_>>());
        Secure { cluster, dir }
    }

    /// Runs `ferrite ctl` as an admin, which must exit with code 2 and mention `reason`.
    #[track_caller]
    fn must_refuse(&self, line: &str, reason: &str) {
        let output = self.new_ctl("ops").line(line).must_exit(2);
        assert!(stderr(&output).contains(reason), "{line}: {output:?}");
    }

    fn config(&self) -> PathBuf {
        self.dir.path().join("ferrite.toml")
    }

    fn files(&self, name: &str) -> Files {
        Files::new(self.dir.path(), name)
    }

    /// Prepares `ferrite ctl` with the certificate `name`.
    fn new_ctl(&self, name: &str) -> Ctl<'_> {
        self.cluster.new_ctl_bare().args(flags(&self.files(name))).timeout("30s")
    }

    /// Runs `ferrite ctl` with the certificate `name`. `line` is split at spaces.
    fn ctl(&self, name: &str, line: &str) -> Output {
        self.new_ctl(name).line(line).output()
    }

    /// Runs `ferrite ctl` as an admin, which must succeed.
    fn admin(&self, line: &str) {
        self.new_ctl("ops").line(line).must_succeed();
    }

    fn options(&self, name: &str, api: Api) -> ClientOptions {
        ClientOptions {
            api,
            tls: Some(self.files(name).client_options()),
            deadline: TIMEOUT,
            ..ClientOptions::default()
        }
    }

    async fn raw(&self, name: &str, api: Api) -> RawClient {
        let client = RawClient::connect(&self.cluster.endpoints(), self.options(name, api)).await;
        client.expect("connect")
    }

    async fn txn(&self, name: &str, api: Api) -> TxnClient {
        let client = TxnClient::connect(&self.cluster.endpoints(), self.options(name, api)).await;
        client.expect("connect")
    }

    fn channel(&self, name: &str, address: &str) -> Channel {
        let dialer = Dialer::new(Some(&self.files(name).client_options())).expect("valid certificates");
        dialer.connect_lazy(dialer.endpoint(address).expect("a valid address"))
    }
}

fn flags(files: &Files) -> Vec<String> {
    let flags = [
        ("--ca-path", &files.ca),
        ("--cert-path", &files.cert),
        ("--key-path", &files.key),
    ];
    flags
        .iter()
        .flat_map(|(flag, path)| [flag.to_string(), path.display().to_string()])
        .collect()
}

fn keyspace(id: u32) -> Api {
    Api::V2(Keyspace::Id(id))
}

/// Asserts that a call failed with `reason`, and that the client did not retry it until its deadline.
#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, client::Error>, reason: &str) {
    let error = outcome.expect_err(reason);
    assert!(
        error.hint() == Hint::Refused && error.to_string().contains(reason),
        "{error:?}"
    );
}

async fn wait_until(what: &str, done: impl AsyncFnMut() -> bool) {
    cluster_tests::wait_with(Wait::up_to(2 * TIMEOUT).every_ms(50), what, done).await;
}
