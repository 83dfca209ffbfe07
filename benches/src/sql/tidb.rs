//! A TiDB server, and statements sent to it with the `mariadb` client.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use tempfile::TempDir;
use testkit::{Process, free_port};
use tokio::process::Command;

use crate::compare;
use crate::process::wait_for;

const START_TIMEOUT: Duration = Duration::from_secs(600);
/// With the coprocessor cache, a repeated query would not reach the stores.
const CONFIG: &str = "enable-telemetry = false\n[log]\nlevel = \"warn\"\nenable-slow-log = false\n\
                      [tikv-client.copr-cache]\ncapacity-mb = 0\n";

/// Killed when dropped.
pub struct Tidb {
    pub port: u16,
    _server: Process,
    _dir: TempDir,
}

impl Tidb {
    pub async fn start(binary: &Path, pd: &str, parent: &Path) -> Result<Tidb> {
        let (dir, ports) = (tempfile::tempdir_in(parent)?, [free_port(), free_port()]);
        std::fs::write(dir.path().join("tidb.toml"), CONFIG)?;
        let binary = binary.canonicalize().with_context(|| format!("find {}", binary.display()))?;
        let mut command = std::process::Command::new(binary);
        command.args(["-store=tikv", "-config=tidb.toml", "-socket=tidb.sock", "-temp-dir=tmp"]);
        command.args(["-host=127.0.0.1", "-status-host=127.0.0.1", "-advertise-address=127.0.0.1"]);
        command.args([
            format!("-path={pd}"),
            format!("-P={}", ports[0]),
            format!("-status={}", ports[1]),
        ]);
        let mut server = Process::start("tidb", command.current_dir(dir.path()), dir.path())?;
        wait_for("TiDB's port", START_TIMEOUT, async || {
            let alive = server.check_alive();
            if alive.is_ok() {
                tokio::time::sleep(Duration::from_millis(100)).await;
                std::net::TcpStream::connect(("127.0.0.1", ports[0]))?;
            }
            Ok(alive)
        })
        .await??;
        let tidb = Tidb {
            port: ports[0],
            _server: server,
            _dir: dir,
        };
        // An automatic ANALYZE would scan tables in the middle of some rounds.
        tidb.query("mysql", "SET GLOBAL tidb_enable_auto_analyze = OFF").await?;
        Ok(tidb)
    }

    /// Runs statements, and returns their rows with tabs between the columns.
    pub async fn query(&self, database: &str, statements: &str) -> Result<String> {
        let mut command = Command::new("mariadb");
        command.args(["--no-defaults", "--batch", "--skip-column-names", "--skip-ssl"]);
        command.args([
            "--protocol=tcp",
            "--host=127.0.0.1",
            "--user=root",
            &format!("--port={}", self.port),
        ]);
        compare::output(command.args(["--execute", statements, database])).await
    }

    /// Creates an empty database, in place of one that an earlier run has left.
    pub async fn create(&self, database: &str) -> Result<()> {
        let statements = format!("DROP DATABASE IF EXISTS {database}; CREATE DATABASE {database}");
        self.query("mysql", &statements).await.map(drop)
    }
}
