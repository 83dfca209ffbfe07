//! Each documented way to deploy with TLS gives each kind of caller exactly its rights.
//!
//! A deployment keeps its own settings, except for the addresses and the paths.

use std::path::Path;
use std::process::Command;

use proto::ferrite_tenant::SyncRequest;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use test_cluster::Host;
use toml::Table;

use super::*;

/// For each caller, whether it may read, write, read the status, administer the cluster, act as a node, and read metrics. The keys
/// are those of `shop`.
const RIGHTS: [(&str, [bool; 6]); 6] = [
    ("node", [true, true, true, true, true, true]),
    ("admin", [true, true, true, true, false, true]),
    ("shop", [true, true, false, false, false, true]),
    ("bank", [false, false, false, false, false, true]),
    ("unknown", [false, false, false, false, false, true]),
    ("revoked", [false, false, false, false, false, false]),
];

struct Deployment {
    /// Returns its configuration file. The directory has the files of `ferrite bundle create db-1`.
    config: fn(&Path) -> String,
    node: &'static str,
    /// The name under which the operator acts.
    admin: &'static str,
    /// It uses TiKV's commands, and is open until the operator closes it.
    is_tikv: bool,
}

const BUNDLE: Deployment = Deployment {
    config: |dir| {
        ferrite(dir, "bundle install db-1.bundle --root machine");
        std::fs::read_to_string(dir.join("machine/etc/ferrite/ferrite.toml")).unwrap()
    },
    node: "db-1",
    admin: "admin",
    is_tikv: false,
};

const BY_HAND: Deployment = Deployment {
    config: |_| {
        let mut blocks = include_str!("../../../../../../docs/operate/deploy-by-hand.md").split("```");
        blocks
            .find_map(|block| block.strip_prefix("toml file=ferrite.toml"))
            .unwrap()
            .to_owned()
    },
    ..BUNDLE
};

const IMAGE: Deployment = Deployment {
    config: |_| include_str!("../../../../../../packaging/container.toml").to_owned(),
    admin: "db-1",
    ..BUNDLE
};

const CHART: Deployment = Deployment {
    config: |_| include_str!("../../../../../helm/security.toml").to_owned(),
    node: "ferrite-node",
    ..BUNDLE
};

const TIKV: Deployment = Deployment {
    config: |_| String::new(),
    is_tikv: true,
    ..BUNDLE
};

macro_rules! deployments {
    ($($name:ident: $deployment:ident),*) => {$(
        #[tokio::test]
        async fn $name() {
            $deployment.check().await;
        }
    )*};
}

deployments!(bundle: BUNDLE, by_hand: BY_HAND, image: IMAGE, chart: CHART, tikv_commands: TIKV);

fn ferrite(dir: &Path, line: &str) {
    let output = Command::new(test_cluster::ferrite())
        .current_dir(dir)
        .args(line.split(' '))
        .output();
    assert!(output.as_ref().unwrap().status.success(), "{line}: {output:?}");
}

fn files(dir: &Path, name: &str) -> Files {
    let dir = dir.join("certificates");
    Files {
        ca: dir.join("ca.pem"),
        ..Files::new(&dir, name)
    }
}

impl Deployment {
    async fn check(&self) {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        ferrite(dir, "bundle create db-1");
        ferrite(dir, "ctl security certificates ferrite-node pd --client unknown,revoked");
        let cluster = self.start(dir);
        let ctl = |name: &str, line: &str| {
            cluster
                .new_ctl_bare()
                .args(flags(&files(dir, name)))
                .dir(dir)
                .timeout("30s")
                .line(line)
        };
        if self.is_tikv {
            ctl("unknown", "put --txn --keyspace DEFAULT greeting hello").must_succeed();
            let is_open = || ctl(self.admin, "--json status").texts().1.contains("cluster_open");
            cluster
                .wait_until("the status says that the cluster is open", is_open)
                .unwrap();
            assert!(stderr(&ctl(self.admin, "grants on").must_exit(0)).contains("\"unknown\""));
        }
        // Even before the first grant.
        assert!(!is_allowed(
            &ctl("unknown", "put --txn --keyspace DEFAULT greeting bye").output()
        ));
        for line in [
            "tenant create shop",
            "tenant create bank",
            "grants add revoked write --keyspace shop",
            "security certificates revoke --name revoked",
            "put --txn --keyspace shop card 4111",
        ] {
            ctl(self.admin, line).must_succeed();
        }

        for (caller, mut expected) in RIGHTS {
            let name = match caller {
                "node" => self.node,
                "admin" => self.admin,
                name => name,
            };
            expected[4] |= name == self.node;
            let [reads, writes, sees_status, administers] = [
                "get --txn --keyspace shop card",
                "put --txn --keyspace shop order 1",
                "debug locks --keyspace DEFAULT",
                "placement scheduler balance on",
            ]
            .map(|line| is_allowed(&ctl(name, line).output()));
            let page = |path| test_cluster::get(cluster.nodes[0].status, path, &flags(&files(dir, name)));
            let [sees_config, sees_metrics] = ["/status", "/metrics"].map(|path| page(path).unwrap().0 == 200);
            let is_peer = is_peer(&cluster, &files(dir, name)).await;
            let found = [reads, writes, sees_status || sees_config, administers, is_peer, sees_metrics];
            assert_eq!(found, expected, "{caller}");
        }
        let as_server = tls::NodeCertificate::load(&files(dir, "shop").cert.into(), &files(dir, "shop").ca.into());
        assert!(
            as_server
                .unwrap()
                .rejection()
                .unwrap()
                .contains("cannot authenticate a server")
        );
    }

    fn start(&self, dir: &Path) -> Cluster {
        let mut config: Table = (self.config)(dir).parse().unwrap();
        for (_, section) in config.iter_mut() {
            let is_local = |key: &str| {
                ["addr", "-path", "-dir", "initial-cluster"]
                    .iter()
                    .any(|end| key.ends_with(end))
            };
            section.as_table_mut().unwrap().retain(|key, _| !is_local(key));
        }
        if let Some(key) = config
            .get_mut("security")
            .and_then(|it| it.get_mut("encryption")?.get_mut("master-key"))
        {
            key["path"] = dir.join("master.key").to_str().unwrap().into();
        }
        let file = dir.join("node.toml").display().to_string();
        std::fs::write(&file, config.to_string()).unwrap();
        let mut args = flags(&files(dir, self.node));
        args.extend(["--api-version", "v2", "--config", &file].map(str::to_owned));
        let parts: &[Part] = if self.is_tikv {
            &[Part::Pd, Part::Store]
        } else {
            &[Part::Both]
        };
        let args = Vec::from_iter(args.iter().map(String::as_str));
        let mut cluster = Cluster::stopped(Host::on_loopback(parts.len()), parts, &args);
        if self.is_tikv {
            use_tikv_commands(&mut cluster, dir, self.node);
            cluster.nodes.iter_mut().for_each(test_cluster::Node::start);
            let is_up = || cluster.run("put --txn --keyspace DEFAULT up 1").status.success();
            cluster.wait_until("the store is up", is_up).unwrap();
        } else {
            cluster.start_all();
        }
        cluster
    }
}

/// PD and the store have different names, as TiUP gives them.
fn use_tikv_commands(cluster: &mut Cluster, dir: &Path, store_name: &str) {
    let peer = test_cluster::free_ports(1)[0];
    let [pd, store] = &mut cluster.nodes[..] else {
        unreachable!("it has PD and a store")
    };
    let config = |name: &str, ca_key: &str, more: &str| {
        let (Files { ca, cert, key }, path) = (files(dir, name), dir.join(format!("{name}.toml")));
        let text = format!("{more}[security]\n{ca_key} = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}\n");
        std::fs::write(&path, text).unwrap();
        format!("--config {}", path.display())
    };
    let urls = format!("--client-urls=https://{} --peer-urls=https://{peer}", pd.pd_addr);
    let of_pd = config("pd", "cacert-path", "");
    pd.set_command(
        test_cluster::ferrite(),
        &format!("pd-server {urls} --status-addr {} {of_pd}", pd.status),
    );
    let addresses = format!("--pd {} --addr {} --status-addr {}", pd.pd_addr, store.addr, store.status);
    let of_store = config(store_name, "ca-path", "[storage]\napi-version = 2\nenable-ttl = true\n");
    store.set_command(test_cluster::ferrite(), &format!("tikv-server {addresses} {of_store}"));
}

/// Any failure but a denial fails the test.
#[track_caller]
fn is_allowed(output: &Output) -> bool {
    let denials = [
        "permission denied",
        "allowed-cn",
        "was revoked",
        "does not exist",
        "no keyspace",
    ];
    assert!(
        output.status.success() || denials.iter().any(|text| stderr(output).contains(text)),
        "{output:?}"
    );
    output.status.success()
}

async fn is_peer(cluster: &Cluster, files: &Files) -> bool {
    let dialer = Dialer::new(Some(&files.client_options())).unwrap();
    let channel = dialer.connect_lazy(dialer.endpoint(&cluster.endpoints()[0]).unwrap());
    // The listener checks the role before the handler finds that the cluster's ID is missing.
    let outcome = TenantsClient::new(channel).sync(SyncRequest::default()).await;
    !outcome.is_err_and(|status| status.code() == tonic::Code::PermissionDenied)
}
