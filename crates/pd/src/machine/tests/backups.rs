//! Backup schedules in the machine: their gate, their durability, and the loss of heartbeats.

use proto::ferrite_agent::change::Kind;
use proto::ferrite_agent::{Agent, Edit, Outcome, Place, Report, Spec, edit};

use super::*;

fn create() -> Request {
    let spec = Spec {
        place: "far".to_owned(),
        every_ms: 60_000,
        ..Spec::default()
    };
    let (schedule, kind) = ("a".to_owned(), Some(edit::Kind::Create(spec)));
    Request::ChangeBackups(Kind::Edit(Edit { schedule, kind }))
}

/// Lets time pass, with one request per second. Returns the numbers of agents and of runs.
fn wait(bench: &mut Bench, seconds: u64, request: &Request) -> (usize, usize) {
    for _ in 0..seconds {
        bench.now = bench.now + Duration::from_secs(1);
        bench.must_ask(request.clone());
    }
    let backups = &bench.machine.state().backups;
    (backups.agents.len(), backups.schedules[0].runs().count())
}

#[test]
fn a_run_outlasts_its_agent_and_an_outage_of_pd_but_not_its_own_silence() {
    let mut bench = Bench::new();
    bench.must_ask(create());
    let place = Place {
        name: "far".to_owned(),
        ..Place::default()
    };
    let claim = Request::ChangeBackups(Kind::Claim(Agent {
        runs_helpers: true,
        name: "x".to_owned(),
        places: vec![place],
        max_jobs: 1,
        ..Agent::default()
    }));
    assert_eq!(wait(&mut bench, 1, &claim), (1, 1));
    let applied = bench.machine.applied();
    wait(&mut bench, 5, &claim);
    assert_eq!(bench.machine.applied(), applied, "heartbeats stay out of the log");
    let state = bench.machine.state();
    assert_eq!(State::from_record(state.to_record()).backups, state.backups);
    let heartbeat = Request::ChangeBackups(Kind::Report(Report::new(state.backups.last_run_id, Outcome::Running)));

    bench.now = bench.now + Duration::from_secs(600);
    assert_eq!(wait(&mut bench, 15, &Request::Backups), (1, 1));
    bench.crash(0);
    bench.settle();
    assert_eq!(wait(&mut bench, 15, &Request::Backups), (1, 1));
    assert_eq!(wait(&mut bench, 30, &heartbeat), (0, 1));
    assert_eq!(wait(&mut bench, 22, &Request::Backups), (0, 0));
}
