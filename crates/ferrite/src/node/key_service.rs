//! Waits at startup for the service that provides the master key.
//!
//! After a power cut, a KMS often comes back later than the node. A process that exited instead would use up its supervisor's
//! restarts. A wrong key or a missing key file needs an operator, so those fail at once.

use std::time::Duration;

use base::MonoTime;
use dashboard::Obstacle;
use tracing::{info, warn};

use super::{Ports, blocking};
use crate::config::Config;
use crate::status::Status;

const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Returns `ports` once the configured keys open the data directory. They are closed after a failed attempt and bound again at
/// the end, so that clients move on to other nodes without a timeout.
pub(super) async fn wait(config: &Config, status: &Status, ports: Ports) -> anyhow::Result<Ports> {
    status.readiness.set(Obstacle::WithoutMasterKey, true);
    let (mut ports, mut pause, mut log_at) = (Some(ports), PAUSE_MIN, MonoTime::now());
    while let Err(error) = check(config, status).await {
        if !matches!(
            error.downcast_ref::<crypto::Error>(),
            Some(crypto::Error::KeyUnavailable { .. })
        ) {
            return Err(error);
        }
        ports = None;
        if MonoTime::now() >= log_at {
            log_at = MonoTime::now() + LOG_INTERVAL;
            warn!(%error, "waiting for the key service");
            show_in_systemd(&format!("waiting for the key service: {error}"));
        }
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
    status.readiness.set(Obstacle::WithoutMasterKey, false);
    if let Some(ports) = ports {
        return Ok(ports);
    }
    info!("the key service has provided the master key");
    show_in_systemd("");
    let ports = Ports::bind_services(config)?;
    ports.register_advertised(config)?;
    Ok(ports)
}

/// A command for the master key may take a minute.
async fn check(config: &Config, status: &Status) -> anyhow::Result<()> {
    let (encryption, data_dir, role) = (status.encryption.clone(), config.server.data_dir.clone(), config.server.role);
    blocking(move || encryption.check(&data_dir, role)).await
}

fn show_in_systemd(text: &str) {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Status(text)]) {
        warn!(%error, "failed to notify systemd");
    }
}
