//! [`Timeline`]: the keyspaces, grants and quotas of a cluster at each timestamp (RFC 48).
//!
//! A log stores it, a restore reads it, and a standby follows it. Each asks for the state [at](Timeline::at) the timestamp that its
//! data has reached. Only what takes access away acts early: a later revocation counts at every time.
//!
//! A read normally brings the events since the previous one. They can be missing, because PD has dropped them, was rebuilt, or
//! records none yet. The timeline then makes up events for the difference. A changed keyspace gets the end of the interval, so
//! that it is never closed before its data has arrived. Everything else gets the start, so that no data lacks its keyspace.

use backup::{Result, policy};
use base::Ts;
use pd::timeline::{self, History};
use proto::ferrite_backup::{LogTenants, Span};
use proto::ferrite_tenant::{self as record, DescribeRequest, Edit, Event};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};

use super::Tenants;
use crate::Connections;

#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The keys whose tenants are followed, or `None` for all.
    spans: Option<Vec<Span>>,
    /// The first read asks for the events after this timestamp.
    since: Ts,
    latest: Tenants,
    history: History,
    /// The cluster's newest event, if it records events.
    head: Option<Ts>,
    read_ts: Ts,
    changes: u64,
}

/// What one read of a cluster has found.
pub struct News {
    /// Taken before the read. Every change that had taken effect by then is included.
    read_ts: Ts,
    /// No included change is later.
    until: Ts,
    head: Option<Ts>,
    /// `None` if nothing has changed.
    state: Option<(Tenants, record::History)>,
}

impl Timeline {
    /// Returns an empty timeline of all tenants, which will reach back to `since`. [`Ts::MAX`] is the time of the first read.
    pub fn new(since: Ts) -> Timeline {
        Timeline {
            since,
            ..Timeline::default()
        }
    }

    /// Continues the timeline that a log of `spans` has stored.
    pub fn of_log(stored: record::Timeline, spans: &[Span]) -> Timeline {
        Timeline {
            spans: Some(spans.to_vec()),
            latest: Tenants::new(stored.keyspaces, stored.policy.unwrap_or_default()),
            history: stored.history.unwrap_or_default().into(),
            head: stored.head_ts.map(Ts),
            read_ts: Ts(stored.read_ts),
            ..Timeline::new(Ts::MAX)
        }
    }

    /// Has only the latest state unless the cluster records events.
    pub fn to_record(&self) -> record::Timeline {
        record::Timeline {
            keyspaces: self.latest.keyspaces.clone(),
            policy: Some(self.latest.policy.clone()),
            history: self.head.map(|_| self.history.after(Ts(0))),
            head_ts: self.head.map(|head| head.0),
            read_ts: self.head.map_or(0, |_| self.read_ts.0),
        }
    }

    pub async fn refresh(&mut self, cluster: &Connections) -> Result<()> {
        let news = self.read(cluster).await?;
        self.extend(news);
        Ok(())
    }

    /// The first half of [`Timeline::refresh`], for a timeline that others use meanwhile.
    pub fn read<'c>(&self, cluster: &'c Connections) -> impl Future<Output = Result<News>> + use<'c> {
        let first = if self.read_ts.is_some() { Ts(0) } else { self.since };
        let request = DescribeRequest {
            cluster_id: cluster.id(),
            events_after_ts: Some(self.head.unwrap_or(first).0),
            has_state: self.head.is_some(),
            surveys_nodes: false,
        };
        async move {
            let read_ts = cluster.timestamp().await?;
            let mut described = super::describe(cluster, request).await?;
            let mut news = News {
                read_ts,
                until: read_ts,
                head: described.head_ts.map(Ts),
                state: None,
            };
            if !described.is_unchanged {
                let history = described.history.take().unwrap_or_default();
                (news.state, news.until) = (Some((Tenants::of(described, cluster), history)), cluster.timestamp().await?);
            }
            Ok(news)
        }
    }

    pub fn extend(&mut self, news: News) {
        let previous = std::mem::replace(&mut self.read_ts, news.read_ts);
        let had_events = std::mem::replace(&mut self.head, news.head).is_some();
        let Some((current, record::History { mut events, floor_ts })) = news.state else {
            return;
        };
        let current = self.inherit(current);
        for undo in events.iter_mut().filter_map(|event| event.undo.as_mut()) {
            self.spans.iter().for_each(|spans| policy::narrow_edit(undo, spans));
        }
        events.retain(|event| event.undo.as_ref().is_some_and(|undo| *undo != Edit::default()));
        let is_same = (&current.keyspaces, &current.policy) == (&self.latest.keyspaces, &self.latest.policy);
        if !previous.is_some() {
            self.history.raise_floor(self.since.min(news.read_ts).max(Ts(floor_ts)));
        } else if !is_same || !events.is_empty() {
            let until = events.first().map_or(news.until, |first| Ts(first.ts - 1));
            self.bridge(&current.with(undos(events.iter())), previous, until);
        }
        self.changes += u64::from(!is_same || !events.is_empty() || !previous.is_some() || had_events != self.has_events());
        events.into_iter().for_each(|event| self.history.push_event(event));
        self.latest = current;
    }

    /// Returns the tenants at `ts`, without the access that was taken away since. Before the floor, returns those of the floor.
    pub fn at(&self, ts: Ts) -> Tenants {
        self.at_with(ts, None)
    }

    /// Like [`Timeline::at`], with a further `edit` that takes effect at `ts`.
    pub fn at_with(&self, ts: Ts, edit: Option<&Edit>) -> Tenants {
        let [_, later] = self.history.split(ts);
        let mut then = self.latest.with(undos(later).chain(edit));
        policy::restrict(&mut then.policy, &self.latest.policy);
        then
    }

    /// Returns the state of one keyspace at `ts`, if it existed.
    pub fn state_at(&self, id: u32, ts: Ts) -> Option<KeyspaceState> {
        let [_, later] = self.history.split(ts);
        let mut versions = later.flat_map(|event| &event.undo).flat_map(|undo| &undo.keyspaces);
        let version = versions.find(|keyspace| keyspace.id == id).or(self.latest.keyspace(id));
        version.filter(|keyspace| !keyspace.name.is_empty()).map(KeyspaceMeta::state)
    }

    pub fn latest(&self) -> &Tenants {
        &self.latest
    }

    /// Returns the timestamp up to which the timeline is complete, or zero before the first read.
    pub fn read_ts(&self) -> Ts {
        self.read_ts
    }

    /// Counts the reads that have changed anything.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns true if the cluster records events, which it does once its upgrade is finished.
    pub fn has_events(&self) -> bool {
        self.head.is_some()
    }

    /// Returns false if the states of the keyspaces at `ts` are unknown.
    pub fn knows(&self, ts: Ts) -> bool {
        let [_, mut later] = self.history.split(ts);
        let is_in_doubt = later.next().is_some_and(|next| (1..ts.0).contains(&next.after_ts));
        self.read_ts.is_some() && ts >= self.history.floor() && !is_in_doubt
    }

    /// Returns the timestamp of the last event up to `ts`, or else the floor. The tenants are the same at both timestamps, until an
    /// event that was still being committed arrives.
    pub fn last_event(&self, ts: Ts) -> Ts {
        let [mut earlier, _] = self.history.split(ts);
        earlier.next_back().map_or(self.history.floor().min(ts), |event| Ts(event.ts))
    }

    /// Returns a timestamp up to `ts` after which no event has created or changed a keyspace.
    pub fn last_keyspace_event(&self, ts: Ts) -> Ts {
        let [mut earlier, _] = self.history.split(ts);
        let found = earlier.rfind(|event| event.undo.as_ref().is_some_and(|undo| !undo.keyspaces.is_empty()));
        found.map_or(self.history.floor().min(ts), |event| Ts(event.ts))
    }

    /// Returns the followed part of `current`, with what a rebuilt PD has lost.
    fn inherit(&self, mut current: Tenants) -> Tenants {
        let obstacle = std::mem::take(&mut current.obstacle);
        let record = |tenants: Tenants| match &self.spans {
            Some(spans) => tenants.into_record(spans),
            None => LogTenants {
                keyspaces: tenants.keyspaces,
                policy: Some(tenants.policy),
            },
        };
        let is_empty = self.latest.keyspaces.is_empty() && self.latest.policy.version == 0;
        let mut merged = record(current);
        if !is_empty {
            merged = policy::inherit(merged, record(self.latest.clone()));
        }
        Tenants {
            obstacle,
            ..Tenants::new(merged.keyspaces, merged.policy.unwrap_or_default())
        }
    }

    /// Adds the events that lead from the latest state to `next`, which had been reached by `until`.
    fn bridge(&mut self, next: &Tenants, after: Ts, until: Ts) {
        let mut undo = next.edit_to(&self.latest);
        let is_changed =
            |old: &mut KeyspaceMeta| !old.name.is_empty() && next.keyspace(old.id).is_none_or(|new| new.state != old.state);
        let keyspaces = Vec::from_iter(undo.keyspaces.extract_if(.., is_changed));
        if undo != Edit::default() {
            self.history.push(Ts(after.0 + 1).min(until), undo);
        }
        if !keyspaces.is_empty() {
            self.history.push_event(Event {
                ts: until.0,
                undo: Some(Edit {
                    keyspaces,
                    ..Edit::default()
                }),
                after_ts: after.0,
            });
        }
    }
}

impl Tenants {
    /// Returns the tenants after these edits.
    pub fn with<'e>(&self, edits: impl IntoIterator<Item = &'e Edit>) -> Tenants {
        let mut edited = self.clone();
        timeline::apply(&mut edited.keyspaces, &mut edited.policy, edits);
        edited
    }

    pub fn edit_to(&self, wanted: &Tenants) -> Edit {
        timeline::difference((&self.keyspaces, &self.policy), (&wanted.keyspaces, &wanted.policy))
    }
}

/// Returns the edits that undo `events`, in the order in which they apply.
fn undos<'e>(events: impl DoubleEndedIterator<Item = &'e Event>) -> impl Iterator<Item = &'e Edit> {
    events.rev().flat_map(|event| &event.undo)
}

#[cfg(test)]
mod tests;
