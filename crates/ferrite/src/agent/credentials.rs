//! The certificates with which the agent and its workers reach their cluster.
//!
//! A worker is a new process, so it would fail after a bad renewal if it read the files. Only the main process reads them. It
//! takes a new version once PD has accepted that for an agent's call, and sends it to each worker's standard input, as a line of
//! JSON. The key is thus never copied to a disk.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result};
use client::TlsOptions;
use proto::ferrite_agent::{Outcome, Report};
use recovery::agent::Config;
use recovery::schedules::Link;
use serde::{Deserialize, Serialize};
use tls::{Identity, Pem, Pinned};
use tokio::io::AsyncWriteExt as _;
use tokio::process::ChildStdin;
use tokio::sync::watch;
use tracing::{info, warn};

/// The CA, the certificate and the key. An unset path is empty. It has no `Debug`, because of the key.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Version {
    paths: [String; 3],
    texts: [String; 3],
}

/// While it exists, the process's clients use the working version in place of the files.
pub struct Credentials {
    working: watch::Sender<Version>,
    /// `None` without TLS.
    pinned: Option<Pinned>,
}

impl Credentials {
    /// Reads the files, for the main process.
    pub fn load(config: &Config) -> Result<Credentials> {
        Credentials::new(Version::read(config)?)
    }

    /// Waits for the main process's version, for a worker.
    pub fn receive() -> Result<Credentials> {
        Credentials::new(Version::receive().context("the agent has exited")?)
    }

    /// Looks for a renewal at each `interval`. A rejected one is tried again, because the cluster may accept it later.
    pub async fn follow_files(&self, config: &Config, interval: Duration) -> Infallible {
        let mut has_warned = false;
        loop {
            tokio::time::sleep(interval).await;
            let outcome = self.maybe_renew(config).await;
            if let (Err(error), false) = (&outcome, has_warned) {
                let (files, error) = (self.working.borrow().paths.join(", "), format!("{error:#}"));
                warn!(
                    files,
                    error, "the changed TLS certificates cannot be used; keeping the previous ones"
                );
            }
            has_warned = outcome.is_err();
        }
    }

    /// Applies the main process's renewals. Blocks until that process has exited.
    pub fn follow_agent(&self) {
        while let Some(version) = Version::receive() {
            if let Err(error) = self.replace(version) {
                eprintln!("warning: cannot use the renewed certificates: {error:#}");
            }
        }
    }

    /// Sends the working version and its renewals to a worker. Dropping the future closes `input`, which stops that worker.
    pub fn send_to(&self, mut input: ChildStdin) -> impl Future<Output = Infallible> + use<> {
        let mut working = self.working.subscribe();
        async move {
            loop {
                let line = serde_json::to_string(&*working.borrow_and_update()).expect("it has only strings") + "\n";
                if input.write_all(line.as_bytes()).await.is_err() || working.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        }
    }

    fn new(version: Version) -> Result<Credentials> {
        let options = version.files().zip(version.contents());
        let pinned = options.map(|(files, contents)| Pinned::new(files, contents)).transpose();
        Ok(Credentials {
            pinned: pinned.with_context(|| format!("use the last working version of {}", version.paths.join(", ")))?,
            working: watch::Sender::new(version),
        })
    }

    async fn maybe_renew(&self, config: &Config) -> Result<()> {
        let next = Version::read(config)?;
        if next == *self.working.borrow() {
            return Ok(());
        }
        let mut site = config.site()?;
        site.options.tls = next.contents();
        let link = Link::connect(&site).await?;
        // This requires the admin role, and changes nothing, because no run has this ID.
        link.report(&Report::new(0, Outcome::Running)).await?;
        self.replace(next)?;
        info!("reloaded the TLS certificates");
        Ok(())
    }

    fn replace(&self, version: Version) -> Result<()> {
        if let (Some(pinned), Some(contents)) = (&self.pinned, version.contents()) {
            pinned.replace(contents)?;
        }
        self.working.send_replace(version);
        Ok(())
    }
}

impl Version {
    fn read(Config { agent, .. }: &Config) -> Result<Version> {
        let paths = [&agent.ca_path, &agent.cert_path, &agent.key_path].map(String::clone);
        let mut texts = <[String; 3]>::default();
        for (path, text) in paths.iter().zip(&mut texts).filter(|(path, _)| !path.is_empty()) {
            *text = String::from_utf8_lossy(&Pem::File(path.into()).read()?).into_owned();
        }
        Ok(Version { paths, texts })
    }

    /// Returns `None` at the end of standard input.
    fn receive() -> Option<Version> {
        serde_json::from_str(&std::io::stdin().lines().next()?.ok()?).ok()
    }

    fn files(&self) -> Option<TlsOptions> {
        self.options(self.paths.each_ref().map(|path| Pem::File(path.into())))
    }

    fn contents(&self) -> Option<TlsOptions> {
        self.options(self.texts.each_ref().map(|text| Pem::Text(text.as_bytes().into())))
    }

    fn options(&self, [authority, certificate, key]: [Pem; 3]) -> Option<TlsOptions> {
        let [has_authority, has_identity, _] = self.paths.each_ref().map(|path| !path.is_empty());
        let identity = has_identity.then_some(Identity { certificate, key });
        has_authority.then_some(TlsOptions { authority, identity })
    }
}
