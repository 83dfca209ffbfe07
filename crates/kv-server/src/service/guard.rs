//! Checks the keys of each request against the caller's grants, and against the state and the quotas of their keyspace.
//!
//! [`Handler::check`] names the keys of a request.
//! A store without grants, quotas or closed keyspaces skips all of this.

mod confined;
pub(super) mod mask;
mod reader;
mod resolve;

use std::sync::Arc;
use std::time::Duration;

use base::priority::Priority;
use base::{MonoTime, runtime};
use bytes::Bytes;
use engine::kv;
use net::access::TenantRule;
use net::limits;
use net::tenants::{Caller, Registry, Rights, Rules, Tenant, keyspace_of};
use proto::error_code::ErrorCode;
use proto::errorpb;
use proto::ferrite_tenant::{self, Access};
use proto::kvrpcpb::{Mutation, Op};
use storage::ApiVersion;
use storage::call::OpKind;
use storage::error::{self, WireError};
use tonic::Status;

use super::Arrival;
use super::handlers::{Handler, Handlers};
use super::methods::Reply;
use super::metrics::REJECTED;
use crate::store_client::lock_resolver::LockResolver;
use crate::tasks::tenants::{Lane, Meter, Meters, Quotas};

/// The longest wait for a rate quota. A request that would wait longer is rejected as busy.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The rules that a store enforces.
#[derive(Default)]
pub(super) struct Guard {
    pub registry: Registry,
    pub quotas: Arc<Quotas>,
    /// Absent without a cluster.
    pub resolver: Option<Arc<LockResolver>>,
}

pub(super) type Verdict = Result<(), Rejection>;

/// What a request does with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    Read,
    /// Stores a value.
    Put,
    /// Deletes, locks, splits or renews a lease, which a full keyspace allows.
    Change,
    /// Completes one of the caller's transactions, which a closed keyspace allows.
    Finish,
    /// Finds or resolves the locks of other transactions, as every reader and GC must. See [`resolve`].
    Resolve,
}

#[derive(Debug)]
pub(super) enum Rejection {
    /// Completes "has no grant to".
    Denied(&'static str),
    Closed(String),
    Full(String),
    Busy,
}

/// The check of one request.
pub(super) struct Check<'a> {
    api: ApiVersion,
    rights: Option<&'a Rights>,
    /// Absent if no keyspace is closed or has a quota.
    rules: Option<&'a Rules>,
    meters: &'a Meters,
    now: MonoTime,
    /// `None` rejects a request that would have to wait, without counting it.
    delay_max: Option<Duration>,
    delay: Duration,
    /// The lowest priority of the keyspaces so far.
    priority: Option<Priority>,
    /// The keyspace of the previous key, which has already been charged.
    charged: Option<(u32, Option<&'a Meter>)>,
}

impl Guard {
    pub fn is_active(&self) -> bool {
        self.registry.is_enforced() || self.registry.limits_keyspaces()
    }
}

impl Handlers {
    /// Handles `request` if `caller` may send it, after any delay for a rate quota.
    pub(super) async fn guarded<Q: Handler>(
        &self,
        caller: Caller,
        mut request: Q,
        mut arrival: Arrival,
    ) -> Result<Q::Response, Status> {
        let tenant = caller.tenant();
        if let Some(tenant) = &tenant {
            request.clamp_bounds(&tenant.rights);
        }
        if !arrival.is_admitted && (tenant.is_some() || self.guard.is_active()) && !is_replication(&caller, &request) {
            // A request that expires while it waits would waste its part of the quota.
            let max_execution_ms = request.context().map_or(0, |context| context.max_execution_duration_ms);
            let time_allowed = limits::time_allowed(arrival.timeout, max_execution_ms);
            match self.check(tenant.as_ref(), &request, arrival.now, Some(DELAY_MAX.min(time_allowed / 2))) {
                Ok((Duration::ZERO, priority)) => arrival.priority = priority,
                Ok((delay, priority)) => {
                    Box::pin(runtime::sleep(delay)).await;
                    arrival = Arrival {
                        priority,
                        ..arrival.after_delay(time_allowed)
                    };
                }
                Err(rejection) => {
                    let error = rejection.into_wire(tenant.as_ref(), Q::action, request.needs_region_error());
                    return Ok(Q::Response::failed(if arrival.batched { error } else { error.for_unary() }));
                }
            }
        }
        let mut response = 'served: {
            if let Some(tenant) = &tenant {
                match request.confine(self, &tenant.rights, arrival) {
                    Ok(work) => break 'served work.await?,
                    Err(returned) => request = returned,
                }
            }
            request.handle(self, arrival).await?
        };
        if let Some(tenant) = &tenant {
            response.mask_regions(&tenant.rights);
            Q::redact(&mut response, &tenant.rights);
        }
        Ok(response)
    }

    /// Admits and charges `request` if it may run now. Otherwise [`Handlers::guarded`] must decide.
    pub(super) fn admit_at_once(&self, tenant: Option<&Tenant>, request: &impl Handler, arrival: Arrival) -> Arrival {
        let admit = |(_, priority)| Arrival {
            is_admitted: true,
            priority,
            ..arrival
        };
        self.check(tenant, request, arrival.now, None).map_or(arrival, admit)
    }

    /// Returns how long the request must wait, and the priority of its keyspace.
    fn check<Q: Handler>(
        &self,
        tenant: Option<&Tenant>,
        request: &Q,
        now: MonoTime,
        delay_max: Option<Duration>,
    ) -> Result<(Duration, Option<Priority>), Rejection> {
        let Guard { registry, quotas, .. } = &self.guard;
        let (rules, meters) = (registry.limits_keyspaces().then(|| registry.rules()), quotas.meters());
        let mut check = Check {
            api: self.api,
            rights: tenant.map(|tenant| &*tenant.rights),
            rules: rules.as_deref(),
            meters: &meters,
            now,
            delay_max,
            delay: Duration::ZERO,
            priority: None,
            charged: None,
        };
        // The listener does not see the commands of a batch.
        if Q::ROW.tenants == TenantRule::Denied {
            check.deny_tenants()?;
        }
        request.check(&mut check).map(|()| (check.delay, check.priority))
    }
}

impl Use {
    fn access(self) -> Access {
        match self {
            Use::Read | Use::Resolve => Access::Read,
            Use::Put | Use::Change | Use::Finish => Access::Write,
        }
    }

    fn lane(self) -> Lane {
        match self {
            Use::Read | Use::Put | Use::Change => Lane::Requests,
            Use::Finish | Use::Resolve => Lane::Completions,
        }
    }
}

impl Check<'_> {
    pub fn api(&self) -> ApiVersion {
        self.api
    }

    pub fn key(&mut self, usage: Use, key: &[u8]) -> Verdict {
        self.granted(usage, key)?;
        keyspace_of(key).map_or(Ok(()), |keyspace| self.charge(usage, keyspace))
    }

    pub fn keys<K: AsRef<[u8]>>(&mut self, usage: Use, keys: impl IntoIterator<Item = K>) -> Verdict {
        keys.into_iter().try_for_each(|key| self.key(usage, key.as_ref()))
    }

    /// Checks only the grant, for a key that the request refers to without accessing it.
    pub fn granted(&self, usage: Use, key: &[u8]) -> Verdict {
        let lacks = if usage.access() == Access::Read {
            "read this key"
        } else {
            "write this key"
        };
        self.require(lacks, |rights| rights.keys(usage.access()).contains(key))
    }

    /// An empty `end` is unbounded.
    pub fn range(&mut self, usage: Use, start: &[u8], end: &[u8]) -> Verdict {
        if !end.is_empty() && start >= end {
            return self.keyless(usage);
        }
        let lacks = if usage.access() == Access::Read {
            "read all of this range"
        } else {
            "write all of this range"
        };
        self.require(lacks, |rights| rights.keys(usage.access()).covers(start, end))?;
        if let Some(rules) = self.rules {
            rules.check_open(start, end).map_err(Rejection::Closed)?;
        }
        keyspace_of(start).map_or(Ok(()), |keyspace| self.charge(usage, keyspace))
    }

    /// A reverse scan starts at its upper bound.
    pub fn scan(&mut self, start: &[u8], end: &[u8], is_reverse: bool) -> Verdict {
        let (lower, upper) = if is_reverse { (end, start) } else { (start, end) };
        self.range(Use::Read, lower, upper)
    }

    /// A client that meets one of these locks will act on the primary key, so it must be granted too.
    pub fn mutations(&mut self, primary: &[u8], mutations: &[Mutation]) -> Verdict {
        self.granted(Use::Change, primary)?;
        mutations.iter().try_for_each(|mutation| {
            let stores_value = matches!(mutation.op(), Op::Put | Op::Insert);
            self.key(if stores_value { Use::Put } else { Use::Change }, &mutation.key)
        })
    }

    /// No keys stand for the whole region.
    pub fn keys_or_region(&mut self, usage: Use, keys: &[Bytes]) -> Verdict {
        if keys.is_empty() {
            self.keyless(usage)
        } else {
            self.keys(usage, keys)
        }
    }

    /// Checks a request that names no key. Its handler confines it to the tenant's keys.
    pub fn keyless(&mut self, usage: Use) -> Verdict {
        self.require("make this request", |rights| !rights.keys(usage.access()).ranges().is_empty())?;
        match self
            .rights
            .and_then(Rights::first_keyspace)
            .filter(|_| self.charged.is_none())
        {
            Some(keyspace) => self.meter(usage, keyspace),
            None => Ok(()),
        }
    }

    /// Checks a request that may return the value of any key that the tenant can read.
    pub fn any_readable_key(&mut self) -> Verdict {
        if let (Some(rights), Some(rules)) = (self.rights, self.rules) {
            let mut ranges = rights.keys(Access::Read).ranges().iter();
            ranges
                .try_for_each(|range| rules.check_open(&range.start, &range.end))
                .map_err(Rejection::Closed)?;
        }
        self.keyless(Use::Read)
    }

    pub fn require(&self, lacks: &'static str, is_allowed: impl FnOnce(&Rights) -> bool) -> Verdict {
        if self.rights.is_none_or(is_allowed) {
            Ok(())
        } else {
            Err(Rejection::Denied(lacks))
        }
    }

    pub fn deny_tenants(&self) -> Verdict {
        self.require("make this request", |_| false)
    }

    fn charge(&mut self, usage: Use, keyspace: u32) -> Verdict {
        let meter = match self.charged {
            Some((charged, meter)) if charged == keyspace => meter,
            _ => {
                if let Some(rules) = self.rules.filter(|_| usage.lane() == Lane::Requests) {
                    rules.check_keyspace_open(keyspace).map_err(Rejection::Closed)?;
                }
                self.meter(usage, keyspace)?;
                self.meters.get(&keyspace).map(|meter| &**meter)
            }
        };
        self.charged = Some((keyspace, meter));
        if usage == Use::Put && meter.is_some_and(Meter::is_full) {
            let name = self
                .rules
                .and_then(|rules| rules.keyspace(keyspace))
                .map_or("", |keyspace| &keyspace.name);
            return Err(Rejection::Full(format!(
                "keyspace `{name}` has reached its space quota: delete data, or raise the quota"
            )));
        }
        Ok(())
    }

    /// Takes one request from the rate quota. The cluster's own GC and backups resolve locks without one.
    fn meter(&mut self, usage: Use, keyspace: u32) -> Verdict {
        let priority = self.rules.and_then(|rules| priority_of(rules, keyspace));
        self.priority = self.priority.into_iter().chain(priority).min();
        let is_metered = usage.lane() == Lane::Requests || self.rights.is_some();
        if let Some(meter) = self.meters.get(&keyspace).filter(|_| is_metered) {
            let delay = meter.admit(usage.lane(), self.now, self.delay_max).ok_or(Rejection::Busy)?;
            self.delay = self.delay.max(delay);
        }
        Ok(())
    }
}

impl Rejection {
    fn into_wire(self, tenant: Option<&Tenant>, action: fn() -> String, needs_region_error: bool) -> WireError {
        let count = |reason| REJECTED.with_label_values(&[reason]).inc();
        let message = match self {
            Rejection::Denied(lacks) => {
                ErrorCode::NoGrant.attach(tenant.expect("only tenants are denied").deny(&action(), lacks))
            }
            Rejection::Closed(message) => {
                count("keyspace_state");
                message
            }
            Rejection::Full(message) => {
                count("space_quota");
                ErrorCode::NoSpace.attach(message)
            }
            Rejection::Busy => {
                count("rate_quota");
                let reason = "the keyspace has exceeded its quota of requests per second";
                return error::of_region(kv::Error::Busy { reason }, OpKind::Read);
            }
        };
        if needs_region_error {
            final_region_error(message)
        } else {
            WireError::Text(message)
        }
    }
}

fn priority_of(rules: &Rules, keyspace: u32) -> Option<Priority> {
    match rules.keyspace(keyspace)?.quota?.priority() {
        ferrite_tenant::Priority::Unset => None,
        ferrite_tenant::Priority::Low => Some(Priority::Low),
        ferrite_tenant::Priority::Medium => Some(Priority::Medium),
        ferrite_tenant::Priority::High => Some(Priority::High),
    }
}

/// Returns true if an admin's standby has sent the request. Like a backup or a restore, it ignores states and quotas.
fn is_replication(caller: &Caller, request: &impl Handler) -> bool {
    let is_marked = request.context().is_some_and(|context| {
        let is_v2 = context.api_version() == proto::kvrpcpb::ApiVersion::V2;
        is_v2 && (context.ferrite_fence_token != 0 || context.keyspace_id == proto::ALL_KEYSPACES)
    });
    is_marked && caller.is_admin()
}

/// Returns true if a response may show `key` to the tenant.
pub(super) fn may_read(rights: &Rights, key: &[u8]) -> bool {
    rights.keys(Access::Read).contains(key)
}

/// Returns the only kind of region error that none of TiKV's clients retries. Its size of zero marks it as a rejection.
///
/// In some responses, clients check no other field. After a commit, they take any other error as proof that the transaction has
/// failed, although an earlier attempt may have succeeded.
fn final_region_error(message: String) -> WireError {
    WireError::Region(Box::new(errorpb::Error {
        message,
        raft_entry_too_large: Some(Default::default()),
        ..Default::default()
    }))
}
