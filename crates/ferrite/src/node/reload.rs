//! Handles SIGHUP: reopens the log file, and applies the settings that can change while the process runs.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use net::security::Security;
use tokio::signal::unix::Signal;
use tracing::{error, warn};

use super::blocking;
use super::own_files::grant_error;
use crate::config::Config;
use crate::failure::Failure;
use crate::log_file::{AuditFile, LogFile};
use crate::status::Status;

/// Reads the configuration file again, and overrides it with the command line.
pub type LoadConfig = Arc<dyn Fn() -> Result<Config, Failure> + Send + Sync>;

#[derive(Clone)]
pub(super) struct Reloader {
    pub load: LoadConfig,
    pub log_file: LogFile,
    pub audit_file: AuditFile,
    pub security: Security,
    pub status: Arc<Status>,
}

impl Reloader {
    /// Reloads at each signal, until aborted.
    pub async fn run(self, mut hangup: Signal) {
        while hangup.recv().await.is_some() {
            self.log_file.reopen();
            self.audit_file.reopen();
            let reloader = self.clone();
            match blocking(move || reloader.status.update_config(|old| reloader.reload(old))).await {
                Ok(changed) => net::audit::record_settings("reloaded the configuration", &changed),
                Err(error) => {
                    let error = base::log::chain(error.as_ref()).to_string();
                    error!(error, "failed to reload the configuration; keeping the previous settings");
                }
            }
        }
    }

    /// Reloads the certificates and the master key, and returns the configuration to apply. An invalid one changes nothing.
    fn reload(&self, old: &Config) -> anyhow::Result<Config> {
        let loaded = (self.load)()?;
        let mut new = old.with_reloadable(&loaded);
        // The first must be valid for the next start, and the second for this process.
        for config in [&loaded, &new] {
            let errors = config.validate();
            ensure!(errors.is_empty(), "{}", errors.join("; "));
        }
        if let Some(error) = grant_error(&loaded, &self.security) {
            bail!(error);
        }
        self.security.reload(&new.security).context("reload the certificates")?;
        let ignored = new.changed_options(&loaded);
        // An unreachable KMS must not hold back the other settings.
        if let Err(error) = self.status.encryption.reload(&new.security.encryption) {
            error!(error = %base::log::chain(&error), "failed to reload the master key; keeping the previous one");
            new.security.encryption.clone_from(&old.security.encryption);
        }
        if !ignored.is_empty() {
            warn!(options = ignored.join(", "), "changed settings apply only after a restart");
        }
        let old_warnings = old.warnings();
        for warning in new.warnings().iter().filter(|warning| !old_warnings.contains(warning)) {
            warn!("{warning}");
        }
        Ok(new)
    }
}
