//! Runs many seeds on several threads, and summarizes the results.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;
use base::time::thread_time;
use parking_lot::Mutex;

use crate::counts::{Counts, seeds_for_coverage, sites};
use crate::injected_bugs::Bug;
use crate::options::Workload;
use crate::run::{Report, Task, run};
use crate::trace::Tracing;

/// Seeds to run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub start: u64,
    pub seeds: u64,
    /// No seed starts after this much real time.
    pub time_limit: Option<Duration>,
    pub jobs: u64,
    pub workload: Workload,
    pub injected: Option<Bug>,
    /// Runs every seed twice and compares the two.
    pub twice: bool,
}

/// The results of a campaign.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub runs: u64,
    /// Sorted by seed.
    pub failures: Vec<Report>,
    /// Seeds whose second run differed from the first.
    pub differing: Vec<u64>,
    pub counts: Counts,
    pub virtual_time: Duration,
    /// The CPU time that all threads spent on runs.
    pub busy: Duration,
}

impl Summary {
    /// Returns the ratio of virtual time to CPU time, which other work on the machine hardly changes.
    pub fn speed(&self) -> f64 {
        self.virtual_time.as_secs_f64() / self.busy.as_secs_f64().max(1e-9)
    }

    fn add(&mut self, report: Report, busy: Duration) {
        self.runs += 1;
        self.virtual_time += report.virtual_time;
        self.busy += busy;
        self.counts.merge(&report.counts);
        if report.failure.is_some() {
            self.failures.push(report);
            self.failures.sort_by_key(|report| report.seed);
        }
    }
}

/// Runs the plan's seeds, and calls `each` with every report. With an injected bug, it stops at the first failure.
pub fn campaign(plan: Plan, each: impl Fn(&Report) + Send + Sync + 'static) -> Summary {
    let shared = Arc::new(Shared {
        plan,
        deadline: plan.time_limit.map(|limit| MonoTime::now() + limit),
        next: AtomicU64::new(0),
        stop: AtomicBool::new(false),
        summary: Mutex::default(),
    });
    let each = Arc::new(each);
    let threads: Vec<_> = (0..plan.jobs.max(1))
        .map(|job| {
            let (shared, each) = (shared.clone(), each.clone());
            base::thread::spawn(&format!("sim-{job}"), move || shared.work(&*each))
        })
        .collect();
    for thread in threads {
        thread.join().expect("runs catch their panics");
    }
    shared.summary.lock().clone()
}

struct Shared {
    plan: Plan,
    deadline: Option<MonoTime>,
    next: AtomicU64,
    stop: AtomicBool,
    summary: Mutex<Summary>,
}

impl Shared {
    fn work(&self, each: &impl Fn(&Report)) {
        while !self.stop.load(Ordering::Relaxed) && self.deadline.is_none_or(|deadline| MonoTime::now() < deadline) {
            let at = self.next.fetch_add(1, Ordering::Relaxed);
            if at >= self.plan.seeds {
                return;
            }
            self.run_seed(self.plan.start + at, each);
        }
    }

    fn run_seed(&self, seed: u64, each: &impl Fn(&Report)) {
        let task = Task {
            seed,
            workload: self.plan.workload,
            injected: self.plan.injected,
            tracing: if self.plan.twice { Tracing::Hash } else { Tracing::Off },
        };
        let began = thread_time();
        let (report, _) = run(task);
        let busy = thread_time() - began;
        let differs = self.plan.twice && run(task).0.hash != report.hash;
        each(&report);
        if report.failure.is_some() && self.plan.injected.is_some() {
            self.stop.store(true, Ordering::Relaxed);
        }
        let mut summary = self.summary.lock();
        summary.add(report, busy);
        if differs {
            summary.differing.push(seed);
        }
    }
}

/// Returns one line per goal, and whether all goals were met.
pub fn goals(plan: &Plan, summary: &Summary) -> (Vec<String>, bool) {
    let mut goals = Goals::default();
    if let Some(bug) = plan.injected {
        let seeds = summary.failures.first().map(|report| report.seed - plan.start + 1);
        goals.add(
            &format!("injected_{}_caught_seeds", bug.name().replace('-', "_")),
            &seeds.map_or("never".to_owned(), |seeds| format!("after {seeds}")),
            "<= 500",
            seeds.is_some_and(|seeds| seeds <= 500),
        );
        return goals.done();
    }
    let failed = summary.failures.len() as u64;
    let seeds = if plan.time_limit.is_some() { summary.runs } else { plan.seeds };
    goals.add(
        "seeds_clean",
        &(summary.runs - failed).to_string(),
        &seeds.to_string(),
        failed == 0 && summary.runs == seeds,
    );
    if plan.twice {
        goals.add(
            "seeds_differing",
            &summary.differing.len().to_string(),
            "0",
            summary.differing.is_empty(),
        );
    }
    // The speed goal applies only to optimized builds. `combined`, `feeds`, `apps` and `rollback` are exempt because they spend
    // much time in the engine's file operations, `overload` because it has many more regions, and `races` because its
    // clients hardly pause.
    let is_exempt = matches!(
        plan.workload,
        Workload::Combined
            | Workload::Feeds
            | Workload::Apps
            | Workload::Overload
            | Workload::Absence
            | Workload::Rollback
            | Workload::Races
    );
    if cfg!(feature = "speed-goal") && !is_exempt {
        let speed = summary.speed();
        goals.add("speed_x_per_core", &format!("{speed:.0}"), ">= 100", speed >= 100.0);
    }
    // A shorter campaign is not required to reach every site.
    if seeds >= seeds_for_coverage(plan.workload) {
        let sites = sites(plan.workload);
        let missing = summary.counts.missing(&sites);
        let reached = sites.len() - missing.len();
        goals.add(
            "sites_reached",
            &reached.to_string(),
            &sites.len().to_string(),
            missing.is_empty(),
        );
        if !missing.is_empty() {
            goals.lines.push(format!("sites never reached: {}", missing.join(" ")));
        }
    }
    goals.done()
}

#[derive(Default)]
struct Goals {
    lines: Vec<String>,
    missed: bool,
}

impl Goals {
    fn add(&mut self, name: &str, value: &str, wanted: &str, met: bool) {
        self.missed |= !met;
        self.lines.push(format!(
            "goal {name}: {value} (wanted {wanted}): {}",
            if met { "met" } else { "missed" }
        ));
    }

    fn done(self) -> (Vec<String>, bool) {
        (self.lines, !self.missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::FailureReport;

    fn plan(injected: Option<Bug>) -> Plan {
        Plan {
            start: 10,
            seeds: 2,
            time_limit: None,
            jobs: 1,
            workload: Workload::All,
            injected,
            twice: false,
        }
    }

    fn summary(failed: bool) -> Summary {
        let failure = failed.then(|| FailureReport {
            step: 7,
            what: "test".into(),
        });
        let report = |seed, failure| Report {
            seed,
            failure,
            hash: 0,
            virtual_time: Duration::from_secs(100),
            counts: Counts::default(),
        };
        let mut summary = Summary::default();
        summary.add(report(10, None), Duration::from_millis(100));
        summary.add(report(11, failure), Duration::from_millis(300));
        summary
    }

    #[test]
    fn goals_report_met_and_missed() {
        let (lines, met) = goals(&plan(None), &summary(false));
        assert!(met);
        assert_eq!(lines[0], "goal seeds_clean: 2 (wanted 2): met");
        let speed = cfg!(feature = "speed-goal").then_some("goal speed_x_per_core: 500 (wanted >= 100): met");
        assert_eq!(lines.get(1).map(String::as_str), speed);
        let (lines, met) = goals(&plan(None), &summary(true));
        assert!(!met);
        assert_eq!(lines[0], "goal seeds_clean: 1 (wanted 2): missed");
    }

    #[test]
    fn an_injected_bug_must_be_caught() {
        let bug = Some(Bug::Raft(raftstore::injected_bugs::Bug::AckBeforeFsync));
        let (lines, met) = goals(&plan(bug), &summary(true));
        assert!(met);
        assert_eq!(
            lines,
            ["goal injected_ack_before_fsync_caught_seeds: after 2 (wanted <= 500): met"]
        );
        assert!(!goals(&plan(bug), &summary(false)).1);
    }
}
