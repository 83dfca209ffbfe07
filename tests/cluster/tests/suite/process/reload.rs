//! SIGHUP applies new names, certificates and log levels, and an invalid file changes nothing.

use std::path::{Path, PathBuf};

use rustix::process::Signal;
use test_cluster::Ctl;
use tls::Dialer;
use tls::authority::{Authority, Files};

use crate::process::{Server, TIMEOUT, stderr};

struct Secured {
    server: Server,
    authority: Authority,
    dir: tempfile::TempDir,
}

impl Secured {
    fn start(settings: &str) -> Secured {
        let (dir, authority) = (tempfile::tempdir().unwrap(), Authority::new("ours"));
        for name in ["db", "ops", "app", "prometheus"] {
            Files::new(dir.path(), name)
                .write(&[&authority], &authority.issue(name))
                .unwrap();
        }
        let config = write_config(dir.path(), settings);
        let mut server = Server::start(&dir.path().join("data"), &["--config", config.to_str().unwrap()]);
        server.logged("store started", "address");
        Secured { server, authority, dir }
    }

    /// Reloads with `settings`, and returns a field of the log line that must follow.
    fn reload(&mut self, settings: &str, message: &str, field: &str) -> String {
        self.server.has_logged(message);
        self.server.seen.retain(|event| event["fields"]["message"] != message);
        write_config(self.dir.path(), settings);
        self.server.signal(Signal::HUP);
        self.server.logged(message, field)
    }

    /// Returns a client that keeps its connections open.
    fn client(&self, name: &str) -> dashboard::Client {
        dashboard::Client::new(Dialer::new(Some(&Files::new(self.dir.path(), name).client_options())).unwrap())
    }

    fn ctl(&mut self, name: &str, line: &str) -> std::process::Output {
        let (pd, Files { ca, cert, key }) = (
            self.server.logged("placement driver started", "address"),
            Files::new(self.dir.path(), name),
        );
        let [ca, cert, key] = [&ca, &cert, &key].map(|path| path.to_str().unwrap());
        let flags = ["--ca-path", ca, "--cert-path", cert, "--key-path", key];
        Ctl::at(&pd).timeout("30s").args(flags).line(line).output()
    }
}

fn write_config(dir: &Path, settings: &str) -> PathBuf {
    let (path, Files { ca, cert, key }) = (dir.join("ferrite.toml"), Files::new(dir, "db"));
    let files = format!("ca-path = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}");
    let config = format!("[security]\n{files}\nopen-access = true\npeer-allowed-cn = ['db']\n{settings}");
    std::fs::write(&path, config).unwrap();
    path
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_apply_to_open_connections_and_invalid_files_change_nothing() {
    let mut node = Secured::start("admin-allowed-cn = ['ops']");
    let (status, ops, app) = (node.server.status_url(), node.client("ops"), node.client("app"));
    let may_read_logs = async |client: &dashboard::Client| client.get(&status, "/debug/support/log", TIMEOUT).await.is_ok();
    assert!(may_read_logs(&ops).await && !may_read_logs(&app).await);

    let swapped = "admin-allowed-cn = ['app']\n[log]\nlevel = 'info,pd=warn'\n[server]\ndrain = '7s'";
    let changed = node.reload(swapped, "reloaded the configuration", "changed");
    assert!(
        changed.contains("log.level") && changed.contains("security.admin-allowed-cn"),
        "{changed}"
    );
    let ignored = node.server.logged("changed settings apply only after a restart", "options");
    assert_eq!(ignored, "server.drain");
    let swap = async { while may_read_logs(&ops).await || !may_read_logs(&app).await {} };
    tokio::time::timeout(TIMEOUT, swap).await.expect("the roles change");

    let failed = "failed to reload the configuration; keeping the previous settings";
    for (broken, reason) in [
        ("admin-allowed-cn = ['ops'", "ferrite.toml:7"),
        ("admin-allowed-cn = ['ops']\n[log]\nlevel = 'loud'", "log.level"),
        (
            "admin-allowed-cn = ['ops']\ncert-allowed-cn = ['ops']",
            "security.cert-allowed-cn",
        ),
    ] {
        let error = node.reload(broken, failed, "error");
        assert!(error.contains(reason), "{error}");
    }
    let files = Files::new(node.dir.path(), "db");
    std::fs::write(&files.cert, "truncated").unwrap();
    assert!(node.reload("", failed, "error").contains("contains no certificate"));
    assert!(!may_read_logs(&node.client("ops")).await && may_read_logs(&node.client("app")).await);
    assert_eq!(app.get(&status, "/log-level", TIMEOUT).await.unwrap(), "info,pd=warn\n");

    // Trust a second CA, and accept its certificates at once.
    let next = Authority::new("next");
    files.write(&[&node.authority, &next], &node.authority.issue("db")).unwrap();
    let renewed = Files::new(node.dir.path(), "app");
    renewed.write(&[&node.authority], &next.issue("app")).unwrap();
    node.reload("cert-allowed-cn = ['db', 'app']", "reloaded the configuration", "changed");
    assert!(may_read_logs(&node.client("app")).await);
    assert!(node.client("ops").get(&status, "/metrics", TIMEOUT).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_metrics_certificate_reads_only_metrics() {
    let mut node = Secured::start("metrics-allowed-cn = ['prometheus']");
    assert!(node.ctl("app", "put k v").status.success());
    for line in ["get k", "del k", "placement scheduler balance off"] {
        let output = node.ctl("prometheus", line);
        assert!(stderr(&output).contains("metrics-allowed-cn"), "{output:?}");
        assert!(!stderr(&output).contains("no placement driver responded"), "{output:?}");
    }
    assert!(node.ctl("ops", "placement scheduler balance off").status.success());
    crate::process::must("the change is logged with its certificate", || {
        node.server.has_logged("");
        let mut callers = node.server.seen.iter().filter_map(|event| event["fields"]["caller"].as_str());
        callers.any(|caller| caller.starts_with("ops@127.0.0.1:")).then_some(())
    });

    let settings = "metrics-allowed-cn = ['prometheus']\ncert-allowed-cn = ['db']";
    node.reload(settings, "reloaded the configuration", "changed");
    let (status, prometheus) = (node.server.status_url(), node.client("prometheus"));
    for (path, is_allowed) in [("/metrics", true), ("/config", false), ("/dashboard/api/heat", false)] {
        assert_eq!(prometheus.get(&status, path, TIMEOUT).await.is_ok(), is_allowed, "{path}");
    }
}
