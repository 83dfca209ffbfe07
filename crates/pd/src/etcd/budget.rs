//! [`Budgets`]: divides the store's space, so that a tenant cannot stop other tenants, and no client can stop the cluster's jobs.
//!
//! | Writer | May grow the store to |
//! |---|---|
//! | A tenant, with up to [`TENANT_BYTES_MAX`] of its own | [`WITH_TENANTS_BYTES_MAX`] |
//! | Any other client | [`ORDINARY_BYTES_MAX`] |
//! | A job, and PD's own commands | [`LIVE_BYTES_MAX`] |
//!
//! The leader decides before it proposes a write, so members of every release apply the log alike. It counts the writes in
//! flight. A write that adds no bytes is always admitted.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use base::KeyRange;
use bytes::Bytes;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{PutRequest, RequestOp};
use proto::ferrite_pd::etcd_command::Kind;

use super::state::put_weight;
use super::store::{NEWEST, weight};
use super::{Error, Etcd, EtcdRange, LIVE_BYTES_MAX, OVERHEAD};

/// The limit on the keys that one tenant may write, and its leases.
pub const TENANT_BYTES_MAX: usize = 1 << 20;
const WITH_TENANTS_BYTES_MAX: usize = LIVE_BYTES_MAX - (4 << 20);
/// The rest of the store is reserved for jobs.
pub const ORDINARY_BYTES_MAX: usize = LIVE_BYTES_MAX - (1 << 20);
/// The keys of jobs start with this.
const RESERVED_PREFIX: &[u8] = b"/ferrite/";

/// What counts against the budget of a tenant.
#[derive(Clone, Debug, PartialEq)]
pub struct Tenant {
    /// The keys that it may write.
    pub keys: Vec<KeyRange>,
    /// The ids of its leases. They also identify the tenant.
    pub leases: RangeInclusive<i64>,
}

/// The writes that a leader has admitted, and that the store may not show yet.
#[derive(Debug, Default)]
pub struct Budgets {
    /// In the order of their proposals.
    in_flight: VecDeque<Admitted>,
    growth: usize,
    /// Counts overwrites too, because a delete may precede them in the log.
    written_by_tenant: BTreeMap<i64, usize>,
}

#[derive(Debug)]
struct Admitted {
    proposal: u64,
    tenant: Option<i64>,
    cost: Cost,
}

/// In bytes.
#[derive(Debug, Default)]
struct Cost {
    written: usize,
    /// Without the pairs that are overwritten.
    growth: usize,
}

impl Budgets {
    /// Forgets the writes that have been applied or have failed. Proposals finish in order.
    pub fn release(&mut self, is_in_flight: impl Fn(u64) -> bool) {
        while let Some(Admitted { tenant, cost, .. }) = self.in_flight.pop_front_if(|write| !is_in_flight(write.proposal)) {
            self.growth -= cost.growth;
            if let Some(tenant) = tenant {
                let left = self.written_by_tenant.remove(&tenant).unwrap_or_default() - cost.written;
                self.written_by_tenant.extend((left > 0).then_some((tenant, left)));
            }
        }
    }

    /// Fails unless there is space for `write`, which then becomes the proposal `proposal`.
    pub fn admit(&mut self, etcd: &Etcd, write: &Kind, tenant: Option<&Tenant>, proposal: u64) -> Result<(), Error> {
        let (cost, id) = (Cost::of(etcd, write), tenant.map(|tenant| *tenant.leases.start()));
        if cost.growth > 0 {
            let own_in_flight = id.and_then(|id| self.written_by_tenant.get(&id)).copied().unwrap_or_default();
            if tenant.is_some_and(|tenant| tenant.bytes(etcd) + own_in_flight + cost.growth > TENANT_BYTES_MAX) {
                return Err(Error::OverBudget);
            }
            let bytes_max = match tenant {
                Some(_) => WITH_TENANTS_BYTES_MAX,
                None if may_use_reserve(write) => LIVE_BYTES_MAX,
                None => ORDINARY_BYTES_MAX,
            };
            if etcd.live_bytes() + self.growth + cost.growth > bytes_max {
                return Err(Error::NoSpace);
            }
        }
        if cost.written > 0 {
            self.growth += cost.growth;
            if let Some(id) = id {
                *self.written_by_tenant.entry(id).or_default() += cost.written;
            }
            self.in_flight.push_back(Admitted {
                proposal,
                tenant: id,
                cost,
            });
        }
        Ok(())
    }
}

impl Tenant {
    fn bytes(&self, etcd: &Etcd) -> usize {
        let unbounded = Bytes::from_static(&[0]);
        let of_range = |KeyRange { start, end }: &KeyRange| -> usize {
            let range = EtcdRange::new(start, if end.is_empty() { &unbounded } else { end });
            etcd.store.pairs(&range, NEWEST).map(|pair| weight(pair)).sum()
        };
        self.keys.iter().map(of_range).sum::<usize>() + etcd.leases().range(self.leases.clone()).count() * OVERHEAD
    }
}

impl Cost {
    /// A transaction costs as much as both of its branches.
    fn of(etcd: &Etcd, write: &Kind) -> Cost {
        let lease = if matches!(write, Kind::Grant(_)) { OVERHEAD } else { 0 };
        let (mut written, mut growth) = (lease, lease);
        for put in puts(write) {
            let replaced = etcd.store.get(&put.key, NEWEST).map_or(0, |pair| weight(pair));
            written += put_weight(put);
            growth += put_weight(put).saturating_sub(replaced);
        }
        Cost { written, growth }
    }
}

/// A job also needs a lease, which has no key.
fn may_use_reserve(write: &Kind) -> bool {
    puts(write).iter().all(|put| put.key.starts_with(RESERVED_PREFIX))
}

fn puts(write: &Kind) -> Vec<&PutRequest> {
    match write {
        Kind::Put(put) => vec![put],
        Kind::Txn(txn) => txn.success.iter().chain(&txn.failure).filter_map(as_put).collect(),
        Kind::DeleteRange(_) | Kind::Compact(_) | Kind::Grant(_) | Kind::Revoke(_) => Vec::new(),
    }
}

fn as_put(op: &RequestOp) -> Option<&PutRequest> {
    match &op.request {
        Some(Op::RequestPut(put)) => Some(put),
        _ => None,
    }
}
