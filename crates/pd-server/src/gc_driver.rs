//! The GC driver, which runs on the PD leader. [`pd::gc`] explains safe points and scopes.
//!
//! The driver advances txn safe points by age, unless a client controls the scope. After any advance, it resolves all older locks
//! of that scope, as a client would. It then advances the GC safe point, below which stores remove versions. It does not rely on
//! clients for this: an unresolved lock would be rolled back once the commit record of its primary key is gone.

mod ranges;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail};
use base::{MonoTime, Ts, runtime};
use client::{Api, ClientOptions, ErrorCode, GcPolicy, KeyRange, Keyspace, TlsOptions, TxnClient};
use pd::gc::{Gc, GcStates, Scope, life_time};
use pd::{ClusterRequest, GcRequest, Handle, Liveness, Reply, Request};
use proto::ferrite_raft as wire;
use tls::Dialer;
use tracing::{info, warn};
use txn::gc::SafePoints;

use crate::service::{ask, gc_states};

/// The interval between checks for an advanced txn safe point.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The initial backoff after a failure, which then doubles. One unavailable region fails every lock scan.
const PAUSE: Duration = Duration::from_secs(10);
/// The bounds on the interval between advances by age. Versions should not live much longer than required, but lock scans and GC
/// should not be a noticeable load.
const AGING_MIN: Duration = Duration::from_secs(1);
const AGING_MAX: Duration = Duration::from_secs(3600);
/// The keyspaces that one request ages, which bounds its time on PD's thread.
const AGED_MAX: usize = 512;
/// The timeout of each step of a lock scan.
const DEADLINE: Duration = Duration::from_secs(60);

/// How to connect to the local PD member as a client.
#[derive(Clone)]
pub struct LocalPdEndpoint {
    pub address: String,
    pub tls: Option<TlsOptions>,
}

/// Advances the safe points until aborted. `life` is the retention of old versions. Zero leaves the txn safe point to clients.
pub async fn run(handle: Handle, reach: LocalPdEndpoint, life: Duration) {
    let mut collector = Collector {
        handle,
        reach,
        life,
        aging: MonoTime::now(),
        last_round: None,
        clients: Vec::new(),
    };
    let mut pause = PAUSE;
    loop {
        match collector.run_round().await {
            Ok(moved) => {
                if let Some((safe_point, locks)) = moved {
                    info!(safe_point = safe_point.0, locks, "advanced the GC safe point");
                }
                pause = PAUSE;
                runtime::sleep(POLL_EVERY).await;
            }
            Err(error) => {
                warn!(error = format!("{error:#}"), "failed to advance the GC safe point");
                collector.back_off(pause).await;
                pause = (pause * 2).min(AGING_MAX);
            }
        }
    }
}

struct Collector {
    handle: Handle,
    reach: LocalPdEndpoint,
    life: Duration,
    /// When the txn safe point is next advanced by age.
    aging: MonoTime,
    /// When the keyspaces with their own life times were last considered.
    last_round: Option<MonoTime>,
    clients: Vec<TxnClient>,
}

impl Collector {
    /// Waits for `pause`, or until a client or an operator has advanced a txn safe point.
    async fn back_off(&self, pause: Duration) {
        let (until, before) = (MonoTime::now() + pause, self.txn_safe_points().await);
        while MonoTime::now() < until && self.txn_safe_points().await == before {
            runtime::sleep(POLL_EVERY).await;
        }
    }

    async fn txn_safe_points(&self) -> Option<Vec<Ts>> {
        let states = gc_states(&self.handle).await.ok()?;
        Some(states.scopes().map(|(_, gc)| gc.txn_safe_point).collect())
    }

    /// Returns the highest GC safe point that moved, and the number of locks that were resolved.
    async fn run_round(&mut self) -> anyhow::Result<Option<(Ts, usize)>> {
        let mut states = match gc_states(&self.handle).await {
            Err(pd::Error::NotBootstrapped | pd::Error::NotLeader) => return Ok(None),
            states => states?,
        };
        let is_aging_due = MonoTime::now() >= self.aging;
        let own_lives = self.take_due_life_times();
        if !is_aging_due && own_lives.is_empty() && states.scopes().all(|(_, gc)| gc.txn_safe_point <= gc.gc_safe_point) {
            return Ok(None);
        }
        let Reply::Timestamps { last: now, .. } = ask(&self.handle, Request::Tso { count: 1 }).await? else {
            bail!("unexpected reply type");
        };
        // The shared scope comes first, because the others follow it.
        if is_aging_due {
            self.age(None, now).await?;
        }
        self.age_keyspaces(now).await?;
        self.age_by_own_life_times(own_lives, &states, now).await?;
        if is_aging_due {
            self.aging = MonoTime::now() + aging_interval(self.life);
        }
        states = gc_states(&self.handle).await?;
        // Transactions can still start below a txn safe point that is slightly ahead of the TSO.
        let due = states
            .scopes()
            .filter(|(_, gc)| gc.gc_safe_point < gc.txn_safe_point && gc.txn_safe_point <= now);
        let due: Vec<_> = due.map(|(scope, gc)| (scope, gc.txn_safe_point)).collect();
        let Some(up_to) = due.iter().map(|(_, target)| *target).max() else {
            return Ok(None);
        };
        let locks = self.resolve_locks(up_to, &states, &due).await?;
        self.advance_gc_safe_points(due).await?;
        Ok(Some((up_to, locks)))
    }

    async fn age(&self, scope: Scope, now: Ts) -> Result<(), pd::Error> {
        let life = pd::backups::gc_life_time(&*crate::backups::read(&self.handle).await?, self.life);
        ask(&self.handle, Request::Gc(GcRequest::Age { scope, now, life }))
            .await
            .map(drop)
    }

    async fn age_keyspaces(&self, now: Ts) -> Result<(), pd::Error> {
        self.age_together(&self.keyspaces_to_age().await?, now).await?;
        for id in self.keyspaces_to_age().await? {
            self.age(Some(id), now).await?;
        }
        Ok(())
    }

    async fn age_together(&self, ids: &[u32], now: Ts) -> Result<(), pd::Error> {
        for chunk in ids.chunks(AGED_MAX) {
            let ids = chunk.to_vec();
            ask(&self.handle, Request::Gc(GcRequest::AgeKeyspaces { ids, now })).await?;
        }
        Ok(())
    }

    /// Returns the keyspaces that must age now, by their own life time.
    fn take_due_life_times(&mut self) -> BTreeMap<Duration, Vec<u32>> {
        let (now, policy, mut due) = (
            MonoTime::now(),
            self.handle.status().tenants.clone(),
            BTreeMap::<_, Vec<_>>::new(),
        );
        let last = self.last_round.replace(now);
        for id in policy.keyspaces.iter().map(|keyspace| keyspace.id) {
            if let Some(life) = life_time(&policy, Some(id))
                && last.is_none_or(|last| aging_period(life, last) < aging_period(life, now))
            {
                due.entry(life).or_default().push(id);
            }
        }
        due
    }

    async fn age_by_own_life_times(
        &self,
        due: BTreeMap<Duration, Vec<u32>>,
        before: &GcStates,
        now: Ts,
    ) -> Result<(), pd::Error> {
        for ids in due.values() {
            self.age_together(ids, now).await?;
        }
        // A keyspace that a client or a TiDB holds back needs a command of its own.
        let after = gc_states(&self.handle).await?;
        for scope in Vec::from_iter(due.into_values().flatten().map(Some)) {
            if after.of(scope).txn_safe_point == before.of(scope).txn_safe_point {
                self.age(scope, now).await?;
            }
        }
        Ok(())
    }

    /// Returns the keyspaces that follow the shared scope and are behind it, or have a takeover or a pin that may have expired.
    async fn keyspaces_to_age(&self) -> Result<Vec<u32>, pd::Error> {
        let GcStates { shared, keyspaces, .. } = gc_states(&self.handle).await?;
        let may_change = |gc: &Gc| {
            gc.txn_safe_point < shared.txn_safe_point || gc.client_until_seconds.is_some() || gc.pins().next().is_some()
        };
        let policy = self.handle.status().tenants.clone();
        let due = keyspaces
            .iter()
            .filter(|(id, gc)| may_change(gc) && life_time(&policy, Some(**id)).is_none());
        Ok(due.map(|(id, _)| *id).collect())
    }

    /// Scopes with the same target advance in one step, so stores never need the safe points of those that follow the shared one.
    async fn advance_gc_safe_points(&self, due: Vec<(Scope, Ts)>) -> Result<(), pd::Error> {
        let mut by_target = BTreeMap::<Ts, Vec<Scope>>::new();
        due.into_iter()
            .for_each(|(scope, target)| by_target.entry(target).or_default().push(scope));
        for (target, scopes) in by_target {
            // The shared scope is the first, if it is among them.
            let (scope, more) = (scopes[0], scopes[1..].iter().flatten().copied().collect());
            let request = GcRequest::AdvanceGcSafePoints { scope, more, target };
            ask(&self.handle, Request::Gc(request)).await?;
        }
        Ok(())
    }

    /// Resolves the locks up to `up_to` that are at or below the txn safe point of their scope. Returns their number.
    async fn resolve_locks(&mut self, up_to: Ts, states: &GcStates, due: &[(Scope, Ts)]) -> anyhow::Result<usize> {
        if self.clients.is_empty() {
            self.clients = connect(&self.reach).await.context("connect to the local PD member")?;
        }
        let safe_points = SafePoints::from(wire::SafePoints {
            shared: states.shared.txn_safe_point.0,
            keyspaces: states.keyspaces.iter().map(|(id, gc)| (*id, gc.txn_safe_point.0)).collect(),
            journal_floor: None,
        });
        let mut ranges = self.ranges_to_scan(up_to).await?;
        // A short life time must not make every round scan the regions of all other keyspaces.
        if let Some(ids) = Option::<Vec<u32>>::from_iter(due.iter().map(|(scope, _)| *scope)) {
            ranges = ranges::within_keyspaces(&ranges, &ids);
        }
        let policy = Policy { safe_points, ranges };
        let mut locks = 0;
        for client in &self.clients {
            locks += match client.resolve_locks_for_gc(up_to, &policy).await {
                Err(error) if has_no_such_keys(&error) => 0,
                resolved => resolved.context("resolve old locks")?,
            };
        }
        Ok(locks)
    }

    async fn ranges_to_scan(&self, up_to: Ts) -> anyhow::Result<Vec<KeyRange>> {
        let Reply::Stores(views) = ask(&self.handle, ClusterRequest::AllStores).await? else {
            bail!("unexpected reply type");
        };
        let up = views.into_iter().filter(|view| view.liveness == Liveness::Up);
        let stores: Vec<_> = up.map(|view| view.store).collect();
        let dialer = Dialer::new(self.reach.tls.as_ref())?.for_peer();
        Ok(client::ranges_to_scan(&dialer, self.handle.cluster().0, &stores, up_to).await)
    }
}

#[derive(Default)]
struct Policy {
    /// The txn safe points.
    safe_points: SafePoints,
    ranges: Vec<KeyRange>,
}

impl GcPolicy for Policy {
    fn safe_point(&self, key: &[u8]) -> Ts {
        self.safe_points.of(&base::codec::encode_bytes(key))
    }

    fn ranges(&self) -> Vec<KeyRange> {
        self.ranges.clone()
    }

    /// Skips contradictory locks, which a client can write and which must not stop GC. A store's own failure must stop it.
    fn may_skip(&self, start_ts: Ts, error: &client::Error) -> bool {
        use client::Error::{Aborted, Refused, RolledBack};
        let is_store_failure = error.last_code() == Some(ErrorCode::StoreFailure);
        let is_malformed = matches!(error, Aborted { .. } | Refused { .. } | RolledBack { .. }) && !is_store_failure;
        if is_malformed {
            warn!(
                start_ts = start_ts.0,
                error = %base::log::chain(error),
                "GC skipped the locks of a malformed transaction; see `ferrite ctl debug locks`"
            );
        }
        is_malformed
    }
}

fn aging_interval(life: Duration) -> Duration {
    (life / 10).clamp(AGING_MIN, AGING_MAX)
}

/// Numbers the intervals in which a life time ages once. Their lengths are powers of two, so that all life times share the rounds
/// of the shortest one.
fn aging_period(life: Duration, time: MonoTime) -> u64 {
    time.since(MonoTime(0)).as_secs() >> aging_interval(life).as_secs().ilog2()
}

/// Connects one client for API V2 and one for API V1. Any keyspace will do for V2, because lock scans use complete keys. Only the
/// stores know which API is in use, and this process may not run one.
async fn connect(reach: &LocalPdEndpoint) -> Result<Vec<TxnClient>, client::Error> {
    let mut clients = Vec::new();
    for api in [Api::V2(Keyspace::Id(0)), Api::V1] {
        let options = ClientOptions {
            api,
            deadline: DEADLINE,
            tls: reach.tls.clone(),
            ..ClientOptions::default()
        };
        let client = TxnClient::connect(&[&reach.address], options).await?;
        client.pd().allow_store_relays();
        clients.push(client);
    }
    Ok(clients)
}

/// Returns true if the stores rejected the request because they have no keys of the client's API version.
fn has_no_such_keys(error: &client::Error) -> bool {
    matches!(
        error.last_code(),
        Some(ErrorCode::ApiVersionMismatch | ErrorCode::NoTransactions)
    )
}

#[cfg(test)]
mod tests {
    use engine::kv;
    use storage::call::OpKind;
    use storage::error::{WireError, of_raw, of_region, of_transaction};
    use storage::{raw, txn as transaction};

    use super::*;

    /// Returns the error that a client reports for a store's response.
    fn received(error: WireError) -> client::Error {
        let message = match error {
            WireError::Text(text) => text,
            WireError::Key(error) => error.abort,
            other => panic!("expected an error text, got {other:?}"),
        };
        client::Error::from_store(&message)
    }

    #[test]
    fn store_errors_decode_to_their_kinds() {
        use txn::Error as E;
        let (start_ts, key) = (Ts(10), || txn::Key::from_user(b"k"));
        let dir = "data".to_owned();
        let cases = [
            (E::PessimisticLockNotFound { start_ts, key: key() }, ErrorCode::LockLost),
            (E::PessimisticLockRolledBack { start_ts, key: key() }, ErrorCode::LockLost),
            (E::LockKindMismatch { start_ts, key: key() }, ErrorCode::LockLost),
            (
                E::BelowSafePoint {
                    ts: start_ts,
                    safe_point: Ts(20),
                },
                ErrorCode::BelowSafePoint,
            ),
            (E::Corrupt { what: "lock" }, ErrorCode::StoreFailure),
            (E::Engine(engine::Error::DiskFull { dir }), ErrorCode::StoreFailure),
            (E::Invalid { reason: "no keys" }, ErrorCode::Other),
            (
                E::TsTooLarge {
                    ts: start_ts,
                    limit: Ts(5),
                },
                ErrorCode::Other,
            ),
        ];
        for (error, kind) in cases {
            let error = received(of_transaction(error.into()));
            assert_eq!(error.last_code(), Some(kind), "{error}");
            assert_eq!(
                Policy::default().may_skip(start_ts, &error),
                kind != ErrorCode::StoreFailure,
                "{error}"
            );
        }
        let (store, request) = ("V1", 2);
        let cases = [
            (
                of_raw(raw::Error::ApiVersion { store, request }),
                ErrorCode::ApiVersionMismatch,
            ),
            (
                of_transaction(transaction::Error::ApiVersion { store, request }),
                ErrorCode::ApiVersionMismatch,
            ),
            (of_transaction(transaction::Error::NoTransactions), ErrorCode::NoTransactions),
            (of_region(kv::Error::Deadline, OpKind::Swap), ErrorCode::Undetermined),
        ];
        for (error, kind) in cases {
            let error = received(error);
            assert_eq!(error.last_code(), Some(kind), "{error}");
            assert_eq!(has_no_such_keys(&error), kind != ErrorCode::Undetermined, "{error}");
        }
    }
}
