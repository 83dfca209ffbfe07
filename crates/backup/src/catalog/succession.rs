//! Chooses among the directories of a schedule that has followed its primary through [handovers](crate::handover).
//!
//! A time belongs to the directory of the last handover before it. If another cluster has also been a primary since then, as after
//! a forced promotion, a restore into one of the two takes its own history, and any other restore must name one.

use std::collections::BTreeSet;

use base::{ClockMap, Ts};

use super::Catalog;
use crate::handover::{self, Handover};
use crate::log::{self, Interval, Target, clock, gaps};
use crate::stored::Entry;
use crate::{Error, Location, ReadOptions, Result};

/// The place of a [`Catalog`] among the directories of its schedule.
#[derive(Clone)]
pub struct Succession {
    /// The schedule's directory.
    pub root: Location,
    pub subdirectory: String,
    /// Oldest first, from the creation of the schedule on.
    pub handovers: Vec<Handover>,
}

/// Why the catalog that stands for a schedule was chosen.
#[derive(Default)]
pub(super) struct Verdict {
    /// The restore must fail if it uses this schedule.
    pub objection: Option<Error>,
    /// The handover that has made the catalog's cluster the primary, and the last point before it.
    pub since: Option<(Handover, Ts)>,
    /// The directories of later primaries, and their clusters.
    pub successors: Vec<(Location, u64)>,
}

/// Gives `catalogs` their [`Succession`], and adds the directories of their schedules that they lack.
pub(super) async fn link(catalogs: &mut Vec<Catalog>, options: &ReadOptions) -> Result<()> {
    // A directory that cannot be read is reported as such, and must not hide the others.
    let is_readable = |catalog: &&Catalog| {
        catalog
            .backups
            .iter()
            .all(|it| it.location != *catalog.location() || it.header.is_some())
    };
    for root in Vec::from_iter(catalogs.iter().filter(is_readable).map(|catalog| catalog.directory.clone())) {
        let Some(succession) = Succession::read(&root).await? else {
            continue;
        };
        for member in succession.members() {
            let directory = root.join(&member.subdirectory)?;
            if catalogs.iter().all(|known| *known.location() != directory.location) {
                catalogs.push(Catalog::of(directory.clone(), options, None).await?);
            }
            let known = catalogs.iter_mut().find(|known| *known.location() == directory.location);
            known.expect("it was just added").succession = Some(member);
        }
    }
    Ok(())
}

/// Keeps one catalog of each schedule: the one that has `target`. Returns a verdict for each catalog that remains.
pub(super) async fn choose(catalogs: &mut Vec<Catalog>, target: Target, cluster_id: u64) -> Result<Vec<Verdict>> {
    let (mut rest, mut verdicts) = (std::mem::take(catalogs), Vec::new());
    while !rest.is_empty() {
        let mut members = vec![rest.remove(0)];
        let mut verdict = Verdict::default();
        if let Some(Succession { root, .. }) = members[0].succession.clone() {
            members.extend(rest.extract_if(.., |other| other.succession.as_ref().is_some_and(|own| own.root == root)));
            let chosen;
            (chosen, verdict) = judge(&members, target, cluster_id).await?;
            members.swap(0, chosen);
        }
        catalogs.push(members.swap_remove(0));
        verdicts.push(verdict);
    }
    Ok(verdicts)
}

async fn judge(members: &[Catalog], target: Target, cluster_id: u64) -> Result<(usize, Verdict)> {
    let Succession { root, handovers, .. } = members[0].succession.as_ref().expect("they share a schedule");
    let position = |handover: &Handover| {
        let mut all = members.iter().map(|member| &member.succession);
        all.position(|own| own.as_ref().is_some_and(|own| own.subdirectory == handover.subdirectory))
    };
    let (past, future) = handovers.split_at(handovers.partition_point(|handover| match target {
        Target::Latest => true,
        Target::Ts(ts) | Target::Snapshot(ts) => handover.ts <= ts,
        Target::Time(time) => handover.time <= time,
    }));
    let current = past.last().expect("the first handover precedes every time");
    let chosen = position(current).expect("each handover has a catalog");
    let (mut rivals, mut before) = (Vec::new(), (Ts(0), chosen));
    for (index, other) in members.iter().enumerate().filter(|(index, _)| *index != chosen) {
        let last = other.last_as_primary(other.ts_of(target)).await?;
        rivals.extend((last > current.ts).then_some(index));
        before = before.max((last, index));
    }
    let later = BTreeSet::from_iter(future.iter().filter_map(position).filter(|index| *index != chosen));
    let successor = |index: usize| Some((members[index].location().clone(), members[index].cluster_id()?));
    let mut verdict = Verdict {
        objection: None,
        since: (past.len() > 1).then(|| (current.clone(), before.0)),
        successors: later.into_iter().filter_map(successor).collect(),
    };
    let is_own = |index: &usize| members[*index].cluster_id() == Some(cluster_id);
    if let Some(own) = rivals.iter().copied().find(is_own) {
        return Ok((own, Verdict::default()));
    }
    if !rivals.is_empty() && !is_own(&chosen) {
        let choices = [chosen]
            .iter()
            .chain(&rivals)
            .map(|at| members[*at].name_alone(target))
            .collect();
        let location = root.to_string();
        verdict.objection = Some(Error::TwoPrimaries { location, choices });
    } else if members[chosen].cluster_id().is_none() {
        verdict.objection = Some(unprotected(root, current, before.0));
    }
    // An empty catalog would not be selected, and nobody would see its objection.
    let shown = if members[chosen].cluster_id().is_some() {
        chosen
    } else {
        before.1
    };
    Ok((shown, verdict))
}

/// The error for a time after `handover`, of which the new primary has no backup. `before` is the last point of the old one.
pub(super) fn unprotected(root: &Location, handover: &Handover, before: Ts) -> Error {
    let time = clock::format(handover.time);
    let reason = format!("another cluster became the primary at {time}, and has not finished a backup since");
    match before {
        Ts(0) => Error::NoPoint {
            location: root.to_string(),
            reason,
        },
        ts => Error::NotLatest { reason, ts },
    }
}

impl Succession {
    /// Returns that of a schedule's own directory, or `None` if it has never been handed over.
    pub async fn read(root: &crate::directory::Directory) -> Result<Option<Succession>> {
        let mut handovers = match handover::list(root).await {
            // The credentials may be limited to one backup.
            Err(error) if error.is_denied() => return Ok(None),
            listed => listed?,
        };
        handovers.insert(0, Handover::default());
        Ok((handovers.len() > 1).then(|| Succession {
            root: root.location.clone(),
            subdirectory: String::new(),
            handovers,
        }))
    }

    /// One for each directory of the schedule.
    pub fn members(&self) -> Vec<Succession> {
        let names = BTreeSet::from_iter(self.handovers.iter().map(|handover| &handover.subdirectory));
        Vec::from_iter(names.into_iter().map(|name| Succession {
            subdirectory: name.clone(),
            ..self.clone()
        }))
    }
}

impl Catalog {
    /// Returns the latest point up to `ts` at which the directory's cluster was a primary, or zero.
    pub async fn last_as_primary(&self, ts: Ts) -> Result<Ts> {
        let headers = self.backups.iter().filter_map(Entry::restorable_header);
        let of_primary = headers.filter(|header| header.source_times.is_empty() && header.standby_points.is_empty());
        let mut last = of_primary.map(|header| Ts(header.snapshot_ts)).filter(|own| *own <= ts).max();
        if let Some(log) = &self.log {
            let windows = log.windows(&self.backups);
            if let Some(window) = windows.iter().rfind(|window| window.from <= ts) {
                let outside = log.last_outside_gaps(window.to.min(ts), &log.header.spans).await?;
                last = last.max(windows.iter().any(|window| window.contains(outside)).then_some(outside));
            }
        }
        Ok(last.unwrap_or_default())
    }

    /// Between a fence and the next handover, nobody writes. Moves a `target` in that time back to the last one before the fence.
    pub(super) async fn before_fence(&self, target: Target) -> Result<Target> {
        let (Some(log), Some(succession), Target::Ts(_) | Target::Time(_)) = (&self.log, &self.succession, target) else {
            return Ok(target);
        };
        let asked = self.ts_of(target);
        let (past, future) = succession
            .handovers
            .split_at(succession.handovers.partition_point(|it| it.ts <= asked));
        let next = future.first();
        let window = log.windows(&self.backups).into_iter().rfind(|window| window.from <= asked);
        let ts = window.map_or(asked, |window| asked.min(window.to));
        let found = gaps::preventing(log.gaps(ts).await?, &log.header.spans);
        let is_fenced = |gap: &_| Interval::of_gap(gap).contains(ts) && gap.cause == gaps::SWITCHOVER;
        if next.is_none_or(|next| next.subdirectory == succession.subdirectory) || !found.iter().any(is_fenced) {
            return Ok(target);
        }
        let before = log.last_outside_gaps(ts, &log.header.spans).await?;
        // The fence may be that of an earlier time as the primary.
        let is_since_handover = past.last().is_none_or(|handover| handover.ts <= before);
        Ok(if is_since_handover { Target::Ts(before) } else { target })
    }

    /// Returns `None` if the directory has no finished backup.
    fn cluster_id(&self) -> Option<u64> {
        Some(self.backups.iter().rev().find_map(Entry::finished_header)?.cluster_id)
    }

    fn ts_of(&self, target: Target) -> Ts {
        match (target, &self.log) {
            (Target::Latest, _) => Ts::MAX,
            (Target::Ts(ts) | Target::Snapshot(ts), _) => ts,
            (Target::Time(time), Some(log::Log { clock, .. })) => clock.ts_at(time),
            (Target::Time(time), None) => ClockMap::default().ts_at(time),
        }
    }

    /// Returns a location that selects only this directory. The schedule's own one has the others, so a backup stands for it.
    fn name_alone(&self, target: Target) -> String {
        let is_root = self.succession.as_ref().is_some_and(|own| own.subdirectory.is_empty());
        let is_earlier = |entry: &&Entry| {
            entry
                .restorable_header()
                .is_some_and(|it| Ts(it.snapshot_ts) <= self.ts_of(target))
        };
        let backup = self.backups.iter().rfind(is_earlier).filter(|_| is_root);
        let location = backup.map_or(self.location(), |entry| &entry.location);
        format!("{location} (cluster {})", self.cluster_id().unwrap_or_default())
    }
}
