//! The rules of the schedules, by example and under random faults.

use proto::ferrite_agent::edit::Kind as Edit;
use proto::ferrite_agent::{Done, Place, Schedule, Spec, TaskKind, Window};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

struct Bench {
    backups: Backups,
    now_ms: u64,
}

fn nightly() -> Spec {
    Spec {
        place: "far".to_owned(),
        every_ms: DAY,
        anchor_ms: Some(3 * HOUR),
        keep_ms: 2 * DAY,
        ..Spec::default()
    }
}

fn agent(id: u64, key: &str) -> Agent {
    let place = Place {
        name: "far".to_owned(),
        key_fingerprint: key.to_owned(),
        ..Place::default()
    };
    Agent {
        id,
        name: format!("agent-{id}"),
        places: vec![place],
        max_jobs: 1,
        max_followers: 2,
        runs_helpers: true,
        runs_rehearsals: false,
        config_file: String::new(),
    }
}

impl Bench {
    /// It is noon of day 100.
    fn new(spec: Spec) -> Bench {
        let (backups, now_ms) = (Backups::default(), 100 * DAY + 12 * HOUR);
        let mut bench = Bench { backups, now_ms };
        bench.edit("a", Edit::Create(spec)).unwrap();
        bench
    }

    /// Also checks that a change which is rejected, or is kept out of the log, has no effect.
    fn change(&mut self, kind: Kind) -> Result<(), Error> {
        let (is_proposed, before) = (plan(&self.backups, &kind, self.now_ms)?, self.backups.clone());
        let (now_ms, kind) = (self.now_ms, Some(kind));
        let outcome = apply(&mut self.backups, &Change { now_ms, kind });
        assert!((is_proposed && outcome.is_ok()) || self.backups == before);
        outcome
    }

    fn edit(&mut self, name: &str, kind: Edit) -> Result<(), Error> {
        let (schedule, kind) = (name.to_owned(), Some(kind));
        self.change(Kind::Edit(proto::ferrite_agent::Edit { schedule, kind }))
    }

    fn claim(&mut self, agent: &Agent) -> Vec<Run> {
        self.change(Kind::Claim(agent.clone())).unwrap();
        let assigned = assignments(&self.backups, &Policy::default(), |run| run.agent_id == agent.id);
        assigned.into_iter().filter_map(|assignment| assignment.run).collect()
    }

    /// Reports a success, and a log that restores all times so far.
    fn succeed(&mut self, run: &Run) {
        let windows = vec![Window {
            to_ms: self.now_ms,
            ..Window::default()
        }];
        let (listed_ts, listed_ms) = (self.now_ms, self.now_ms);
        let report = Report {
            snapshot_ms: run.started_ms,
            catalog: Some(Catalog {
                listed_ts,
                listed_ms,
                windows,
            }),
            ..Report::new(run.id, Outcome::Succeeded)
        };
        self.change(Kind::Report(report)).unwrap();
    }

    /// Lets the agent finish everything that is due, and returns what that was.
    fn work(&mut self, agent: &Agent) -> Vec<TaskKind> {
        let mut done = Vec::new();
        while let Some(run) = self.claim(agent).into_iter().find(|run| !run.kind().is_follower()) {
            self.succeed(&run);
            done.push(run.kind());
        }
        done
    }

    fn schedule(&self) -> &Schedule {
        &self.backups.schedules[0]
    }

    fn problems(&self) -> Vec<&'static str> {
        let schedules = self.backups.schedules.iter();
        let all = schedules.flat_map(|schedule| problems(schedule, &self.backups.agents, self.now_ms));
        all.map(|problem| problem.kind.name()).collect()
    }
}

#[test]
fn missed_backups_run_once_and_the_times_do_not_drift() {
    let mut bench = Bench::new(nightly());
    // The last step sets the clock back.
    for day in [100, 107, 50] {
        bench.now_ms = day * DAY + 12 * HOUR;
        assert_eq!(bench.work(&agent(1, "")), [TaskKind::Backup, TaskKind::Prune]);
        assert_eq!(due_ms(bench.schedule(), bench.now_ms), (day + 1) * DAY + 3 * HOUR);
    }
}

#[test]
fn a_move_pauses_the_running_schedules_until_they_are_resumed() {
    let mut bench = Bench::new(nightly());
    bench.edit("b", Edit::Create(nightly())).unwrap();
    bench.edit("b", Edit::SetPaused(true)).unwrap();
    assert_eq!(bench.claim(&agent(1, "")).len(), 1);
    on_move(&mut bench.backups, bench.now_ms);
    assert_eq!((bench.claim(&agent(1, "")), bench.problems()), (vec![], vec!["moved"]));
    bench.edit("a", Edit::SetPaused(false)).unwrap();
    assert_eq!(bench.work(&agent(2, "")), [TaskKind::Backup, TaskKind::Prune]);
    assert!(bench.problems().is_empty());
}

#[test]
fn the_age_limit_of_a_backup_follows_its_interval_and_its_duration() {
    for (every_ms, duration_ms, expected) in [
        (HOUR, 0, 2 * HOUR),
        (DAY, 0, 26 * HOUR),
        (7 * DAY, 3 * HOUR, 7 * DAY + 5 * HOUR),
    ] {
        let mut bench = Bench::new(Spec { every_ms, ..nightly() });
        let run = bench.claim(&agent(1, "")).remove(0);
        assert_eq!(age_ms_max(bench.schedule()), None);
        bench.now_ms += duration_ms;
        bench.succeed(&run);
        assert_eq!(age_ms_max(bench.schedule()), Some(expected));
    }
}

#[test]
fn gc_waits_only_for_an_increment_that_it_would_just_miss() {
    let life = |keep_ms, life_ms| {
        let bench = Bench::new(Spec { keep_ms, ..nightly() });
        gc_life_time(&bench.backups, Duration::from_millis(life_ms)).as_millis() as u64
    };
    assert_eq!(
        [0, HOUR, DAY, 2 * DAY].map(|ms| life(0, ms)),
        [0, HOUR, DAY + HOUR / 2, 2 * DAY]
    );
    assert_eq!(life(DAY, DAY), DAY);
}

#[test]
fn a_jump_of_the_clock_ages_the_backups_by_one_interval() {
    let (mut bench, mut catalog) = (
        Bench::new(Spec {
            keep_ms: 3 * DAY,
            ..nightly()
        }),
        Catalog::default(),
    );
    let steps: [(u64, &[u64]); 8] = [
        (101, &[101]),
        (102, &[101, 102]),
        (103, &[101, 102, 103]),
        (104, &[102, 103, 104]),
        (500, &[103, 104, 500]),
        (105, &[103, 104, 105, 500]),
        (501, &[105, 500, 501]),
        (502, &[500, 501, 502]),
    ];
    for (day, kept) in steps {
        bench.now_ms = day * DAY;
        let run = bench.claim(&agent(1, "")).remove(0);
        catalog.listed_ts += 1;
        catalog.windows.push(Window {
            to_ms: bench.now_ms,
            backup: day.to_string(),
            ..Window::default()
        });
        catalog.windows.sort_by_key(|window| window.to_ms);
        let report = Report {
            snapshot_ms: bench.now_ms,
            catalog: Some(catalog),
            ..Report::new(run.id, Outcome::Succeeded)
        };
        bench.change(Kind::Report(report)).unwrap();
        let prune = bench.claim(&agent(1, "")).remove(0);
        bench.change(Kind::Report(Report::new(prune.id, Outcome::Succeeded))).unwrap();
        catalog = bench.schedule().catalog.clone().unwrap();
        assert_eq!(Vec::from_iter(catalog.windows.iter().map(|window| window.to_ms / DAY)), kept);
    }
}

#[test]
fn a_schedule_is_overdue_without_an_agent_or_a_first_success() {
    let mut bench = Bench::new(nightly());
    assert_eq!(bench.problems(), ["no-agent"]);
    bench.now_ms += HOUR + 1;
    assert_eq!(bench.problems(), ["overdue", "no-agent"]);
    bench.claim(&agent(1, ""));
    assert!(bench.problems().is_empty());
    bench.now_ms += DAY;
    assert_eq!(bench.problems(), ["overdue"], "the backup hangs");
}

#[test]
fn failures_back_off_prefer_another_agent_and_prune_nothing() {
    let mut bench = Bench::new(nightly());
    let (mut owner, mut other) = (agent(1, ""), agent(2, ""));
    let mut run = bench.claim(&owner).remove(0);
    for backoff_ms in [2000, 4000, 8000] {
        bench.change(Kind::LoseRun(run.id)).unwrap();
        // The lost process continues, too late.
        bench.succeed(&run);
        bench.now_ms += backoff_ms - 1;
        assert_eq!(bench.claim(&other), []);
        bench.now_ms += 1;
        assert_eq!(bench.claim(&owner), []);
        run = bench.claim(&other).remove(0);
        assert_eq!(
            (run.kind(), bench.schedule().pruned_ms, bench.problems()),
            (TaskKind::Backup, 0, vec!["failed"])
        );
        std::mem::swap(&mut owner, &mut other);
    }
    bench.succeed(&run);
    assert!(bench.problems().is_empty());
}

#[test]
fn a_longer_retention_cancels_the_prune_of_the_shorter_one() {
    let mut bench = Bench::new(nightly());
    let run = bench.claim(&agent(1, "")).remove(0);
    bench.succeed(&run);
    bench.edit("a", Edit::Replace(Spec { keep_ms: 0, ..nightly() })).unwrap();
    assert_eq!(bench.work(&agent(1, "")), []);
}

#[test]
fn the_key_can_change_only_until_the_first_backup() {
    let mut bench = Bench::new(nightly());
    let run = bench.claim(&agent(1, "wrong")).remove(0);
    bench.change(Kind::LoseRun(run.id)).unwrap();
    bench.now_ms += HOUR;
    assert_eq!(bench.work(&agent(2, "right")).len(), 2);
    assert_eq!(bench.problems(), ["agent-differs"]);
    bench.change(Kind::LoseAgent(2)).unwrap();
    bench.now_ms += DAY;
    assert_eq!(bench.work(&agent(1, "wrong")), []);
}

#[test]
fn invalid_edits_are_rejected() {
    let mut bench = Bench::new(nightly());
    let with = |change: fn(&mut Spec)| {
        let mut spec = nightly();
        change(&mut spec);
        spec
    };
    for (name, edit, reason) in [
        ("..", Edit::Create(nightly()), "must be a name"),
        ("b", Edit::Create(with(|spec| spec.place = "s3://b".into())), "must be a name"),
        ("b", Edit::Create(with(|spec| spec.every_ms = u64::MAX)), "--every"),
        ("b", Edit::Create(with(|spec| spec.is_standby = true)), "no options"),
        ("a", Edit::Create(with(|spec| spec.keep_ms = 0)), "exists"),
        ("a", Edit::Replace(with(|spec| spec.keyspace_id = Some(1))), "cannot change"),
        ("b", Edit::SetPaused(true), "no schedule"),
    ] {
        let error = bench.edit(name, edit).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    bench.edit("a", Edit::Create(nightly())).unwrap();
    let created = (0..100).filter(|number| bench.edit(&number.to_string(), Edit::Create(nightly())).is_ok());
    assert_eq!(created.count(), SCHEDULES_MAX - 1);
}

#[test]
fn after_random_faults_no_reported_time_is_pruned_and_all_schedules_recover() {
    let spec = Spec {
        is_continuous: true,
        ..nightly()
    };
    for seed in 0..30 {
        let (mut bench, mut random, mut runs) = (Bench::new(spec.clone()), StdRng::seed_from_u64(seed), vec![Run::default()]);
        for _ in 0..300 {
            bench.now_ms += [10, 3000, 5 * HOUR][random.random_range(0..3)];
            let (name, id) = (["a", "b", "c"][random.random_range(0..3)], random.random_range(1..=2));
            let run = runs[runs.len() - 1 - random.random_range(0..runs.len().min(5))].clone();
            match random.random_range(0..16) {
                0 => _ = bench.edit(name, Edit::Create(spec.clone())),
                1 => _ = bench.edit(name, Edit::SetPaused(random.random())),
                2 => _ = bench.edit(name, Edit::RunNow(Done {})),
                3 => bench.change(Kind::LoseAgent(id)).unwrap(),
                4 | 5 => bench.change(Kind::LoseRun(run.id)).unwrap(),
                6..10 => bench.succeed(&run),
                _ => runs.extend(bench.claim(&agent(id, ""))),
            }
            assert!(
                assignments(&bench.backups, &Policy::default(), |run| run.agent_id == id
                    && !run.kind().is_follower())
                .len()
                    <= 1
            );
            for schedule in &bench.backups.schedules {
                assert!(schedule.windows().iter().all(|window| window.from_ms > schedule.pruned_ms));
                assert!(schedule.history.len() <= runs::HISTORY_MAX);
                if schedule.runs().any(|run| run.kind() == TaskKind::Prune) {
                    assert_eq!(schedule.pruned_ms + spec.keep_ms, schedule.backup_snapshot_ms);
                }
            }
        }
        bench.now_ms += HOUR;
        ["a", "b", "c"]
            .into_iter()
            .for_each(|name| drop(bench.edit(name, Edit::SetPaused(false))));
        for agent in [agent(1, ""), agent(2, "")] {
            bench.work(&agent);
            for run in bench.claim(&agent) {
                let report = Report {
                    is_settled: true,
                    ..Report::new(run.id, Outcome::Running)
                };
                bench.change(Kind::Report(report)).unwrap();
            }
        }
        assert_eq!(bench.problems(), [""; 0], "seed {seed}");
    }
}

#[test]
fn helpers_run_on_other_agents_and_their_loss_is_no_failure() {
    let mut bench = Bench::new(Spec {
        is_continuous: true,
        ..nightly()
    });
    let claim = |bench: &mut Bench, agent: Agent, kind: TaskKind| {
        Vec::from_iter(bench.claim(&agent).iter().filter(|run| run.kind() == kind).map(|run| run.id))
    };
    let request = |bench: &mut Bench, run_id: u64, helpers: Option<u32>| {
        bench
            .change(Kind::Report(Report {
                helpers,
                ..Report::new(run_id, Outcome::Running)
            }))
            .unwrap();
        assignments(&bench.backups, &Policy::default(), |run| run.id == run_id)
            .remove(0)
            .helper_ids
    };
    let log = claim(&mut bench, agent(1, ""), TaskKind::Log)[0];
    assert!(claim(&mut bench, agent(2, ""), TaskKind::Helper).is_empty());
    request(&mut bench, log, Some(2));
    let older = Agent {
        runs_helpers: false,
        ..agent(9, "")
    };
    assert!(claim(&mut bench, older, TaskKind::Helper).is_empty());
    let runs = [1, 2, 3, 4].map(|id| claim(&mut bench, agent(id, ""), TaskKind::Helper));
    assert_eq!(runs.each_ref().map(Vec::len), [0, 1, 1, 0]);

    bench.change(Kind::LoseRun(runs[1][0])).unwrap();
    assert_eq!(request(&mut bench, log, Some(u32::MAX)), runs[2]);
    assert!(bench.problems().is_empty() && helpers::tasks(bench.schedule()).count() < AGENTS_MAX);
    assert!(claim(&mut bench, agent(2, ""), TaskKind::Helper).is_empty(), "it backs off");
    assert_eq!(request(&mut bench, log, Some(1)), runs[2]);

    bench.change(Kind::LoseRun(log)).unwrap();
    bench.now_ms += 60_000;
    let successor = claim(&mut bench, agent(4, ""), TaskKind::Log)[0];
    assert_eq!(request(&mut bench, successor, None), runs[2]);
    assert!(request(&mut bench, successor, Some(0)).is_empty());
}

#[test]
fn a_rehearsal_follows_the_first_backup_recurs_weekly_and_holds_up_no_backup() {
    let (mut bench, old) = (Bench::new(nightly()), agent(1, ""));
    let new = Agent {
        runs_rehearsals: true,
        ..old.clone()
    };
    assert_eq!(bench.work(&new), [TaskKind::Backup, TaskKind::Prune]);
    bench.now_ms += HOUR;
    assert_eq!(bench.work(&old), []);
    let [rehearsal] = &bench.claim(&new)[..] else { panic!() };
    bench.now_ms += DAY;
    let runs = bench.claim(&new);
    assert_eq!(
        Vec::from_iter(runs.iter().map(Run::kind)),
        [TaskKind::Backup, TaskKind::Rehearsal]
    );
    bench.succeed(&runs[0]);
    let report = Report {
        rehearsal: Some(Default::default()),
        ..Report::new(rehearsal.id, Outcome::Succeeded)
    };
    bench.change(Kind::Report(report)).unwrap();
    let first = (1..10).find(|_| {
        bench.now_ms += DAY;
        bench.claim(&new).iter().any(|run| run.kind() == TaskKind::Rehearsal)
    });
    assert_eq!(first, Some(7));
}

#[test]
fn what_holds_up_a_run_is_a_problem_until_its_next_clear_heartbeat() {
    let mut bench = Bench::new(nightly());
    let run = bench.claim(&agent(1, "")).remove(0);
    for (error, expected) in [("503", vec!["retrying"]), ("", vec![])] {
        let report = Report {
            error: error.to_owned(),
            ..Report::new(run.id, Outcome::Running)
        };
        bench.change(Kind::Report(report)).unwrap();
        assert_eq!(bench.problems(), expected);
    }
}

#[test]
fn an_inherited_schedule_waits_for_the_promotion_and_replaces_none_of_the_standby() {
    use proto::ferrite_agent::{Handover, Inheritance, Succession};
    let offer = |offered: &[(&str, &str)]| {
        let schedule = |(name, subdirectory): &(&str, &str)| Schedule {
            name: name.to_string(),
            spec: Some(nightly()),
            succession: Some(Succession {
                home_cluster_id: 7,
                subdirectory: subdirectory.to_string(),
                ..Succession::default()
            }),
            ..Schedule::default()
        };
        let schedules = offered.iter().map(schedule).collect();
        Edit::Inherit(Inheritance { schedules })
    };
    let dormant = |bench: &Bench| Vec::from_iter(bench.backups.schedules.iter().map(Schedule::is_dormant));
    let (mut bench, agent) = (Bench::new(nightly()), agent(1, ""));
    bench
        .edit("", offer(&[("a", "cluster-8"), ("b", "cluster-8"), ("c", "cluster-8")]))
        .unwrap();
    assert_eq!(dormant(&bench), [false, true, true]);
    assert!(bench.edit("b", Edit::SetPaused(true)).is_err());
    assert!(bench.edit("", offer(&[("d", "..")])).is_err());
    assert_eq!(bench.claim(&agent).len(), 1);

    // Schedule a has followed the primary, and returns.
    bench.edit("", offer(&[("a", ""), ("b", "cluster-8")])).unwrap();
    bench.now_ms += 3 * DAY;
    assert_eq!(
        (dormant(&bench), bench.claim(&agent), bench.problems()),
        (vec![true; 2], vec![], vec![])
    );
    bench.edit("", Edit::TakeOver(Handover::default())).unwrap();
    assert_eq!(bench.work(&agent).iter().filter(|kind| **kind == TaskKind::Backup).count(), 2);
    let locations = Vec::from_iter(bench.backups.schedules.iter().filter_map(Schedule::location));
    assert_eq!(locations, ["/a", "/b/cluster-8"]);
}
