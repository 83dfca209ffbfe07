//! Server failures as the worker threads observe them. The control plane combines them with its own probes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::MonoTime;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The shortest time between two reconnects after `READONLY`. An address that really is a replica must not cause a storm of them.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// How often a new connection checks whether the absent subscribers are back.
const SUBSCRIBERS_POLL: Duration = Duration::from_millis(5);

/// The health of one server, shared by all threads.
#[derive(Debug, Default)]
pub struct Health {
    failures: AtomicU32,
    /// A request was answered since the last probe.
    has_replied: AtomicBool,
    is_down: AtomicBool,
    /// When all connections were last declared stale, or 0.
    epoch: AtomicU64,
    /// The subscribers on all threads that have yet to subscribe on this server.
    absent_subscribers: AtomicUsize,
    /// Notifies those subscribers that a connection has reached the server.
    pub reached: Notify,
}

impl Health {
    /// Records a failed connection or request.
    pub fn failed(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a reply. It writes only if a value changes.
    pub fn succeeded(&self) {
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.store(0, Ordering::Relaxed);
        }
        if !self.has_replied.load(Ordering::Relaxed) {
            self.has_replied.store(true, Ordering::Relaxed);
        }
    }

    /// Records the outcome of a probe. A server that looks down to probes but still answers requests is not down.
    pub fn probed(&self, looks_down: bool) {
        let has_replied = self.has_replied.swap(false, Ordering::Relaxed);
        self.is_down.store(looks_down && !has_replied, Ordering::Relaxed);
    }

    /// Returns true if requests for the server must fail at once.
    #[inline]
    pub fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// Makes all threads replace their connections to the server, unless that happened within the last second. Returns true if it
    /// does.
    pub fn reconnect(&self, now: MonoTime) -> bool {
        let next = |last| (last == 0 || now.since(MonoTime(last)) >= RECONNECT_INTERVAL).then_some(now.0);
        self.epoch.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }

    /// Changes with each [`Health::reconnect`]. A connection from another epoch takes no new requests.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Counts a subscriber that has yet to subscribe on this server.
    pub fn add_absent_subscriber(&self) {
        self.absent_subscribers.fetch_add(1, Ordering::Relaxed);
    }

    /// Reverts [`Health::add_absent_subscriber`].
    pub fn remove_absent_subscriber(&self) {
        self.absent_subscribers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns true if a message on this server would miss a subscriber.
    pub fn has_absent_subscribers(&self) -> bool {
        self.absent_subscribers.load(Ordering::Relaxed) > 0
    }

    /// Has the absent subscribers reconnect, and waits for them for at most `limit`. A new connection calls this before its first
    /// request, which may publish a message.
    pub async fn wait_for_subscribers(&self, limit: Duration) {
        if !self.has_absent_subscribers() {
            return;
        }
        let returned = async {
            while self.has_absent_subscribers() {
                self.reached.notify_waiters();
                tokio::time::sleep(SUBSCRIBERS_POLL).await;
            }
        };
        let _returned_or_elapsed = tokio::time::timeout(limit, returned).await;
    }

    /// Returns the number of failures since the last reply.
    pub fn failures(&self) -> u32 {
        self.failures.load(Ordering::Relaxed)
    }
}

/// The health of all servers of a pool, by address. A worker thread locks it only when it first sees a server.
#[derive(Debug, Default)]
pub struct HealthTable(Mutex<BTreeMap<String, Arc<Health>>>);

impl HealthTable {
    /// Returns the health of the server at `addr`.
    pub fn of(&self, addr: &str) -> Arc<Health> {
        Arc::clone(self.0.lock().entry(addr.into()).or_default())
    }

    /// Clears the down state of servers for which `is_probed` is false, because only a probe could clear it later.
    pub fn forget_unprobed(&self, is_probed: impl Fn(&str) -> bool) {
        let servers = self.0.lock();
        let unprobed = servers.iter().filter(|(addr, health)| health.is_down() && !is_probed(addr));
        unprobed.for_each(|(_, health)| health.probed(false));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_answers_requests_is_not_down() {
        let health = Health::default();
        health.succeeded();
        health.probed(true);
        assert!(!health.is_down());
        health.probed(true);
        assert!(health.is_down());
        health.probed(false);
        assert!(!health.is_down());
    }

    #[test]
    fn reconnects_are_rate_limited() {
        let (health, start) = (Health::default(), MonoTime(1));
        assert!(health.reconnect(start));
        let epoch = health.epoch();
        assert!(!health.reconnect(start + RECONNECT_INTERVAL / 2) && health.epoch() == epoch);
        assert!(health.reconnect(start + RECONNECT_INTERVAL) && health.epoch() != epoch);
    }
}
