//! Follows a cluster that is only a state and a history.

use backup::span;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Access, Enforcement, Grant, Policy};
use proto::keyspacepb::KeyspaceState::{Disabled, Enabled, Tombstone};

use super::*;

#[derive(Default)]
struct Cluster {
    tenants: Tenants,
    /// `None` before the upgrade is finished.
    history: Option<History>,
}

impl Cluster {
    fn upgraded() -> Cluster {
        Cluster {
            history: Some(History::default()),
            ..Cluster::default()
        }
    }

    fn change(&mut self, ts: u64, edit: &Edit) {
        let mut next = self.tenants.with([edit]);
        next.policy.version = ts;
        let undo = next.edit_to(&self.tenants);
        self.history.iter_mut().for_each(|history| history.push(Ts(ts), undo.clone()));
        self.tenants = next;
    }

    fn tell(&self, timeline: &mut Timeline, now: u64) {
        let after = timeline.head.unwrap_or_default();
        let events = self.history.as_ref().map(|history| history.after(after));
        timeline.extend(News {
            read_ts: Ts(now),
            until: Ts(now + 1),
            head: self.history.as_ref().map(History::head),
            state: Some((self.tenants.clone(), events.unwrap_or_default())),
        });
    }
}

fn keyspace(id: u32, state: KeyspaceState) -> Edit {
    Edit {
        keyspaces: vec![KeyspaceMeta {
            id,
            name: format!("k{id}"),
            state: state.into(),
            ..KeyspaceMeta::default()
        }],
        ..Edit::default()
    }
}

fn grant(name: &str, access: Access) -> Edit {
    Edit {
        grants: vec![Grant {
            name: name.to_owned(),
            scope: Some(Scope::Keyspace(1)),
            access: access.into(),
        }],
        enforcement: Some(Enforcement::On.into()),
        ..Edit::default()
    }
}

fn states(timeline: &Timeline, ts: u64) -> Vec<(u32, KeyspaceState)> {
    let states = Vec::from_iter(timeline.at(Ts(ts)).keyspaces.iter().map(|each| (each.id, each.state())));
    for id in 1..=2 {
        let expected = states.iter().find(|(other, _)| *other == id).map(|(_, state)| *state);
        assert_eq!(timeline.state_at(id, Ts(ts)), expected);
    }
    states
}

fn grants(timeline: &Timeline, ts: u64) -> Vec<(String, Access)> {
    let Policy { grants, .. } = timeline.at(Ts(ts)).policy;
    Vec::from_iter(grants.iter().map(|grant| (grant.name.clone(), grant.access())))
}

#[test]
fn each_timestamp_has_its_keyspaces_also_after_a_log_has_stored_them() {
    let (mut cluster, spans) = (Cluster::upgraded(), [Span::default()]);
    let mut timeline = Timeline::of_log(record::Timeline::default(), &spans);
    cluster.tell(&mut timeline, 5);
    cluster.change(10, &keyspace(1, Enabled));
    cluster.tell(&mut timeline, 15);
    let mut timeline = Timeline::of_log(timeline.to_record(), &spans);
    for (ts, edit) in [
        (20, keyspace(2, Enabled)),
        (30, keyspace(1, Disabled)),
        (40, keyspace(1, Tombstone)),
    ] {
        cluster.change(ts, &edit);
    }
    cluster.tell(&mut timeline, 50);
    assert_eq!(states(&timeline, 9), []);
    assert_eq!(states(&timeline, 19), [(1, Enabled)]);
    assert_eq!(states(&timeline, 29), [(1, Enabled), (2, Enabled)]);
    assert_eq!(states(&timeline, 39), [(1, Disabled), (2, Enabled)]);
    assert_eq!(states(&timeline, 40), [(1, Tombstone), (2, Enabled)]);
    assert!((5..=50).all(|ts| timeline.knows(Ts(ts))) && !timeline.knows(Ts(4)));
}

#[test]
fn only_what_takes_access_away_acts_early() {
    let (mut cluster, mut timeline) = (Cluster::upgraded(), Timeline::new(Ts(0)));
    let changes = [
        ("kept", Access::Read),
        ("lowered", Access::Write),
        ("revoked", Access::Write),
        ("kept", Access::Write),
        ("lowered", Access::Read),
        ("revoked", Access::None),
        ("late", Access::Read),
    ];
    for (ts, (name, access)) in (10..).zip(changes) {
        cluster.change(ts, &grant(name, access));
    }
    cluster.tell(&mut timeline, 50);
    assert_eq!(
        grants(&timeline, 12),
        ["kept", "lowered"].map(|name| (name.to_owned(), Access::Read))
    );
    assert_eq!(timeline.at(Ts(1)).policy.enforcement(), Enforcement::On);
}

#[test]
fn a_change_without_an_event_adds_early_and_closes_late() {
    let (mut cluster, mut timeline) = (Cluster::default(), Timeline::new(Ts::MAX));
    cluster.change(1, &keyspace(1, Enabled));
    cluster.tell(&mut timeline, 10);
    cluster.change(20, &keyspace(2, Enabled));
    cluster.change(30, &keyspace(1, Disabled));
    cluster.tell(&mut timeline, 40);
    assert_eq!(states(&timeline, 11), [(1, Enabled), (2, Enabled)]);
    assert_eq!(states(&timeline, 41), [(1, Disabled), (2, Enabled)]);
    assert_eq!([10, 11, 40, 41].map(|ts| timeline.knows(Ts(ts))), [true, false, false, true]);
    assert_eq!(timeline.to_record().history, None);
}

#[test]
fn a_rebuilt_pd_erases_neither_the_past_nor_the_present() {
    let (mut cluster, mut timeline) = (Cluster::upgraded(), Timeline::new(Ts(0)));
    cluster.change(10, &keyspace(1, Enabled));
    cluster.change(20, &grant("app", Access::Read));
    cluster.tell(&mut timeline, 30);
    let mut rebuilt = Cluster::upgraded();
    rebuilt.change(40, &keyspace(2, Enabled));
    rebuilt.tell(&mut timeline, 50);
    assert_eq!(states(&timeline, 15), [(1, Enabled)]);
    assert_eq!(states(&timeline, 50), [(1, Enabled), (2, Enabled)]);
    assert_eq!([15, 50].map(|ts| grants(&timeline, ts).len()), [0, 1]);
}

#[test]
fn a_log_keeps_only_the_events_of_its_keys() {
    let (mut cluster, spans) = (Cluster::upgraded(), span::of_keyspace(2));
    let mut timeline = Timeline::of_log(record::Timeline::default(), &spans);
    cluster.tell(&mut timeline, 5);
    cluster.change(10, &keyspace(2, Enabled));
    cluster.change(20, &keyspace(1, Enabled));
    cluster.tell(&mut timeline, 30);
    assert_eq!(
        (states(&timeline, 30), timeline.last_event(Ts(30))),
        (vec![(2, Enabled)], Ts(10))
    );
}
