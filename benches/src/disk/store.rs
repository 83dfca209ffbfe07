//! [`Store`]: one build on a volume of its own, with its client.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{ByteSize, MonoTime, TimeSpan};

use super::case::Case;
use super::records::Records;
use crate::compare::System;
use crate::compare::cluster::{Cluster, Setup};
use crate::volume::{Limits, Volume};

/// The compactions that a write burst has deferred start within this time.
pub const QUIET: TimeSpan = TimeSpan::secs(6);
const QUIET_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL: Duration = Duration::from_millis(500);
/// An idle store uses less between two polls, for its timers and disk probes. Reads do not count, because the scrub never ends.
const IDLE_CPU: Duration = Duration::from_millis(75);
const IDLE_BYTES: u64 = 512 << 10;

pub struct Store {
    pub records: Records,
    pub cluster: Cluster,
    /// Holds the data of the first server. Dropped after the servers.
    pub volume: Volume,
}

impl Store {
    pub async fn start(system: &System, case: &Case, setup: Setup, parent: &Path) -> Result<Store> {
        // The engine compacts earlier on a disk that is filling up. The volume is sparse, so its free space costs nothing.
        let size = ByteSize(ByteSize::gib(64).0 + 4 * case.size.0);
        let volume = Volume::create(parent, size, case.is_limited.then_some(Limits::CLOUD));
        let volume = volume.context("create a volume, which requires root")?;
        let setup = Setup {
            is_encrypted: case.is_encrypted,
            first_data_dir: Some(volume.path().join("data")),
            ..setup
        };
        let cluster = system.start(&setup, parent).await?;
        let records = Records::connect(&cluster.pd, case).await?;
        Ok(Store {
            records,
            cluster,
            volume,
        })
    }

    /// Waits until the servers and the volume have been idle for `quiet` without a break.
    pub async fn wait_until_quiet(&self, quiet: Duration) -> Result<()> {
        let (end, mut idled) = (MonoTime::now() + QUIET_TIMEOUT, Duration::ZERO);
        while idled < quiet {
            ensure!(
                MonoTime::now() < end,
                "the store is still busy {QUIET_TIMEOUT:?} after its last write"
            );
            let (cpu, counts) = (self.cluster.cpu(), self.volume.counts()?);
            tokio::time::sleep(POLL).await;
            let moved = self.volume.counts()?.since(counts);
            let is_idle = self.cluster.cpu() <= cpu + IDLE_CPU && moved.written_bytes <= IDLE_BYTES;
            idled = if is_idle { idled + POLL } else { Duration::ZERO };
        }
        Ok(())
    }
}
