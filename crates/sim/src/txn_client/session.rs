//! [`Session`]: routes a program's requests. It finds the region, sends the request to its leader, updates the cache after region
//! errors, and retries until its deadline. Every transactional request is idempotent, so a lost response only costs time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use bytes::Bytes;
use client::routing::Retry;
use proto::metapb::Region;
use txn::Key;
use txn::mvcc::Isolation;

use super::gc::{self, Pin, Pins};
use super::program::{Port, join_all};
use crate::client::Timeouts;
use crate::message::{Message, ReadMode, TxnAction, TxnReply, TxnRequest, TxnResult};
use crate::network::Node;
use crate::rng::Rng;
use crate::routes::{self, AFTER_TIMEOUT, Route, Routes, Step};

/// The share of reads that are replica reads. An equal share are stale reads.
const REPLICA_READS: f64 = 0.1;

/// Why a request failed.
#[derive(Clone, Debug)]
pub enum CallError {
    /// The deadline passed. The request may have taken effect, or may still do so.
    TimedOut(String),
    /// The store rejected the request.
    Rejected(Arc<txn::Error>),
}

pub type CallResult<T> = Result<T, CallError>;

struct Inner {
    rng: RefCell<Rng>,
    routes: RefCell<Routes>,
    timeouts: Timeouts,
    pins: Pins,
    /// The latest timestamp that was pinned, and when.
    last_held: Cell<Option<(Ts, MonoTime)>>,
}

/// A client's routing state, shared by all its programs. Each clone has its own deadline.
#[derive(Clone)]
pub struct Session {
    pub port: Port,
    inner: Rc<Inner>,
    deadline: MonoTime,
    /// Protects the timestamp of the session's transaction from GC.
    pin: Option<Rc<Pin>>,
}

/// The keys of one request, and its result.
pub struct RegionResponse {
    pub keys: Vec<Key>,
    /// The region that responded.
    pub route: Arc<Route>,
    pub result: TxnResult,
}

impl Session {
    pub fn new(port: Port, rng: Rng, timeouts: Timeouts, cached_regions: &[Region], pins: Pins) -> Session {
        let inner = Inner {
            rng: RefCell::new(rng),
            routes: RefCell::new(Routes::new(cached_regions)),
            timeouts,
            pins,
            last_held: Cell::default(),
        };
        Session {
            deadline: port.now(),
            port,
            inner: Rc::new(inner),
            pin: None,
        }
    }

    /// Replaces the region cache with these regions.
    pub fn set_cached_regions(&self, cached_regions: &[Region]) {
        *self.inner.routes.borrow_mut() = Routes::new(cached_regions);
    }

    /// Returns a clone with a new deadline.
    pub fn with_new_deadline(&self) -> Session {
        Session {
            deadline: self.port.now() + self.inner.timeouts.operation,
            ..self.clone()
        }
    }

    /// Protects the snapshot at `ts` from GC for as long as this session or a clone of it exists.
    pub fn hold(&mut self, ts: Ts) {
        self.pin = Some(self.inner.pins.hold(ts, &self.port));
        self.inner.last_held.set(Some((ts, self.port.now())));
    }

    /// The timestamp of the client's previous transaction, if GC cannot have passed it.
    pub fn previous_timestamp(&self) -> Option<Ts> {
        let (ts, held_at) = self.inner.last_held.get()?;
        (self.port.now().since(held_at) < gc::LINGER).then_some(ts)
    }

    /// Runs one GC round for these stores.
    pub async fn collect(self, stores: Vec<u64>) {
        let pins = self.inner.pins.clone();
        gc::round(self, pins, stores).await;
    }

    pub fn draw<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        draw(&mut self.inner.rng.borrow_mut())
    }

    /// Waits with exponential backoff. Fails once the deadline has passed.
    pub async fn back_off(&self, failures: u32, reason: &str) -> CallResult<()> {
        if self.port.now() >= self.deadline {
            return Err(CallError::TimedOut(reason.to_owned()));
        }
        let factor = self.draw(|rng| 0.5 + rng.unit());
        let wait = Duration::from_millis(5 << failures.min(5)).mul_f64(factor);
        self.port.sleep(wait).await;
        Ok(())
    }

    pub async fn pause(&self, mean: Duration) {
        if !mean.is_zero() {
            let span = self.draw(|rng| rng.exponential(mean));
            self.port.sleep(span).await;
        }
    }

    /// Returns a timestamp that PD allocated after this call started.
    pub async fn timestamp(&self) -> CallResult<Ts> {
        let mut failures = 0;
        loop {
            let ask = |id| Message::AskTimestamp { id };
            if let Some(Message::Timestamp { ts, .. }) = self.port.ask(Node::Pd, Duration::from_millis(500), ask).await {
                return Ok(ts);
            }
            failures += 1;
            self.back_off(failures, "no timestamp in time").await?;
        }
    }

    /// Sends a request to the region of one key.
    pub async fn call(&self, key: &Key, action: impl Fn() -> TxnAction) -> CallResult<TxnReply> {
        Ok(self.call_region(key, action).await?.0)
    }

    /// Like [`Session::call`], and also returns the first key of the next region, if there is one.
    pub async fn call_region(&self, key: &Key, action: impl Fn() -> TxnAction) -> CallResult<(TxnReply, Option<Key>)> {
        let answers = self.call_all(vec![key.clone()], |_, _| action()).await?;
        let answer = answers.into_iter().next().expect("one key makes one request");
        let end = &answer.route.meta.end_key;
        let next = (!end.is_empty()).then(|| first_key_from(end));
        Ok((answer.result.map_err(CallError::Rejected)?, next))
    }

    /// Sends requests to all regions of these keys concurrently, and retries until each returns something other than a region
    /// error. `action` receives the keys of one region, and whether they may have been sent before.
    pub async fn call_all(&self, keys: Vec<Key>, action: impl Fn(&[Key], bool) -> TxnAction) -> CallResult<Vec<RegionResponse>> {
        let (mut left, mut done, mut is_retry) = (keys, Vec::new(), false);
        let mut retry = Retry::new(self.deadline, self.draw(Rng::seed));
        loop {
            let groups = self.group(std::mem::take(&mut left)).await?;
            let attempts = groups.into_iter().map(|(route, keys)| {
                let action = action(&keys, is_retry);
                async move { (self.attempt(&route, action).await, keys, route) }
            });
            let mut again = None;
            for (attempt, keys, route) in join_all(attempts).await {
                match attempt {
                    Ok(result) => done.push(RegionResponse { keys, route, result }),
                    Err(reason) => {
                        left.extend(keys);
                        again = Some(reason);
                    }
                }
            }
            let Some((step, reason)) = again else { return Ok(done) };
            let wait = routes::wait(&mut retry, self.port.now(), step);
            self.port.sleep(wait.ok_or(CallError::TimedOut(reason))?).await;
            is_retry = true;
        }
    }

    /// Whether one region holds all these keys, as far as the client knows.
    pub fn is_one_region(&self, keys: &[Key]) -> bool {
        let routes = self.inner.routes.borrow();
        let id = |key: &Key| routes.find(key.encoded()).map(|route| route.id());
        keys.iter().all(|key| id(key).is_some() && id(key) == id(&keys[0]))
    }

    /// Groups keys by region.
    async fn group(&self, keys: Vec<Key>) -> CallResult<Vec<(Arc<Route>, Vec<Key>)>> {
        let mut groups: BTreeMap<RegionId, (Arc<Route>, Vec<Key>)> = BTreeMap::new();
        for key in keys {
            let route = self.find(&key).await?;
            let (_, group) = groups.entry(route.id()).or_insert_with(|| (route, Vec::new()));
            group.push(key);
        }
        Ok(groups.into_values().collect())
    }

    async fn find(&self, key: &Key) -> CallResult<Arc<Route>> {
        let mut failures = 0;
        loop {
            let known = self.inner.routes.borrow().find(key.encoded());
            let found = match known {
                Some(route) => Some(route),
                None => self.locate(key).await,
            };
            if let Some(route) = found {
                return Ok(route);
            }
            failures += 1;
            self.back_off(failures, "no region in time").await?;
        }
    }

    /// Looks up a key's region in PD. The response may belong to an earlier lookup.
    async fn locate(&self, key: &Key) -> Option<Arc<Route>> {
        let ask = |_| Message::Locate {
            key: key.encoded().clone(),
        };
        let Some(Message::Located { region, leader }) = self.port.ask(Node::Pd, Duration::from_millis(500), ask).await else {
            return None;
        };
        let learned = self.inner.routes.borrow_mut().learn(region, Some(leader));
        learned.filter(|route| route.contains(key.encoded()))
    }

    /// Makes one attempt. An error contains the retry step and the reason.
    async fn attempt(&self, route: &Route, action: TxnAction) -> Result<TxnResult, (Step, String)> {
        let isolation = match &action {
            TxnAction::Get { options, .. }
            | TxnAction::GetVersion { options, .. }
            | TxnAction::BatchGet { options, .. }
            | TxnAction::Scan { options, .. } => Some(options.isolation),
            _ => None,
        };
        let read_mode = match self.draw(|rng| rng.unit()) {
            draw if isolation.is_some() && draw < REPLICA_READS => ReadMode::Replica,
            draw if isolation == Some(Isolation::Snapshot) && draw < 2.0 * REPLICA_READS => ReadMode::Stale,
            _ => ReadMode::Leader,
        };
        let peer = match read_mode {
            ReadMode::Leader => route.peer,
            ReadMode::Replica | ReadMode::Stale => self.draw(|rng| *rng.pick(&route.meta.peers)),
        };
        let node = Node::Store(peer.store_id);
        let ctx = routes::context(route, &peer, read_mode == ReadMode::Replica);
        let ask = |id| {
            Message::TxnRequest(TxnRequest {
                id,
                ctx,
                action,
                read_mode,
            })
        };
        let Some(Message::TxnResponse(response)) = self.port.ask(node, self.inner.timeouts.attempt, ask).await else {
            if !self.inner.timeouts.sticky && read_mode == ReadMode::Leader {
                self.inner.routes.borrow_mut().on_timeout(route);
            }
            return Err((AFTER_TIMEOUT, "the request timed out".into()));
        };
        match response.result {
            Err(error) => match &*error {
                txn::Error::Region { source, .. } => {
                    let step = self.inner.routes.borrow_mut().on_region_error(route, source.clone());
                    Err((step, source.to_string()))
                }
                _ => Ok(Err(error)),
            },
            Ok(reply) => Ok(Ok(reply)),
        }
    }
}

/// The first key whose encoding is at or after a region boundary, which may be any bytes.
fn first_key_from(boundary: &Bytes) -> Key {
    // The search is quadratic, so it skips the full groups of the encoding: eight bytes of the key, and a marker.
    let (mut prefix, mut rest) = (Vec::new(), &boundary[..]);
    while let Some(([group @ .., u8::MAX], after)) = rest.split_first_chunk::<9>() {
        prefix.extend_from_slice(group);
        rest = after;
    }
    let reaches = |user: &[u8]| Key::from_user(user).encoded()[..] >= *rest;
    let (bytes, greatest_suffix): (Vec<u8>, _) = ((0..=u8::MAX).collect(), vec![u8::MAX; rest.len()]);
    let mut user = Vec::new();
    while !reaches(&user) {
        let next = bytes.partition_point(|byte| !reaches(&[&user[..], &[*byte], &greatest_suffix].concat()));
        user.push(bytes[next]);
    }
    Key::from_user(&[prefix, user].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_boundary_has_a_first_key() {
        for user in [&b"am0.12345"[..], b"12345678", &[b'k'; limits::KEY_BYTES_MAX]] {
            let key = Key::from_user(user);
            assert_eq!(first_key_from(key.encoded()), key);
        }
        let cases: [(&[u8], &[u8]); 3] = [(b"b", b"b"), (b"b\0", b"b"), (b"12345678\xffab", b"12345678ab")];
        for (boundary, first) in cases {
            assert_eq!(first_key_from(&Bytes::from_static(boundary)), Key::from_user(first));
        }
    }
}
