//! Scripted cases for idle sets.

use proto::cdcpb::IdleSetChange;

use super::*;

impl Script {
    fn resolve_idle(&mut self, left: &[u64], joined: &[u64], ts: u64) {
        let (left, joined) = (left.to_vec(), joined.to_vec());
        (self.machine).on_idle_set_resolved(self.now, STORE, &IdleSetChange { left, joined }, Ts(ts));
    }

    fn frontier(&mut self) -> u64 {
        self.machine.advance_frontier(self.watch);
        self.machine.watch(self.watch).sorter.resolved().0
    }

    fn take_checks(&mut self) -> Vec<u64> {
        let checked = |effect| match effect {
            Effect::Check(region) => Some(region.meta.id),
            _ => None,
        };
        self.machine.take_effects().into_iter().filter_map(checked).collect()
    }
}

#[test]
fn a_change_touches_one_span_however_many_are_idle() {
    for regions in [100, 1000] {
        let mut script = Script::new(WatchOptions::default());
        let changing = script.register(1, "b");
        for id in 2..=regions {
            let (span, end) = (
                SpanId(script.machine.last_id),
                if id < regions { format!("b{id:04}") } else { String::new() },
            );
            script.machine.on_located(script.now, span, region(id, 1, STORE), &end.into());
            script.rows(span, [Row::Initialized]);
        }
        script.resolve_idle(&[], &Vec::from_iter(1..=regions), 20);
        let change = put("a", 25);
        script.commit(changing, &[&change]);
        script.resolve_idle(&[1], &[], 30);
        script.resolve(&[1], 30);
        script.must_deliver(&[&change], 30);
        let touched = script.machine.spans.values().filter(|span| span.resolved > START);
        assert_eq!((touched.count(), script.machine.feeds_to_time(script.now).count()), (1, 1));
    }
}

#[test]
fn a_span_follows_the_idle_set_only_between_joining_and_leaving() {
    let mut script = Script::new(WatchOptions::default());
    script.register(1, "m");
    let late = script.locate(2, "").span;
    script.resolve_idle(&[], &[1, 2], 20);
    script.rows(late, [Row::Initialized]);
    script.resolve_idle(&[], &[], 30);
    assert_eq!(script.frontier(), START.0);
    script.resolve_idle(&[], &[2], 40);
    script.resolve_idle(&[2], &[], 50);
    assert_eq!(script.frontier(), 40);
    script.resolve(&[1], 55);
    script.resolve_idle(&[], &[2], 60);
    assert_eq!(script.frontier(), 55);
    script.machine.retry(late);
    script.resolve_idle(&[], &[1], 70);
    assert_eq!((script.frontier(), script.locate(2, "").checkpoint), (60, Ts(60)));
}

#[test]
fn idle_regions_are_checked_only_when_their_set_stalls() {
    let mut script = Script::new(WatchOptions::default());
    script.register(1, "m");
    script.register(2, "");
    script.resolve_idle(&[], &[1, 2], 20);
    script.resolve_idle(&[2], &[], 30);
    script.pass(2);
    script.resolve_idle(&[], &[], 40);
    script.pass(2);
    assert_eq!(script.take_checks(), [2]);
    script.pass(2);
    assert_eq!(script.take_checks(), [1]);
}
