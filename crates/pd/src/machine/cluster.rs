//! Serves the requests about stores, regions and scheduling.

use proto::metapb::LogMark;
use raftstore::log::ledger::is_later;

use super::*;
use crate::cluster::regions::invalid_reason;
use crate::request::StoreLimits;

impl<T> Machine<T> {
    pub(super) fn on_cluster_request(
        &mut self,
        now: MonoTime,
        wall: WallTime,
        request: ClusterRequest,
        effects: &mut Effects<T>,
    ) -> Result<Step, Error> {
        if !self.state.is_bootstrapped() {
            return Err(Error::NotBootstrapped);
        }
        self.resolve_settings(wall);
        let reply = match request {
            ClusterRequest::Store(id) => Reply::Store(Box::new(self.view(now, self.store(id)?))),
            ClusterRequest::AllStores => Reply::Stores(self.listed_stores().map(|store| self.view(now, store)).collect()),
            ClusterRequest::Links => {
                let runs = |store| self.heartbeats.is_running(now, StoreId(store)) && self.live_store(StoreId(store)).is_ok();
                Reply::Links(self.heartbeats.links().report(now, runs))
            }
            ClusterRequest::StoreHeartbeat(stats) => {
                let store = StoreId(stats.store_id);
                self.maybe_record_mark(store, stats.ferrite_log_mark, effects);
                let outcome = self.on_store_heartbeat(now, wall, stats);
                self.after_store_heartbeat(now, store, effects);
                outcome?
            }
            ClusterRequest::RegionHeartbeats { heartbeats, has_backlog } => {
                self.on_region_heartbeats(now, wall, heartbeats, has_backlog)
            }
            ClusterRequest::RegionHeartbeat(info) => self.on_region_heartbeat(now, wall, info)?,
            ClusterRequest::Regions(lookups) => {
                let found: Vec<_> = lookups.iter().map(|lookup| self.regions.get(lookup).cloned()).collect();
                found.iter().flatten().for_each(|info| self.lookups.record(now, info));
                Reply::Regions(found)
            }
            ClusterRequest::WantedRegions { store, leaders } => Reply::WantedRegions(self.lookups.wanted(now, store, &leaders)),
            ClusterRequest::Scan { ranges, limit, no_gaps } => {
                let reply = self.scan(&ranges, limit.unwrap_or(usize::MAX), no_gaps)?;
                // A batch of lookups finds at most one region per range. Nobody waits for the regions of a longer listing.
                if let Reply::Scanned(found) = &reply
                    && found.len() <= ranges.len()
                {
                    found.iter().for_each(|info| self.lookups.record(now, info));
                }
                reply
            }
            ClusterRequest::SplitAt(keys) => self.on_split_at(now, keys, effects)?,
            ClusterRequest::Scatter { regions, group } => {
                effects
                    .heartbeat_requests
                    .extend(regions.iter().copied().map(HeartbeatRequest::Region));
                self.on_scatter(now, &regions, &group)
            }
            ClusterRequest::ManualRequest(region, want) => {
                effects.heartbeat_requests.push(HeartbeatRequest::Region(region));
                self.on_manual_operator(now, region, &want)?
            }
            ClusterRequest::CancelOperator(region) => self.on_cancel_operator(region)?,
            ClusterRequest::RepairProgress => Reply::RepairProgress(self.repairs.progress(now)),
            ClusterRequest::Operators => self.running_operators(now),
            ClusterRequest::OperatorHistory => self.operator_history(now),
            ClusterRequest::OperatorOf(region) => Reply::OperatorOf(self.operator_of(region)),
            ClusterRequest::Scheduling => self.scheduling(wall),
            ClusterRequest::Schedule(change) => {
                self.check_change(now, &change)?;
                return Ok(Step::Propose(Command::Schedule(schedule::at(change, wall.seconds()))));
            }
            ClusterRequest::CheckRules { start, limit } => self.check_rules(now, &start, limit),
            ClusterRequest::PeersByRule(region) => self.peers_by_rule(now, region)?,
            ClusterRequest::Hot { limit } => self.hot_report(limit),
            ClusterRequest::MaxPeerCount => Reply::MaxPeerCount(self.state.max_peer_count),
            ClusterRequest::PutMaxPeerCount(0) => return Err(invalid_reason("the replica count must be at least 1".to_owned())),
            ClusterRequest::PutMaxPeerCount(max_peer_count) => {
                let config = record::PutClusterConfig { max_peer_count };
                return Ok(Step::Propose(Command::PutClusterConfig(config)));
            }
            ClusterRequest::ExternalTs => Reply::ExternalTs(self.state.external_ts),
            ClusterRequest::SetExternalTs(ts) => return Ok(Step::Propose(Command::SetExternalTs(ts.0))),
        };
        Ok(Step::Reply(reply))
    }

    fn store(&self, id: StoreId) -> Result<&Store, Error> {
        self.state.stores.get(&id).ok_or(Error::StoreNotFound { store: id })
    }

    /// Returns the store unless it is unknown or a tombstone.
    pub(super) fn live_store(&self, id: StoreId) -> Result<&Store, Error> {
        let store = self.store(id)?;
        if is_tombstone(store) {
            Err(Error::StoreTombstone { store: id })
        } else {
            Ok(store)
        }
    }

    fn view(&self, now: MonoTime, store: &Store) -> StoreView {
        let id = StoreId(store.id);
        let mut view = self
            .heartbeats
            .view(now, store, self.regions.load(id), self.settings.down_after());
        if self.state.withholds_address(store) {
            view.store.address.clear();
            view.store.peer_address.clear();
            view.store.status_address.clear();
        }
        view
    }

    fn listed_stores(&self) -> impl Iterator<Item = &Store> {
        let is_hidden = |id| self.state.scheduling.store(StoreId(id)).is_some_and(|store| store.is_hidden);
        self.state.stores.values().filter(move |store| !is_hidden(store.id))
    }

    pub(super) fn is_up(&self, now: MonoTime, store: StoreId) -> bool {
        self.heartbeats.liveness(now, store, self.settings.down_after()) == Liveness::Up
    }

    /// Replicates a store's new mark. If the proposal fails, the next heartbeat repeats it.
    fn maybe_record_mark(&mut self, id: StoreId, mark: Option<LogMark>, effects: &mut Effects<T>) {
        let is_new = |known: &Store| mark.is_some_and(|mark| is_later(mark, known.ferrite_log_mark));
        if self.live_store(id).is_ok_and(is_new) {
            let store = Some(Store {
                id: id.0,
                ferrite_log_mark: mark,
                ..Store::default()
            });
            self.propose(Command::PutStore(record::PutStore { store }), None, effects);
        }
    }

    fn on_store_heartbeat(&mut self, now: MonoTime, wall: WallTime, mut stats: StoreStats) -> Result<Reply, Error> {
        let store = StoreId(stats.store_id);
        if upgrade::is_older_than(self.live_store(store)?, ClusterLevel::OLDEST) {
            // It was cut off or paused while the cluster was upgraded, and so has not registered again.
            let reason = upgrade::too_old(&format!("store {store}"), self.state.level);
            return Err(Error::Invalid { reason });
        }
        stats
            .ferrite_links
            .retain(|link| self.live_store(StoreId(link.store_id)).is_ok());
        stats.ferrite_links.truncate(self.state.stores.len());
        // Regions may be waiting for a store that is new, was disconnected, has restarted, or had reached its rate limit.
        let has_restarted = !stats.is_busy && self.heartbeats.last(store).is_some_and(|last| last.stats.is_busy);
        self.reports_due |= !self.is_up(now, store) || has_restarted || self.pacing.was_busy(now, store);
        let left = self.regions.take_left(store);
        self.heartbeats.put(now, wall, stats, self.regions.load(store), left);
        self.fleet.invalidate();
        Ok(Reply::StoreLimits(self.store_limits(store)))
    }

    fn store_limits(&self, store: StoreId) -> StoreLimits {
        let limit = |store| {
            self.state
                .scheduling
                .arriving_max(store)
                .unwrap_or(self.settings.arriving_max) as u32
        };
        let living = self.state.stores.iter().filter(|(_, store)| !is_tombstone(store));
        StoreLimits {
            own: limit(store),
            max: living.map(|(id, _)| limit(*id)).max().unwrap_or(0),
        }
    }

    fn scan(&self, ranges: &[KeyRange], limit: usize, no_gaps: bool) -> Result<Reply, Error> {
        check_ascending(ranges)?;
        let mut found: Vec<Arc<RegionInfo>> = Vec::new();
        for range in ranges {
            let mut next = Some(&range.start); // first key not yet covered, if any is left
            for info in self.regions.scan(range, usize::MAX) {
                if found.len() >= limit {
                    return Ok(Reply::Scanned(found));
                }
                if no_gaps && next.is_none_or(|next| info.region.start_key > *next) {
                    return Err(Error::Gap);
                }
                next = Some(&info.region.end_key).filter(|end| !end.is_empty());
                if found.last().is_none_or(|last| last.id() != info.id()) {
                    found.push(info.clone());
                }
            }
            let covered = next.is_none_or(|next| !range.end.is_empty() && *next >= range.end);
            if no_gaps && !covered && found.len() < limit {
                return Err(Error::Gap);
            }
        }
        Ok(Reply::Scanned(found))
    }
}

/// Checks that the ranges are well formed, ascending and disjoint.
fn check_ascending(ranges: &[KeyRange]) -> Result<(), Error> {
    let is_empty = |range: &KeyRange| !range.end.is_empty() && range.start > range.end;
    let overlaps = |pair: &[KeyRange]| pair[0].end.is_empty() || pair[0].end > pair[1].start;
    if ranges.iter().any(is_empty) || ranges.windows(2).any(overlaps) {
        return Err(Error::Invalid {
            reason: "key ranges must be ascending and must not overlap".to_owned(),
        });
    }
    Ok(())
}
