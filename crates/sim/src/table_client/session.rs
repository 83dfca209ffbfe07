//! [`Session`]: routes the requests of a table client to regions, and retries them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use engine::kv;

use super::message::{Pairs, TableAction, TableError, TableRequest};
use super::table::Table;
use crate::message::Message;
use crate::network::Node;
use crate::placement::true_wall;
use crate::rng::Rng;
use crate::routes::{self, Route, Routes};
use crate::txn_client::program::Port;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
/// GC's driver assumes that a timestamp arrives within this time or never.
const PD_TIMEOUT: Duration = Duration::from_millis(500);
/// The share of reads that go to a random replica, so that a difference in any of them shows.
const REPLICA_READS: f64 = 0.5;

/// The end of a range of rows whose region receives the request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum End {
    First,
    Last,
}

/// The replicas that may serve a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Leader,
    Replica,
    /// Also as a stale read.
    Stale,
}

/// A successful request.
pub struct Served {
    /// The requested rows that are in the region.
    pub rows: Range<usize>,
    pub pairs: Pairs,
}

/// A failed request.
#[derive(PartialEq, Eq)]
pub enum Failed {
    NotApplied,
    MaybeApplied,
    /// The read's timestamp is no longer readable.
    BrokenHistory,
}

pub struct Session {
    pub table: Table,
    pub port: Port,
    routes: Routes,
    rng: Rng,
    /// Consecutive failures.
    failures: u32,
}

impl Session {
    pub fn new(table: Table, port: Port, rng: Rng) -> Session {
        Session {
            table,
            port,
            routes: Routes::default(),
            rng,
            failures: 0,
        }
    }

    /// The stores' wall clock.
    pub fn wall_seconds(&self) -> u64 {
        true_wall(self.port.now()).seconds()
    }

    pub async fn timestamp(&mut self) -> Ts {
        loop {
            let request = |id| Message::AskTimestamp { id };
            if let Some(Message::Timestamp { ts, .. }) = self.port.ask(Node::Pd, PD_TIMEOUT, request).await {
                return ts;
            }
        }
    }

    /// Sends a request to each region of `rows` in turn, until it succeeds there.
    pub async fn write(&mut self, mut rows: Range<usize>, action: impl Fn(&Range<usize>) -> TableAction) {
        while !rows.is_empty() {
            let served = self.call(&rows, End::First, Access::Leader, &action).await;
            rows.start = served.expect("only reads fail at a break").rows.end;
        }
    }

    /// Repeats [`Session::attempt`] until it succeeds. Returns `None` if a break in history prevents the read.
    pub async fn call(
        &mut self,
        rows: &Range<usize>,
        end: End,
        access: Access,
        action: impl Fn(&Range<usize>) -> TableAction,
    ) -> Option<Served> {
        loop {
            match self.attempt(rows, end, access, &action).await {
                Ok(served) => return Some(served),
                Err(Failed::BrokenHistory) => return None,
                Err(Failed::NotApplied | Failed::MaybeApplied) => {}
            }
        }
    }

    /// Sends one request to the region at an end of `rows`. `action` is given the rows in that region. A failure returns after a
    /// backoff.
    pub async fn attempt(
        &mut self,
        rows: &Range<usize>,
        end: End,
        access: Access,
        action: impl Fn(&Range<usize>) -> TableAction,
    ) -> Result<Served, Failed> {
        let route = self.locate(if end == End::First { rows.start } else { rows.end - 1 }).await;
        let is_inside = |row: &usize| route.contains(&self.table.region_key(*row));
        let rows = match end {
            End::First => rows.start..rows.start + rows.clone().take_while(is_inside).count(),
            End::Last => rows.end - rows.clone().rev().take_while(is_inside).count()..rows.end,
        };
        match self.send(&route, access, action(&rows)).await {
            Ok(pairs) => {
                self.failures = 0;
                Ok(Served { rows, pairs })
            }
            Err(failed) => {
                self.back_off().await;
                Err(failed)
            }
        }
    }

    async fn send(&mut self, route: &Route, access: Access, action: TableAction) -> Result<Pairs, Failed> {
        let is_replica_read = access != Access::Leader && self.rng.chance(REPLICA_READS);
        let is_stale_read = is_replica_read && access == Access::Stale && self.rng.chance(0.3);
        let peer = if is_replica_read {
            *self.rng.pick(&route.meta.peers)
        } else {
            route.peer
        };
        let ctx = routes::context(route, &peer, is_replica_read && !is_stale_read);
        let deadline = self.port.now() + REQUEST_TIMEOUT;
        let request = |id| {
            Message::TableRequest(Box::new(TableRequest {
                id,
                ctx,
                is_stale_read,
                deadline,
                action,
            }))
        };
        let response = self.port.ask(Node::Store(peer.store_id), REQUEST_TIMEOUT, request).await;
        let Some(Message::TableResponse(response)) = response else {
            if !is_replica_read {
                self.routes.on_timeout(route);
            }
            return Err(Failed::MaybeApplied);
        };
        response.result.map_err(|error| match error {
            TableError::Region(error) => {
                let failed = match error {
                    kv::Error::StaleCommand | kv::Error::Deadline | kv::Error::Shutdown => Failed::MaybeApplied,
                    _ => Failed::NotApplied,
                };
                self.routes.on_region_error(route, error);
                failed
            }
            TableError::BrokenHistory => Failed::BrokenHistory,
            TableError::Unexpected(error) => {
                self.port
                    .report_violation(format!("store {} failed a valid request: {error}", peer.store_id));
                Failed::MaybeApplied
            }
        })
    }

    async fn locate(&mut self, row: usize) -> Arc<Route> {
        let key = self.table.region_key(row);
        loop {
            if let Some(route) = self.routes.find(&key) {
                return route;
            }
            let request = |_| Message::Locate { key: key.clone() };
            if let Some(Message::Located { region, leader }) = self.port.ask(Node::Pd, PD_TIMEOUT, request).await
                && let Some(route) = self.routes.learn(region, Some(leader))
                && route.contains(&key)
            {
                return route;
            }
            self.back_off().await;
        }
    }

    async fn back_off(&mut self) {
        let pause = Duration::from_millis(2 << self.failures.min(6)).mul_f64(0.5 + self.rng.unit());
        self.failures += 1;
        self.port.sleep(pause).await;
    }
}
