//! The calls with which a standby inherits the backup schedules of its source, and takes them over. See [`pd::backups`].

use backup::handover;
use proto::ferrite_agent::edit::Kind;
use proto::ferrite_agent::{Handover, Inheritance, Schedule, Succession};

use super::{Link, Result};

impl Link {
    /// Gives this standby the schedules of its `source`, unless they are the `known` ones. Updates those.
    pub async fn inherit(&self, source: &Link, known: &mut Option<Inheritance>) -> Result<()> {
        let (own_id, source_id) = (self.pd().cluster_id(), source.pd().cluster_id());
        let offer = |schedule: Schedule| {
            let home_cluster_id = schedule.succession.map_or(source_id, |it| it.home_cluster_id);
            Schedule {
                name: schedule.name,
                spec: schedule.spec,
                is_paused: schedule.is_paused,
                succession: Some(Succession {
                    home_cluster_id,
                    subdirectory: if home_cluster_id == own_id {
                        String::new()
                    } else {
                        handover::subdirectory(own_id)
                    },
                    ..Succession::default()
                }),
                ..Schedule::default()
            }
        };
        let all = source.list().await?.0.schedules.into_iter();
        let schedules = Vec::from_iter(all.filter(|schedule| !schedule.spec().is_standby).map(offer));
        let current = Inheritance { schedules };
        if known.as_ref() != Some(&current) && (!current.schedules.is_empty() || self.has_dormant().await?) {
            self.edit("", Kind::Inherit(current.clone())).await?;
        }
        *known = Some(current);
        Ok(())
    }

    /// Starts the dormant schedules. Call it before a promoted cluster accepts its first write.
    pub async fn take_over(&self) -> Result<()> {
        if !self.has_dormant().await? {
            return Ok(());
        }
        let ts = self.connections.timestamp().await?;
        let time_ms = self.connections.clock_map().await?.time_of(ts).0;
        self.edit("", Kind::TakeOver(Handover { ts: ts.0, time_ms })).await
    }

    async fn has_dormant(&self) -> Result<bool> {
        Ok(self.list().await?.0.schedules.iter().any(Schedule::is_dormant))
    }
}
