//! Handles SIGHUP: reopens the log file, and applies the settings that can change while the process runs.

use std::sync::Arc;

use anyhow::{Context, ensure};
use net::security::Security;
use tokio::signal::unix::Signal;
use tracing::{error, info, warn};

use super::blocking;
use crate::config::{Config, LoggingConfig, SecurityConfig};
use crate::failure::Failure;
use crate::log_file::LogFile;
use crate::status::Status;

/// Reads the configuration file again, and overrides it with the command line.
pub type LoadConfig = Arc<dyn Fn() -> Result<Config, Failure> + Send + Sync>;

#[derive(Clone)]
pub(super) struct Reloader {
    pub load: LoadConfig,
    pub log_file: LogFile,
    pub security: Security,
    pub status: Arc<Status>,
}

impl Reloader {
    /// Reloads at each signal, until aborted. `running` is the configuration in effect.
    pub async fn run(self, mut hangup: Signal, mut running: Config) {
        while hangup.recv().await.is_some() {
            self.log_file.reopen();
            let (reloader, old) = (self.clone(), running.clone());
            match blocking(move || reloader.reload(&old)).await {
                Ok(new) => running = new,
                Err(error) => {
                    let error = base::log::chain(error.as_ref()).to_string();
                    error!(error, "failed to reload the configuration; keeping the previous settings");
                }
            }
        }
    }

    /// Returns the configuration that is now in effect. An invalid one changes nothing.
    fn reload(&self, old: &Config) -> anyhow::Result<Config> {
        let loaded = (self.load)()?;
        let new = with_reloadable(old, &loaded);
        // The first must be valid for the next start, and the second for this process.
        for config in [&loaded, &new] {
            let errors = config.validate();
            ensure!(errors.is_empty(), "{}", errors.join("; "));
        }
        self.security.reload(&new.security).context("reload the certificates")?;
        base::log::set_filter(&new.log.level).map_err(Failure::LogLevel)?;
        kv_server::slow_log::configure(new.log.slow_threshold.0, new.log.redact_keys);
        self.status.set_config(&new);
        let ignored = changed_options(&new, &loaded);
        if !ignored.is_empty() {
            warn!(options = ignored.join(", "), "changed settings apply only after a restart");
        }
        let old_warnings = old.warnings();
        for warning in new.warnings().iter().filter(|warning| !old_warnings.contains(warning)) {
            warn!("{warning}");
        }
        info!(target: "audit", changed = changed_options(old, &new).join(", "), "reloaded the configuration");
        Ok(new)
    }
}

/// Returns `running` with the options of `loaded` that need no restart.
fn with_reloadable(running: &Config, loaded: &Config) -> Config {
    let Config { log, security, .. } = loaded.clone();
    Config {
        log: LoggingConfig {
            level: log.level,
            slow_threshold: log.slow_threshold,
            redact_keys: log.redact_keys,
            ..running.log.clone()
        },
        security: SecurityConfig {
            cert_allowed_cn: security.cert_allowed_cn,
            peer_allowed_cn: security.peer_allowed_cn,
            admin_allowed_cn: security.admin_allowed_cn,
            metrics_allowed_cn: security.metrics_allowed_cn,
            ..running.security.clone()
        },
        ..running.clone()
    }
}

/// Returns the keys of the options that differ, such as `log.level`.
fn changed_options(old: &Config, new: &Config) -> Vec<String> {
    let [old, new] = [old, new].map(|config| serde_json::to_value(config).expect("every option has a JSON form"));
    let mut changed = Vec::new();
    for (section, options) in old.as_object().into_iter().flatten() {
        let options = options.as_object().into_iter().flatten();
        let differing = options.filter(|(name, value)| new[section][*name] != **value);
        changed.extend(differing.map(|(name, _)| format!("{section}.{name}")));
    }
    changed
}
