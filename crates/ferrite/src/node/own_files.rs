//! Checks that a node can start from its configuration, certificates and master key.
//!
//! `--check-config`, the installation of a bundle, the status and `safe-to-stop` share this check, which consists of the first
//! steps of a start. A running node applies its part about TLS before it uses a changed certificate.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use crypto::{EncryptionConfig, KeySource};
use net::security::Security;
use parking_lot::Mutex;
use tracing::{error, info};

use super::store::check_api_version;
use super::{LoadConfig, blocking, peer_trust};
use crate::config::Config;
use crate::encryption::{Encryption, VERIFY_COMMAND_INTERVAL, VERIFY_INTERVAL};
use crate::failure::Failure;
use crate::status::Status;

/// The limits of what a node reports.
const ERRORS_MAX: usize = 3;
const ERROR_CHARS_MAX: usize = 500;
/// Handshakes with other nodes cost more than reading the files, so only one of this many polls has them.
const POLLS_PER_PROBE: u64 = 6;

/// The files of a running node.
pub(super) struct OwnFiles {
    load: LoadConfig,
    security: Security,
    status: Arc<Status>,
    /// A KMS may audit or bill each request, so the result of a command for the master key is reused.
    last_command: Mutex<Option<KeyCheck>>,
    /// The last result of [`peer_trust::mismatch`].
    mismatch: Mutex<Option<String>>,
}

struct KeyCheck {
    config: EncryptionConfig,
    at: MonoTime,
    error: Option<String>,
}

/// Returns one line for each reason why a node would not start with `config`. Changes nothing, and may block.
pub(crate) fn start_errors(config: &Config) -> Vec<String> {
    errors_with(config, &key_error)
}

impl OwnFiles {
    /// Makes every listener and client of the process keep its certificate while a start would reject the files.
    pub fn guard(load: LoadConfig, security: &Security, status: &Arc<Status>) -> Arc<OwnFiles> {
        let config = status.config();
        let check: tls::Check = Arc::new(move || {
            let config = config.borrow().clone();
            let errors = config.certificate_errors();
            if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
        });
        acceptors(security).for_each(|acceptor| acceptor.set_check(check.clone()));
        if let Some(connector) = security.dialer.connector() {
            connector.set_check(check);
            connector.share();
        }
        Arc::new(OwnFiles {
            load,
            security: security.clone(),
            status: status.clone(),
            last_command: Mutex::default(),
            mismatch: Mutex::default(),
        })
    }

    /// Reports the state of the files at each `interval` and on request, until aborted.
    pub async fn watch(self: Arc<Self>, interval: Duration) {
        let (agent, weak) = (&self.status.agent, Arc::downgrade(&self));
        agent
            .set_start_check(move || weak.upgrade().map(|files| files.check_now()).unwrap_or_default())
            .await;
        let (mut reported, mut previous, mut trusted) = (Vec::new(), self.authorities(), self.authorities());
        for poll in 1_u64.. {
            tokio::time::sleep(interval).await;
            let authorities = self.authorities();
            if poll.is_multiple_of(POLLS_PER_PROBE) || self.mismatch.lock().is_some() || authorities != trusted {
                self.probe_other_nodes().await;
                // A listener can load new files before the dialer does. The probes have used them only if a poll lies in between.
                let is_probed = authorities == previous && !authorities.is_empty();
                // A node with the files of another cluster needs its open connections, to serve and to report the mistake.
                if is_probed && self.mismatch.lock().is_none() {
                    self.security.tenants.trust_only(authorities.clone());
                    trusted.clone_from(&authorities);
                }
            }
            previous = authorities;
            let files = self.clone();
            let Ok(errors) = blocking(move || Ok(files.poll())).await else {
                return;
            };
            if errors == reported {
                continue;
            } else if errors.is_empty() {
                info!("the node's files are valid again");
            } else {
                error!(errors = errors.join("; "), "the node cannot start again: correct its files");
            }
            agent.set_start_errors(errors.clone());
            reported = errors;
        }
    }

    fn authorities(&self) -> Vec<String> {
        self.security.acceptor.iter().flat_map(tls::Acceptor::authorities).collect()
    }

    async fn probe_other_nodes(&self) {
        let files = self.status.config().borrow().security.clone();
        let others = self.status.gateway.other_nodes();
        let mismatch = peer_trust::mismatch(&self.security.dialer, &others, &files).await;
        *self.mismatch.lock() = mismatch;
    }

    fn check_now(&self) -> Vec<String> {
        self.errors(&|config| self.recent_key_error(config, VERIFY_INTERVAL))
    }

    fn poll(&self) -> Vec<String> {
        // A port without new connections could otherwise miss a good renewal that a bad one follows.
        acceptors(&self.security).for_each(tls::Acceptor::refresh);
        if let Some(connector) = self.security.dialer.connector() {
            connector.refresh();
        }
        self.errors(&|config| {
            // `Encryption` watches the master key that is in use, which has a health code of its own.
            if config.security.encryption == self.status.config().borrow().security.encryption {
                return None;
            }
            self.recent_key_error(config, VERIFY_COMMAND_INTERVAL)
        })
    }

    fn errors(&self, key_error: &dyn Fn(&Config) -> Option<String>) -> Vec<String> {
        let errors = match (self.load)() {
            Ok(config) => {
                let mut errors = errors_with(&config, key_error);
                errors.extend(grant_error(&config, &self.security));
                errors.extend(revocation_error(&self.security));
                if errors.is_empty() {
                    errors.extend(self.mismatch.lock().clone());
                }
                errors
            }
            Err(error) => vec![base::log::chain(&error).to_string()],
        };
        let lines = errors.iter().flat_map(|error| error.lines()).take(ERRORS_MAX);
        lines.map(|line| line.chars().take(ERROR_CHARS_MAX).collect()).collect()
    }

    /// Skips a key from a pipe or a prompt, and repeats a successful command only after `age_max`.
    fn recent_key_error(&self, config: &Config, age_max: Duration) -> Option<String> {
        let encryption = &config.security.encryption;
        let sources = [&encryption.master_key, &encryption.previous_master_key];
        if !sources.iter().all(|source| source.can_be_polled()) {
            return None;
        }
        if !sources.iter().any(|source| matches!(source, KeySource::Command { .. })) {
            return key_error(config);
        }
        let mut last = self.last_command.lock();
        last.take_if(|last| {
            let age_max = if last.error.is_some() { VERIFY_INTERVAL } else { age_max };
            last.config != *encryption || MonoTime::now().since(last.at) >= age_max
        });
        let check = || KeyCheck {
            config: encryption.clone(),
            error: key_error(config),
            at: MonoTime::now(),
        };
        last.get_or_insert_with(check).error.clone()
    }
}

/// Returns why the cluster's grants rule out `config`, if they do.
pub(super) fn grant_error(config: &Config, security: &Security) -> Option<String> {
    let obstacle = config.security.grant_obstacle().filter(|_| security.tenants.is_enforced())?;
    Some(format!("the cluster enforces grants, but {obstacle}"))
}

fn revocation_error(security: &Security) -> Option<String> {
    let own = security.tenants.own_certificate()?;
    security.tenants.revoked().contains(&own).then(|| net::revoked::denial(&own))
}

fn errors_with(config: &Config, key_error: &dyn Fn(&Config) -> Option<String>) -> Vec<String> {
    let (server, mut errors) = (&config.server, config.validate());
    if errors.is_empty() {
        errors.extend(key_error(config));
    }
    // The directory may be readable only by the node's user.
    if server.role.has_store()
        && let Err(error @ Failure::ApiVersion { .. }) = check_api_version(&server.data_dir.join("store"), server.api_version)
    {
        errors.push(error.to_string());
    }
    errors
}

fn key_error(config: &Config) -> Option<String> {
    let checked = Encryption::new(&config.security.encryption).check(&config.server.data_dir, config.server.role);
    checked.err().map(|error| format!("{error:#}"))
}

fn acceptors(security: &Security) -> impl Iterator<Item = &tls::Acceptor> {
    security.acceptor.iter().chain(&security.status_acceptor)
}
