//! Trial restores, which put one zone of a backup under a longer prefix. On API V2, they use a keyspace of their own.

use anyhow::{Context, Result, ensure};
use backup::Error;
use base::runtime;
use client::{KeyRange, Keyspace, ScanOptions};
use history::timeline::{Kind, State};
use recovery::Destination;
use storage::ApiVersion;

use super::World;
use super::backups::create_options;
use super::cluster::{collect, connect, site};
use super::directory::location;
use super::operator::TIMEOUT;
use crate::guarantee::Guarantee;
use crate::process::Process;
use crate::servers::TIMINGS;
use crate::shape::Shape;
use crate::step::{Action, Step, ZONES};

/// The new prefix. It makes the longest keys too long.
pub const TRIAL: &str = "trial-copy/";
const KEYSPACE: u32 = 4;
/// The directory of the backups that last as long as a trial.
const SLOW: &str = "slow";

impl World {
    /// With a high pick on API V2, a backup of the whole cluster runs throughout.
    pub(super) async fn restore_trial(&mut self, step: Step) -> Result<()> {
        let (on, is_v2) = (step.on, self.shape.api == ApiVersion::V2);
        self.finish_change(on).await?;
        if !self.clusters[on].is_settled() {
            return Ok(());
        }
        if is_v2 {
            self.clusters[on].create_keyspace(KEYSPACE, "trial").await?;
        }
        let has_backup = is_v2 && step.pick >= 6 && step.interruption.is_none() && self.expects(Guarantee::TenantRestore);
        let step = Step {
            action: Action::RestoreTrial,
            keys: step.keys.max(ZONES[0]),
            pick: step.pick % 4,
            ..step
        };
        if !has_backup {
            return self.restore(step).await;
        }
        let options = create_options(location(&format!("{SLOW}/{}", runtime::now().0)));
        self.bucket.hold(Some(SLOW));
        let mut backup = Process::new(on).start(Box::pin(async move {
            recovery::create(&site(on).connect().await?, &options, &|_| {}).await?;
            Ok::<_, Error>(())
        }));
        self.wait(TIMINGS.job_renewal).await?;
        let restored = self.restore(step).await;
        self.require(Guarantee::TenantRestore, restored)?;
        self.bucket.hold(None);
        let _may_have_failed = self.drive(TIMEOUT, backup.exit()).await?.context("the backup hangs")?;
        Ok(())
    }

    /// Returns the restored keys of a zone, with their original names.
    pub(super) async fn read_trial(&self, on: usize, kind: Kind, zone: &str) -> Result<State> {
        let (txn, raw) = connect(on, destination(self.shape).keyspace).await?;
        let range = KeyRange::prefix(format!("{TRIAL}{zone}"));
        let pairs = match kind {
            Kind::Txn => txn.snapshot(txn.timestamp().await?).scan(range, ScanOptions::default()),
            Kind::Raw => raw.scan(range, ScanOptions::default()),
        };
        let state = collect(pairs).await?;
        ensure!(state.keys().all(|key| key.starts_with(TRIAL)), "it has found {state:?}");
        Ok(state
            .into_iter()
            .map(|(key, value)| (key[TRIAL.len()..].to_owned(), value))
            .collect())
    }
}

pub fn destination(shape: Shape) -> Destination {
    Destination {
        keyspace: (shape.api == ApiVersion::V2).then_some(Keyspace::Id(KEYSPACE)),
        old_prefix: Default::default(),
        new_prefix: TRIAL.into(),
    }
}
