//! Hands the pieces that the [`Schedule`](super::schedule::Schedule) starts to compaction threads and manual compactions.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Core;
use super::job::Kind;
use super::levels::{Intact, Levels, Start, Task};
use super::run::Extent;
use super::schedule::{Conditions, Pick, Turn};
use super::sst::BlockPosition;
use crate::span::Span;
use crate::{Cf, Error, Result, metrics};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// There is nothing to compact.
    Idle,
    /// Nothing can start while the other pieces are running.
    Busy,
    Finished,
    /// The piece has met corruption, or the engine is stopping.
    Interrupted,
}

/// What the schedule offers to a free thread.
pub(super) enum Next {
    Idle,
    Busy,
    Piece(Task, Start),
}

impl Core {
    /// Returns the kinds of background work, the most urgent first.
    pub(super) fn picks(&self) -> Vec<Pick> {
        if self.files.disk.is_short_of_space() {
            Pick::when_short(&self.readers.version()).into()
        } else {
            Pick::ALL.into()
        }
    }

    /// Runs one piece of the most urgent compaction among `picks`.
    pub(super) fn compact_once(&self, picks: &[Pick]) -> Result<Progress> {
        let (mut progress, mut full) = (Progress::Idle, None);
        for pick in picks {
            match self.compact(*pick) {
                Ok(Progress::Idle) => {}
                Ok(Progress::Busy) => progress = Progress::Busy,
                // Another kind may need less space.
                Err(error @ Error::DiskFull { .. }) => full = Some(error),
                outcome => return outcome,
            }
        }
        full.map_or(Ok(progress), Err)
    }

    /// Flushes the memtables if they overlap `span`, and compacts it into the bottom level on the calling thread.
    pub(super) fn compact_span(&self, cf: Cf, span: Span) -> Result<()> {
        self.flush_if_overlapping(cf, &span)?;
        self.compact_flushed(cf, span)
    }

    /// As [`Core::compact_span`], but leaves the memtables alone.
    pub(super) fn compact_flushed(&self, cf: Cf, span: Span) -> Result<()> {
        self.levels.lock().schedule.manual[cf as usize] += 1;
        let outcome = self.compact_pieces(cf, span);
        let levels = &mut *self.levels.lock();
        levels.schedule.manual[cf as usize] -= 1;
        self.request_compaction(levels);
        outcome
    }

    fn compact(&self, pick: Pick) -> Result<Progress> {
        match self.next_piece(pick)? {
            Next::Idle => Ok(Progress::Idle),
            Next::Busy => Ok(Progress::Busy),
            Next::Piece(task, start) => self.run_task(&task, start),
        }
    }

    /// Starts a piece, which the caller must pass to [`Core::run_task`].
    pub(super) fn next_piece(&self, pick: Pick) -> Result<Next> {
        self.alive()?;
        if pick == Pick::AboveCorruption && !self.files.corruption.has_losses() {
            return Ok(Next::Idle);
        }
        let conditions = Conditions {
            free_bytes: self.temporary_bytes()?,
            bursts: self.reads.bursts.active(),
        };
        let mut levels = self.levels.lock();
        let (mut picked, finds) = self.version_to_pick_from(&mut levels);
        if !levels.schedule.has_capacity(&picked.version) {
            return Ok(Next::Busy);
        }
        if pick == Pick::AboveCorruption {
            (picked.version, picked.corrupt) = (self.readers.version(), Default::default());
        }
        let Some(piece) = levels.schedule.start(pick, &picked.version, conditions) else {
            let is_busy = levels.schedule.running() > 0;
            return Ok(if is_busy { Next::Busy } else { Next::Idle });
        };
        let (mut task, start) = self.begin_task(&levels, piece, picked, finds);
        let is_awaited = self.is_inline || levels.schedule.manual.iter().any(|count| *count > 0);
        task.is_paced = pick == Pick::OversizedLevel && task.piece.job.kind != Kind::Reclaim && !is_awaited;
        Ok(Next::Piece(task, start))
    }

    fn compact_pieces(&self, cf: Cf, mut span: Span) -> Result<()> {
        while !self.background.is_stopping() {
            self.levels.lock().schedule.waiting[cf as usize] += 1;
            let turn = self.wait_for_turn(cf, &span);
            self.levels.lock().schedule.waiting[cf as usize] -= 1;
            let Some((task, start, next)) = turn? else { break };
            if self.run_task(&task, start)? == Progress::Finished {
                let Some(next) = next else { break };
                span.start = span.start.max(next);
            }
            // A manual compaction conflicts with every job for level 0, so it lets one start between its pieces.
            match self.compact_once(&[Pick::OversizedLevel]) {
                Ok(_) | Err(Error::DiskFull { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Starts the first piece of `span`. Also returns the key at which the second one starts.
    fn wait_for_turn(&self, cf: Cf, span: &Span) -> Result<Option<(Task, Start, Option<Bytes>)>> {
        while !self.background.is_stopping() {
            self.alive()?;
            let mut levels = self.levels.lock();
            let (picked, finds) = self.version_to_pick_from(&mut levels);
            match levels.schedule.start_manual(&picked.version, cf, span) {
                Turn::Done => break,
                Turn::Own(piece, next) => {
                    let (mut task, start) = self.begin_task(&levels, piece, picked, finds);
                    task.is_manual = true;
                    return Ok(Some((task, start, next)));
                }
                Turn::Help(piece) => {
                    let (task, start) = self.begin_task(&levels, piece, picked, finds);
                    drop(levels);
                    match self.run_task(&task, start) {
                        // The failure has ended that job. The manual compaction may need less space.
                        Ok(_) | Err(Error::DiskFull { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                Turn::Wait if self.has_suspended_pieces() => {
                    drop((picked, levels));
                    match self.resume_piece().transpose() {
                        Ok(_) | Err(Error::DiskFull { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                Turn::Wait => {
                    drop(picked);
                    self.piece_ended.wait(&mut levels);
                }
            }
        }
        Ok(None)
    }

    /// Also returns the number of corruption finds that the version reflects at least.
    fn version_to_pick_from(&self, levels: &mut Levels) -> (Intact, u64) {
        let finds = self.files.corruption.finds();
        let intact = self.intact_version();
        levels.schedule.set_corrupt(&intact.corrupt);
        (intact, finds)
    }

    pub(super) fn run_task(&self, task: &Task, start: Start) -> Result<Progress> {
        let (job, finds) = (&task.piece.job, start.corruption_finds);
        self.background.offer_compaction();
        let progress = match job.kind {
            Kind::Move => {
                drop(start);
                self.commit_move(task).map(|()| Progress::Finished)
            }
            Kind::Merge | Kind::Reclaim => self.merge(task, start),
        };
        self.end_task(task, matches!(progress, Ok(Progress::Finished)));
        self.files.delete_unused();
        let progress = match progress {
            // If no new corruption was recorded, the output is corrupt and not the inputs, and a retry would fail in the same
            // way.
            Err(Error::Corrupt { .. }) if self.files.corruption.finds() > finds => self.on_corrupt_input(job.cf, &job.span())?,
            other => other.inspect(|_| metrics::COMPACTIONS.with_label_values(&[job.cf.name()]).inc())?,
        };
        self.request_compaction(&mut self.levels.lock());
        Ok(progress)
    }

    /// Verifies the rest of the corrupt files, so that each further corrupt block does not cost another job.
    fn on_corrupt_input(&self, cf: Cf, span: &Span) -> Result<Progress> {
        let version = self.readers.version();
        let mut verified = BTreeSet::new();
        for (file, _) in version[cf].overlapping(span).flat_map(Extent::corruptions) {
            if verified.insert(file.id) {
                file.verify(BlockPosition::default(), u64::MAX)?;
            }
        }
        Ok(Progress::Interrupted)
    }
}
