//! Compares the roles that the status reports with the writes that the stores accept, and follows the advice of the status.

use anyhow::{Result, ensure};
use pd::role::{Reason, ReasonKind, Role, Roles};

use super::World;
use super::cluster::{Cluster, keys};
use super::readers::is_closed;
use super::standbys::{Pair, Phase};
use crate::process::below;
use crate::step::{Action, Step};

impl World {
    /// Tries to write one key of each kind in both clusters of the pair.
    pub(super) async fn check_roles(&mut self) -> Result<()> {
        let Some(pair) = self.pair else { return Ok(()) };
        // The target opens after the source has closed, so it is asked first.
        let sides = [&self.clusters[pair.target], &self.clusters[pair.source]];
        if sides.iter().any(|side| side.change.is_some() || !side.servers.is_running()) {
            return Ok(());
        }
        let keys = Vec::from_iter(keys(pair.keys));
        for &kind in pair.kinds() {
            let (key, mut writable) = (keys[below(keys.len())], 0);
            for side in sides {
                // A role is recorded before its fence is set, and until it is lifted.
                let mut reasons = side.reasons().await?;
                let accepts = side.accepts_write(kind, key).await? == Some(true);
                reasons.extend(side.reasons().await?);
                ensure!(
                    accepts || !reasons.is_empty(),
                    "cluster {} rejects writes, but its status is healthy",
                    side.index
                );
                ensure!(
                    side.role != Role::Primary || reasons.is_empty(),
                    "cluster {} is a primary, but reports {reasons:?}",
                    side.index
                );
                writable += usize::from(accepts);
            }
            ensure!(
                writable < 2 || !pair.is_exclusive,
                "two primaries accept writes of the {kind:?} key {key}"
            );
        }
        Ok(())
    }

    /// Writes to the source of a switchover. Whatever it acknowledges must reach the target.
    pub(super) async fn write_during_switchover(&mut self) -> Result<()> {
        let Some(pair) = self.pair.filter(|pair| pair.phase == Phase::Switching) else {
            return Ok(());
        };
        if let Err(error) = self.clusters[pair.source].write_something().await {
            ensure!(error.downcast_ref().is_some_and(is_closed), error);
        }
        self.check_roles().await
    }

    pub(super) async fn check_switchover_ended(&self, pair: Pair) -> Result<()> {
        for on in [pair.source, pair.target] {
            for Reason { kind, message, .. } in self.clusters[on].reasons().await? {
                ensure!(
                    kind != ReasonKind::SwitchoverUnfinished,
                    "cluster {on} still reports: {message}"
                );
            }
        }
        Ok(())
    }

    /// Runs the first command that the status of either cluster names, as an operator who knows nothing else.
    pub(super) async fn follow_advice(&mut self, step: Step) -> Result<()> {
        if step.pick >= 4 {
            self.maybe_abandon_switchover(step).await?;
        }
        let Some(pair) = self.pair.filter(|pair| pair.phase != Phase::Starting) else {
            return Ok(());
        };
        let asked = &self.clusters[[pair.target, pair.source][step.pick % 2]];
        if !asked.servers.is_running() {
            return Ok(());
        }
        let reasons = asked.reasons().await?;
        let Some(Reason { message, action, .. }) = reasons.first() else {
            return Ok(());
        };
        self.journal.note(format_args!("status: {message}. {action}"));
        let command = action.split('`').nth(1).and_then(|command| command.rsplit(' ').next());
        let action = match command {
            Some("switch-over") => Action::SwitchOver,
            Some("follow") => Action::Standby,
            Some("promote") => {
                self.replication = None;
                return self.promote(true).await;
            }
            _ => return Ok(()),
        };
        self.count("done");
        self.perform(Step { action, pick: 0, ..step }).await
    }
}

impl Cluster {
    pub(super) async fn reasons(&self) -> Result<Vec<Reason>> {
        Ok(Roles::of(&self.jobs().await?).reasons())
    }
}
