//! Runs one batch until it commits or fails.
//!
//! The first attempt is optimistic. After a conflict, the next one begins by locking every key that the earlier ones depended on,
//! so it waits for other proxies instead of failing again. A commit with an unknown outcome is never repeated.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use client::Isolation;

use super::waiters::Stamps;
use super::{Access, Job, Progress};
use crate::Error;
use crate::commands::Prefetch;
use crate::context::{Abort, Context};
use crate::database::Shared;
use crate::layout::Stamp;

/// A batch that still conflicts after this long fails. It exceeds the lifetime of the locks that a crashed proxy leaves.
pub(super) const CONFLICT_TIMEOUT: Duration = Duration::from_secs(30);

/// What the queue must know of a batch that has ended.
#[derive(Default)]
pub(super) struct Report {
    pub blocked: Vec<(Job, Stamps)>,
    /// The new stamps of the keys that it wrote.
    pub stamps: Vec<(Bytes, Option<Stamp>)>,
    /// When it began to answer its clients, if it has written.
    pub committed_at: Option<MonoTime>,
    pub conflicts: Vec<Bytes>,
    /// Why the cluster could not be reached.
    pub outage: Option<Error>,
}

/// Jobs that commit together.
struct Group<'a> {
    shared: &'a Shared,
    jobs: Vec<Job>,
    /// The heads that the next attempt locks first.
    locks: BTreeSet<Bytes>,
    /// The heads that the last attempt depended on.
    checked: Vec<Bytes>,
}

/// Runs `jobs` and finishes those that do not block.
pub(super) fn run(shared: &Shared, jobs: Vec<Job>, is_contended: bool) -> Report {
    let (mut report, mut groups) = (Report::default(), vec![jobs]);
    while let Some(jobs) = groups.pop() {
        let written = jobs
            .iter()
            .flat_map(|job| &job.keys)
            .filter(|key| is_contended && key.access == Access::Write);
        let mut group = Group {
            shared,
            locks: written.map(|key| key.head.clone()).collect(),
            jobs,
            checked: Vec::new(),
        };
        match group.run(&mut report) {
            Ok(()) => {}
            // One job that the cluster rejects must not fail the others.
            Err(Error::Rejected(_)) if group.jobs.len() > 1 => {
                let later = group.jobs.split_off(group.jobs.len() / 2);
                groups.extend([later, group.jobs]);
            }
            Err(error) => group.fail(error, &mut report),
        }
    }
    report
}

impl Group<'_> {
    fn run(&mut self, report: &mut Report) -> Result<(), Error> {
        let deadline = MonoTime::now() + CONFLICT_TIMEOUT;
        while !self.jobs.is_empty() {
            let abort = match self.attempt(report) {
                Ok(()) => break,
                Err(abort) => abort,
            };
            match abort {
                Abort::Restart => {}
                Abort::Conflict(head) if MonoTime::now() < deadline => {
                    self.shared.counters.conflicts.fetch_add(1, Ordering::Relaxed);
                    match &head {
                        Some(head) => report.conflicts.push(head.clone()),
                        None => report.conflicts.extend(self.checked.iter().cloned()),
                    }
                    self.locks.extend(self.checked.drain(..).chain(head));
                }
                abort => return Err(abort.into_error()),
            }
        }
        Ok(())
    }

    fn attempt(&mut self, report: &mut Report) -> Result<(), Abort> {
        let isolation = self.jobs[0].isolation;
        let keys = self.jobs.iter().flat_map(|job| &job.keys);
        let heads = Vec::from_iter(keys.clone().map(|key| key.head.clone()));
        let mut cx = Context::new(self.shared, Some(self.shared.storage.begin(&self.locks, isolation, &heads)?));
        cx.load(keys.map(|key| (key.head.clone(), key.name.clone())).collect())?;
        if cx.has_elements() {
            let mut prefetch = Prefetch::default();
            self.jobs.iter().for_each(|job| job.work.prefetch(&cx, &mut prefetch));
            cx.records.prefetch(prefetch.records)?;
        }

        // For each job that waits for the commit, the stamps that it saw if it is blocked.
        let mut blocked: Vec<Option<Stamps>> = Vec::new();
        while let Some(job) = self.jobs.get_mut(blocked.len()) {
            let progress = match job.work.run(&mut cx) {
                // A busy range can fail many validations, which must not hold up the other jobs.
                Err(Abort::NeedsValidation) => {
                    let mut job = self.jobs.remove(blocked.len());
                    (job.is_solitary, job.isolation) = (true, Isolation::Serializable);
                    self.shared.executor.submit(job);
                    return Err(Abort::Restart);
                }
                progress => progress?,
            };
            let needs_commit = cx.end_job();
            if progress == Progress::Blocked {
                let stamp = |head: &Bytes| (head.clone(), cx.cached(head).map(|value| value.stamp));
                blocked.push(Some(job.exclusive_heads().map(stamp).collect()));
            } else if needs_commit || !self.locks.is_empty() {
                blocked.push(None);
            } else {
                self.jobs.remove(blocked.len()).work.finish(Ok(()));
            }
        }
        cx.finish_events()?;
        self.checked = cx.checked_heads().cloned().collect();
        let stamps = cx.commit()?;
        self.shared
            .counters
            .commits
            .fetch_add(u64::from(!stamps.is_empty()), Ordering::Relaxed);
        report.committed_at = report.committed_at.or((!stamps.is_empty()).then(MonoTime::now));
        report.stamps.extend(stamps);
        for (job, stamps) in self.jobs.drain(..).zip(blocked) {
            match stamps {
                Some(stamps) => report.blocked.push((job, stamps)),
                None => job.work.finish(Ok(())),
            }
        }
        Ok(())
    }

    fn fail(self, error: Error, report: &mut Report) {
        if matches!(error, Error::Unavailable(_)) {
            report.outage = Some(error.clone());
        }
        for job in self.jobs {
            // A blocked client waits through a failover. Without stamps, it runs again when its keys can be read.
            if job.has_parked && matches!(error, Error::Unavailable(_) | Error::Closed(_) | Error::Contended) {
                report.blocked.push((job, Stamps::new()));
            } else {
                job.work.finish(Err(error.clone()));
            }
        }
    }
}
