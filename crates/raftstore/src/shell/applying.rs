//! Runs the appliers, and delivers their results.
//!
//! A Raft thread applies the *light* tasks of the peers that it has stepped: a few puts and deletes, while the engine keeps up.
//! That takes less time than waking another thread. The apply threads run all other tasks. An applier's mailbox keeps its tasks
//! in order, whichever thread runs them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;

use base::{MonoTime, RegionId};
use engine::{Resources, frame};
use tracing::warn;

use super::mailbox::{Claim, Polled, Ready};
use super::{Shared, background, control};
use crate::apply::{Applier, ApplyTask, Committed, Outcome, WriteResult};
use crate::data::size;
use crate::peer::Event;
use crate::space::DiskSpace;
use crate::{Result, metrics};

/// Threads that apply ingestions and range deletions.
const BULK_THREADS_MAX: usize = 4;
/// The bytes of entries that a Raft thread applies after one batch of steps.
const LIGHT_BYTES_MAX: usize = 256 << 10;
/// The protobuf keys of `Command::epoch` and `Command::changes`.
const EPOCH_KEY: u8 = 0x0a;
const CHANGES_KEY: u8 = 0x12;

pub(super) type ApplierClaim = Claim<Applier, ApplyTask>;

/// A task that has run.
struct Done {
    region: RegionId,
    outcome: Outcome,
    started: MonoTime,
    ended: MonoTime,
}

/// The light tasks that have run. Their appliers stay held, so that no later result overtakes these.
#[derive(Default)]
pub(super) struct LightResults {
    done: Vec<Done>,
    appliers: Vec<Polled<Applier, ApplyTask>>,
}

/// The results of writes, each with the start and the end of its task.
type Replies = Vec<(WriteResult, MonoTime, MonoTime)>;

pub(super) fn start_threads(shared: &Arc<Shared>, ready: Ready<Applier, ApplyTask>) -> Vec<JoinHandle<()>> {
    // Installing a snapshot or deleting a range takes seconds, which must not delay other regions.
    let (ready, installing) = ready.part(|task| matches!(task, ApplyTask::Install { .. }));
    let (ready, bulk) = ready.part(ApplyTask::is_bulk);
    let mut threads = vec![start("apply-snapshot", shared.clone(), installing)];
    // An ingestion compresses its data, so it can use a whole core.
    for _ in 0..Resources::get().cores.min(BULK_THREADS_MAX) {
        threads.push(start("apply-ranges", shared.clone(), bulk.clone()));
    }
    for number in 0..shared.config.apply_threads {
        threads.push(start(&format!("apply-{number}"), shared.clone(), ready.clone()));
    }
    threads
}

fn start(name: &str, shared: Arc<Shared>, ready: Ready<Applier, ApplyTask>) -> JoinHandle<()> {
    base::thread::spawn(name, move || {
        while ready.wait() {
            drop(ready.poll(&mut |applier, tasks| {
                run(&shared, applier, tasks, |done| finish_now(&shared, done));
            }));
        }
    })
}

/// Returns the appliers that have only light tasks, and passes the others to the apply threads.
pub(super) fn select_light(shared: &Shared, appliers: Vec<ApplierClaim>) -> Vec<ApplierClaim> {
    if appliers.is_empty() || shared.engine.pressure().severity() > 0.0 || shared.disk_space() != DiskSpace::Enough {
        return Vec::new();
    }
    let mut budget = LIGHT_BYTES_MAX;
    let mut fits = |tasks: &VecDeque<ApplyTask>| {
        let bytes: Option<usize> = tasks.iter().map(ordinary_bytes).sum();
        let left = bytes.and_then(|bytes| budget.checked_sub(bytes));
        budget = left.unwrap_or(budget);
        left.is_some()
    };
    appliers
        .into_iter()
        .filter_map(|applier| applier.keep_if(&mut fits))
        .collect()
}

/// Runs the tasks that [`select_light`] has accepted. It can block on the engine.
pub(super) fn run_light(shared: &Shared, appliers: Vec<ApplierClaim>) -> LightResults {
    let mut results = LightResults::default();
    for applier in appliers {
        let polled = applier.poll(&mut |applier, tasks| {
            run(shared, applier, tasks, |done| {
                results.done.push(done);
                Ok(())
            });
        });
        results.appliers.push(polled);
    }
    results
}

impl LightResults {
    /// Reports the results to the peers, and to all writers at once.
    pub fn finish(self, shared: &Shared) -> Result<()> {
        let mut replies = Replies::new();
        for mut done in self.done {
            metrics::APPLY.observe(done.ended.since(done.started).as_secs_f64());
            done.take_replies(&mut replies);
            report(shared, done.region, done.outcome)?;
        }
        answer(shared, replies);
        shared.maybe_update_write_limit(MonoTime::now());
        Ok(())
    }
}

impl Done {
    fn take_replies(&mut self, replies: &mut Replies) {
        let (started, ended) = (self.started, self.ended);
        replies.extend(self.outcome.write_results.drain(..).map(|result| (result, started, ended)));
    }
}

/// Returns the uncompressed size of a task, or `None` unless it has only ordinary entries.
fn ordinary_bytes(task: &ApplyTask) -> Option<usize> {
    let ApplyTask::Entries(entries) = task else { return None };
    let sizes = entries
        .iter()
        .map(|entry| is_ordinary(entry).then_some(frame::plain_len(&entry.data)));
    sizes.sum()
}

/// Whether an entry puts and deletes keys, or is empty. Fields are encoded in order, and no admin command has changes or
/// is compressed.
fn is_ordinary(entry: &Committed) -> bool {
    let has_changes = match &entry.data[..] {
        [EPOCH_KEY, length, rest @ ..] => rest.get(usize::from(*length)) == Some(&CHANGES_KEY),
        data => frame::is_frame(data),
    };
    !entry.changes_conf && entry.context.is_empty() && (has_changes || entry.data.is_empty())
}

/// Runs the tasks and those that they resume, and passes each result to `on_done`. An error stops the store.
fn run(shared: &Shared, applier: &mut Applier, tasks: VecDeque<ApplyTask>, mut on_done: impl FnMut(Done) -> Result<()>) {
    let mut tasks = merge(tasks);
    // An applier that has failed may have lost a batch, so no thread may run it again.
    while let Some(task) = tasks.pop_front().filter(|_| !shared.shutdown.is_stopped()) {
        let started = MonoTime::now();
        let finished = applier.run(task).and_then(|mut outcome| {
            for resumed in std::mem::take(&mut outcome.resumed).into_iter().rev() {
                tasks.push_front(resumed);
            }
            on_done(Done {
                region: applier.region_id(),
                outcome,
                started,
                ended: MonoTime::now(),
            })
        });
        if let Err(error) = finished {
            return shared.die(&error);
        }
    }
}

/// Concatenates adjacent entry tasks, so that they share an engine batch.
fn merge(tasks: VecDeque<ApplyTask>) -> VecDeque<ApplyTask> {
    if tasks.len() < 2 {
        return tasks;
    }
    let mut merged = VecDeque::new();
    for task in tasks {
        match (merged.back_mut(), task) {
            (Some(ApplyTask::Entries(before)), ApplyTask::Entries(entries)) => before.extend(entries),
            (_, task) => merged.push_back(task),
        }
    }
    merged
}

/// Delivers the result of one task, because the next one can take long.
fn finish_now(shared: &Shared, mut done: Done) -> Result<()> {
    let mut replies = Replies::new();
    done.take_replies(&mut replies);
    report(shared, done.region, done.outcome)?;
    answer(shared, replies);
    let now = MonoTime::now();
    metrics::APPLY.observe(now.since(done.started).as_secs_f64());
    shared.maybe_update_write_limit(now);
    Ok(())
}

fn answer(shared: &Shared, replies: Replies) {
    if !replies.is_empty() {
        (shared.answer)(Box::new(move || {
            for (result, started, ended) in replies {
                result.complete(started, ended);
            }
        }));
    }
}

/// Does the work of an outcome, except for its write results. That of ordinary entries never blocks.
fn report(shared: &Shared, region: RegionId, outcome: Outcome) -> Result<()> {
    // Create the new peers before the parent learns of the split and asks them to campaign.
    shared.create_split_peer(outcome.created)?;
    for merged in outcome.merged {
        // The control thread runs for as long as there are senders.
        drop(shared.control.send(control::Control::Merged { region: merged }));
    }
    // The regions below may have been destroyed, so send errors are ignored.
    if let Some(wakes) = outcome.wakes {
        let _gone = shared.appliers.send(wakes, ApplyTask::Resume);
    }
    if let Some(wait) = outcome.waits {
        let _gone = if wait.is_gone {
            shared.peers.send(region, Event::SourceGone)
        } else {
            shared.peers.send(wait.source, Event::CatchUp { at: wait.at })
        };
    }
    for left in outcome.leaves {
        let _gone = shared.peers.send(left, Event::MergeAborted);
    }
    for (reply, result) in outcome.admin_results {
        reply(result);
    }
    if let Some(applied) = outcome.applied {
        shared.applied.insert(region, applied.position.index);
        shared.note_unsynced(region, applied.position.index);
        // The peer may have been destroyed.
        let _gone = shared.peers.send(region, Event::Applied(applied));
    }
    for job in outcome.digests {
        if shared.background.try_send(background::Job::Digest(job)).is_err() {
            warn!(region_id = region.0, "too busy to compute a digest of the region");
        }
    }
    if let Some(job) = outcome.generate {
        // The step that sends the snapshot needs its size, and must not wait for the engine.
        let stored_bytes = size::stored_bytes(&*shared.engine, &job.region);
        let generated = shared.snapshots.generate_sized(&job, stored_bytes);
        let _gone = shared.peers.send(region, Event::Generated(Some(generated)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use engine::Cf;
    use engine::kv::Modify;
    use prost::Message as _;
    use proto::ferrite_raft::{Command, Split};
    use proto::metapb::RegionEpoch;

    use super::*;
    use crate::command;

    fn entry(data: Vec<u8>, context: Vec<u8>) -> Committed {
        Committed {
            data: data.into(),
            context: context.into(),
            ..Committed::default()
        }
    }

    #[test]
    fn a_compressed_entry_counts_with_its_plain_size() {
        let data = frame::Compressor::default().compress(&[0; 5000]).expect("zeros compress");
        let task = ApplyTask::Entries(vec![entry(data, Vec::new())]);
        assert_eq!(ordinary_bytes(&task), Some(5000));
        assert_eq!(crate::shell::memory::task_bytes(&task), 5000);
    }

    #[test]
    fn only_puts_and_deletes_are_ordinary() {
        assert!(is_ordinary(&Committed::default()));
        for number in [0, 1, u64::MAX] {
            let epoch = RegionEpoch {
                conf_ver: number,
                version: number,
            };
            let of_change = |change: Modify| {
                let changes = vec![change];
                let context = command::context_of(&changes);
                entry(command::encode_changes(epoch, changes), context)
            };
            let (cf, start, end) = (Cf::Default, "a".into(), "b".into());
            assert!(is_ordinary(&of_change(Modify::Delete { cf, key: "a".into() })));
            assert!(!is_ordinary(&of_change(Modify::DeleteRange { cf, start, end })));
            let split = Command {
                epoch: Some(epoch),
                split: Some(Split::default()),
                ..Command::default()
            };
            assert!(!is_ordinary(&entry(split.encode_to_vec(), Vec::new())));
        }
    }
}
