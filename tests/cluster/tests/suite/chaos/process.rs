//! The process under test: a single-node `ferrite server`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use base::MonoTime;
use client::{ClientOptions, RawClient};
use rustix::process::Pid;
use tempfile::NamedTempFile;
use test_cluster::{Cluster, Launch, Part, TIMEOUT};

/// The interval for polling a starting process.
const POLL: Duration = Duration::from_millis(5);
/// The deadline of a request under load. It is short because a crashed store never responds.
const DEADLINE: Duration = Duration::from_secs(1);
/// Puts most values of the load into blob files.
const CONFIG: &str = "[engine]\nblob-threshold = \"100B\"\n";

/// A running store. Killed when dropped.
pub struct Store {
    cluster: Cluster,
    _config: NamedTempFile,
}

impl Store {
    /// Starts a server on `data_dir`, with fresh ports.
    pub fn start(data_dir: &Path) -> Result<Store> {
        let config = NamedTempFile::new()?;
        std::fs::write(config.path(), CONFIG)?;
        let mut launch = Launch {
            has_status_port: |_| false,
            ..Launch::for_tests(&[])
        };
        launch.config.get_or_insert_with(|| config.path().into());
        let mut cluster = launch.stopped(&[Part::Both])?;
        cluster.nodes[0].set_data_dir(data_dir);
        cluster.nodes[0].try_start()?;
        Ok(Store {
            cluster,
            _config: config,
        })
    }

    /// Returns a client with a long deadline, for requests that must succeed even if the machine stalls.
    pub async fn client_with_long_deadline(&self) -> Result<RawClient> {
        self.client(TIMEOUT).await
    }

    /// Returns a client that does not retry writes with an unknown outcome, so that the test knows exactly what was acknowledged.
    async fn client(&self, deadline: Duration) -> Result<RawClient> {
        let options = ClientOptions {
            deadline,
            ..ClientOptions::default()
        };
        Ok(RawClient::connect(&self.cluster.endpoints(), options).await?)
    }

    /// Waits until reads of `keys` and one write succeed. Returns the client that was used, which has the short deadline that the
    /// load needs.
    pub async fn serves(&mut self, keys: &[String], within: Duration) -> Result<RawClient> {
        let deadline = MonoTime::now() + within;
        loop {
            self.cluster.check_alive()?;
            let error = match self.ask(keys).await {
                Ok(client) => return Ok(client),
                Err(error) => error,
            };
            if MonoTime::now() >= deadline {
                bail!("no answer within {within:?}: {error:#}\n{}", self.cluster.logs());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn ask(&self, keys: &[String]) -> Result<RawClient> {
        let client = self.client(DEADLINE).await?;
        futures::try_join!(client.batch_get(keys.to_vec()), client.put("is anybody there", "yes"))?;
        Ok(client)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.cluster.nodes[0].kill();
    }

    pub fn pid(&self) -> Pid {
        self.cluster.nodes[0].pid()
    }

    /// Calls `meanwhile` repeatedly for `span`, and fails if the process exits.
    pub fn keeps_running(&mut self, span: Duration, mut meanwhile: impl FnMut() -> Result<()>) -> Result<()> {
        let deadline = MonoTime::now() + span;
        while MonoTime::now() < deadline {
            meanwhile()?;
            std::thread::park_timeout(POLL);
            self.cluster.check_alive()?;
        }
        Ok(())
    }
}
