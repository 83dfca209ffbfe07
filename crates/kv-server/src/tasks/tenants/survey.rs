//! [`Survey`]: passes the engine's changes to [`Parts`], and measures the parts that are due.
//!
//! The engine reports the writes of all replicas, and the ranges of flushes, compactions, ingestions and range deletions.
//! Keyspaces are measured in turn only for an engine that reports nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::KeyRange;
use engine::Engine;
use engine::keys::{data_end_key, data_key};
use proto::ferrite_tenant::{Policy, RegionSpace};
use tokio::task::{JoinHandle, spawn_blocking};

use super::exchange::Exchange;
use super::parts::Parts;
use super::space;

/// How long a report waits for the measurements. Later ones go into the next report, so a slow disk does not delay the grants.
const WAIT: Duration = Duration::from_millis(250);
/// The number of keyspaces with a quota in one turn.
const TURN_MAX: usize = 16;

type Measured = Vec<(RegionSpace, Option<u64>)>;

pub struct Survey {
    engine: Arc<dyn Engine>,
    running: Option<JoinHandle<Measured>>,
    /// The first ID of the next turn.
    next_turn: u32,
}

impl Survey {
    pub fn new(engine: Arc<dyn Engine>) -> Survey {
        Survey {
            engine,
            running: None,
            next_turn: 0,
        }
    }

    /// Queues the parts that have changed since the last call.
    pub fn find_changes(&mut self, Exchange { parts, quotas, .. }: &mut Exchange) {
        let is_divided = parts.maybe_divide();
        let all = KeyRange::from(data_key(b"")..data_end_key(b""));
        let in_engine = |range: KeyRange| KeyRange::from(data_key(&range.start)..data_key(&range.end));
        let changed = match self.engine.change_watch() {
            Some(watch) if is_divided => watch.replace(parts.ranges().map(in_engine)),
            Some(watch) => watch.take(),
            None => vec![all.clone()],
        };
        for KeyRange { start, end } in changed.iter().filter_map(|range| range.intersection(&all)) {
            // Without its prefix, the end of all data keys is empty, which is unbounded.
            parts.on_changed(&KeyRange::new(&start.slice(1..), &end.slice(1..)), |id| quotas.standing(id));
        }
    }

    /// Queues the next keyspaces with a quota, if the engine does not report its changes.
    pub fn maybe_poll(&mut self, parts: &mut Parts, policy: &Policy) {
        if self.engine.change_watch().is_none() {
            self.take_turn(policy)
                .into_iter()
                .for_each(|keyspace| parts.refresh(keyspace));
        }
    }

    /// Measures the parts that are due, unless the previous round is still running.
    pub async fn measure(&mut self, parts: &mut Parts) {
        self.collect(parts).await;
        let due = if self.running.is_none() {
            parts.take_due()
        } else {
            Vec::new()
        };
        if due.is_empty() {
            return;
        }
        let engine = self.engine.clone();
        let measure = move |part| {
            let bytes = space::measure_part(&*engine, &part).ok();
            (part, bytes)
        };
        self.running = Some(spawn_blocking(move || due.into_iter().map(measure).collect()));
        self.collect(parts).await;
    }

    async fn collect(&mut self, parts: &mut Parts) {
        if let Some(running) = &mut self.running
            && let Ok(measured) = tokio::time::timeout(WAIT, running).await
        {
            self.running = None;
            // An error means that the runtime is shutting down.
            for (part, bytes) in measured.unwrap_or_default() {
                parts.on_measured(&part, bytes);
            }
        }
    }

    fn take_turn(&mut self, policy: &Policy) -> BTreeSet<u32> {
        let rest = &policy.keyspaces[policy.keyspaces.partition_point(|keyspace| keyspace.id < self.next_turn)..];
        let mut rest = rest
            .iter()
            .filter(|keyspace| keyspace.quota.is_some())
            .map(|keyspace| keyspace.id);
        let turn = rest.by_ref().take(TURN_MAX).collect();
        self.next_turn = rest.next().unwrap_or(0);
        turn
    }
}
