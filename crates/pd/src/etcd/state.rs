//! The replicated part of the etcd store: its keys and leases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use proto::etcdserverpb::*;
use proto::ferrite_pd::etcd_command::Kind;
use proto::ferrite_pd::{EtcdCommand, EtcdState};
use proto::mvccpb::{Event, KeyValue, event::EventType};

use super::range::answer;
use super::store::{NEWEST, Store, weight};
use super::txn::check_key;
use super::{Changes, Error, EtcdRange, EtcdResponse, LIVE_BYTES_MAX, OVERHEAD, TTL_MAX, TTL_MIN, Watch, header};

/// A watch response ends at the first revision boundary after this many bytes of keys and values.
const EVENT_BYTES: usize = 1 << 20;

/// The keys and leases of the etcd store.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Etcd {
    pub(super) store: Store,
    leases: BTreeMap<i64, Lease>,
}

/// A lease and the keys that are deleted when it expires.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Lease {
    /// In seconds.
    pub ttl: i64,
    pub keys: BTreeSet<Bytes>,
}

/// Returns the bytes that a put adds to the store.
pub(super) fn put_weight(put: &PutRequest) -> usize {
    put.key.len() + put.value.len() + OVERHEAD
}

impl Etcd {
    pub fn revision(&self) -> i64 {
        self.store.revision()
    }

    pub fn leases(&self) -> &BTreeMap<i64, Lease> {
        &self.leases
    }

    /// Returns the size of the live pairs and the leases.
    pub fn live_bytes(&self) -> usize {
        self.store.live_bytes() + self.leases.len() * OVERHEAD
    }

    /// Returns the total size, including history.
    pub fn bytes(&self) -> usize {
        self.live_bytes() + self.store.past_bytes()
    }

    /// Applies one log command. A rejected command changes nothing.
    pub fn apply(&mut self, command: &EtcdCommand) -> Result<EtcdResponse, Error> {
        let answer = self.execute(command);
        self.store.finish();
        answer
    }

    fn execute(&mut self, command: &EtcdCommand) -> Result<EtcdResponse, Error> {
        match command.kind.as_ref().ok_or(Error::Unknown)? {
            Kind::Put(put) => {
                self.check_lease(put.lease)?;
                self.check_put(put)?;
                self.check_space(put_weight(put))?;
                Ok(EtcdResponse::Put(self.put(put)))
            }
            Kind::DeleteRange(delete) => Ok(EtcdResponse::DeleteRange(self.delete_range(delete))),
            Kind::Txn(txn) => self.txn(txn).map(EtcdResponse::Txn),
            Kind::Compact(CompactionRequest { revision, .. }) => {
                self.store.compact(*revision)?;
                let header = header(self.revision());
                Ok(EtcdResponse::Compact(CompactionResponse { header }))
            }
            Kind::Grant(lease) => self.grant(lease).map(EtcdResponse::Grant),
            Kind::Revoke(LeaseRevokeRequest { id }) => self.revoke(*id).map(EtcdResponse::Revoke),
        }
    }

    pub(super) fn check_space(&self, bytes: usize) -> Result<(), Error> {
        if self.live_bytes() + bytes > LIVE_BYTES_MAX {
            Err(Error::NoSpace)
        } else {
            Ok(())
        }
    }

    /// Validates a put against the state before the command.
    pub(super) fn check_put(&self, put: &PutRequest) -> Result<(), Error> {
        if (put.ignore_value || put.ignore_lease) && self.store.get(&put.key, NEWEST).is_none() {
            return Err(Error::KeyNotFound);
        }
        self.check_lease(put.lease)
    }

    fn check_lease(&self, lease: i64) -> Result<(), Error> {
        if lease != 0 && !self.leases.contains_key(&lease) {
            Err(Error::LeaseNotFound)
        } else {
            Ok(())
        }
    }

    pub(super) fn put(&mut self, put: &PutRequest) -> PutResponse {
        let before = self.store.get(&put.key, NEWEST).cloned().unwrap_or_default();
        let value = if put.ignore_value { &before.value } else { &put.value };
        let lease = if put.ignore_lease { before.lease } else { put.lease };
        self.detach(&before);
        if let Some(lease) = self.leases.get_mut(&lease) {
            lease.keys.insert(put.key.clone());
        }
        self.store.put(&put.key, value, lease);
        PutResponse {
            header: header(self.store.revision_now()),
            prev_kv: (put.prev_kv && before.version > 0).then(|| Arc::unwrap_or_clone(before)),
        }
    }

    fn detach(&mut self, pair: &KeyValue) {
        if let Some(lease) = self.leases.get_mut(&pair.lease) {
            lease.keys.remove(&pair.key);
        }
    }

    pub(super) fn delete_range(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let gone = self.store.delete(&EtcdRange::new(&delete.key, &delete.range_end));
        gone.iter().for_each(|pair| self.detach(pair));
        let previous = gone.iter().filter(|_| delete.prev_kv);
        DeleteRangeResponse {
            header: header(self.store.revision_now()),
            deleted: gone.len() as i64,
            prev_kvs: previous.map(|pair| KeyValue::clone(pair)).collect(),
        }
    }

    fn grant(&mut self, lease: &LeaseGrantRequest) -> Result<LeaseGrantResponse, Error> {
        let &LeaseGrantRequest { id, ttl } = lease;
        match id {
            0 => return Err(Error::LeaseNotFound),
            _ if ttl > TTL_MAX => return Err(Error::LeaseTooLong),
            _ if self.leases.contains_key(&id) => return Err(Error::LeaseExists),
            _ => self.check_space(OVERHEAD)?,
        }
        let ttl = ttl.max(TTL_MIN);
        self.leases.insert(id, Lease { ttl, ..Lease::default() });
        Ok(LeaseGrantResponse {
            header: header(self.revision()),
            id,
            ttl,
            error: String::new(),
        })
    }

    /// Deletes a lease and its keys in one revision.
    fn revoke(&mut self, id: i64) -> Result<LeaseRevokeResponse, Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        for key in &lease.keys {
            self.store.delete(&EtcdRange::new(key, &Bytes::new()));
        }
        Ok(LeaseRevokeResponse {
            header: header(self.store.revision_now()),
        })
    }

    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        check_key(&request.key)?;
        self.store.check_revision(request.revision)?;
        Ok(self.read(request))
    }

    /// Reads at a revision that must exist. The newest revision includes the writes of the current command.
    pub(super) fn read(&self, request: &RangeRequest) -> RangeResponse {
        answer(request, self.pairs(request), self.store.revision_now())
    }

    /// Returns the pairs in the range, in key order.
    pub(super) fn pairs(&self, request: &RangeRequest) -> impl Iterator<Item = &Arc<KeyValue>> + use<'_> {
        let at = if request.revision > 0 { request.revision } else { NEWEST };
        self.store.pairs(&EtcdRange::new(&request.key, &request.range_end), at)
    }

    /// Returns the changes to report to a watcher, if there are any.
    pub fn changes(&self, watch: &Watch) -> Option<Changes> {
        let mut changes = Changes {
            revision: self.revision(),
            compacted: self.store.compacted_since(watch.from),
            ..Changes::default()
        };
        if changes.compacted.is_some() {
            return Some(changes);
        }
        let (mut bytes, mut last) = (0, 0);
        for version in self.store.changes_from(watch.from) {
            if bytes >= EVENT_BYTES && version.mod_revision > last {
                changes.next = version.mod_revision;
                return Some(changes);
            }
            let is_put = version.version > 0;
            if !watch.matches(&version.key, is_put) {
                continue;
            }
            let before = watch.prev_kv.then(|| self.store.get(&version.key, version.mod_revision - 1));
            let before = before.flatten();
            bytes += weight(version) + before.map_or(0, |before| weight(before));
            last = version.mod_revision;
            changes.events.push(Event {
                r#type: if is_put { EventType::Put } else { EventType::Delete } as i32,
                kv: Some(KeyValue::clone(version)),
                prev_kv: before.map(|before| KeyValue::clone(before)),
            });
        }
        changes.next = watch.from.max(self.revision() + 1);
        (!changes.events.is_empty()).then_some(changes)
    }

    /// Converts the store to its snapshot form.
    pub fn to_record(&self) -> EtcdState {
        let lease = |(&id, lease): (&i64, &Lease)| LeaseGrantRequest { id, ttl: lease.ttl };
        EtcdState {
            revision: self.revision(),
            compacted: self.store.compacted(),
            versions: self.store.versions(),
            leases: self.leases.iter().map(lease).collect(),
        }
    }

    pub fn from_record(record: EtcdState) -> Etcd {
        let store = Store::new(record.revision, record.compacted, record.versions);
        let lease = |LeaseGrantRequest { id, ttl }| (id, Lease { ttl, ..Lease::default() });
        let mut leases: BTreeMap<i64, Lease> = record.leases.into_iter().map(lease).collect();
        for pair in store.pairs(&EtcdRange::all(), NEWEST) {
            if let Some(lease) = leases.get_mut(&pair.lease) {
                lease.keys.insert(pair.key.clone());
            }
        }
        Etcd { store, leases }
    }
}
