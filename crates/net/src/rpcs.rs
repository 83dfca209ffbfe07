//! The table of RPCs: one row for each, with everything that the servers decide about it outside its handler.
//!
//! The rows are in [`tikv`], `store` and `pd`. The listener looks a request's row up once. Only a connection with every role may
//! call a path that has none, and a test compares the table with the protobuf descriptors. `docs/internals/rpcs.md` explains how to
//! add an RPC or a column.

mod pd;
mod store;
#[cfg(test)]
mod tests;
pub mod tikv;

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::access::{Role, TenantRule};
use crate::audit::redact::Describe;

/// The row of one RPC.
#[derive(Clone, Copy, Debug)]
pub struct Rpc {
    /// As in the .proto file.
    pub method: &'static str,
    /// The role that a caller needs, unless it is a tenant.
    pub role: Role,
    pub tenants: TenantRule,
    pub(crate) audit: Audit,
    /// The request stream may stay open indefinitely. Shutdown ends it on the client's behalf.
    pub is_endless: bool,
    /// Some messages of its stream require the admin role, so the listener marks other callers with
    /// [`NOT_ADMIN`](crate::listen::NOT_ADMIN).
    pub checks_admin: bool,
    /// `None` selects the rule that [`relay`] derives from the other columns.
    relay: Option<Relay>,
}

/// Where an entry port sends a call. If the client names a node, that replaces every rule but the first three.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relay {
    /// Nowhere, because only nodes make it. This is the default for the peer role.
    Never,
    /// To the store in its context, which is its first field. `error_field` is the region error of its response. This is the
    /// default in the `Tikv` service.
    Context { error_field: u32 },
    /// Each command goes to the store in its context.
    Batch,
    /// To PD's leader. This is the default in PD's services.
    Pd,
    /// Only to a node that the client names. This is the default in a store's other services.
    Named,
    /// The entry node serves it.
    Own,
    /// Each subscription goes to the leader of its region.
    Feed,
    /// Each repetition of a request goes to another store, because its client repeats it for every store.
    InTurn,
    /// To all stores, which must all succeed.
    All,
    /// To all stores. The response is the one with the lowest number in its first field.
    Lowest,
    /// To all replicas of the region in the `SSTMeta` of its first message. The fields are those of that `SSTMeta`, and of the
    /// error in its response.
    Replicas { meta_field: u32, error_field: u32 },
}

/// The rule of a request whose response starts with its region error.
const BY_CONTEXT: Relay = Relay::Context { error_field: 1 };

/// How the [audit log](crate::audit) records a call, with the functions that describe its request and its response. Denials are
/// always recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Audit {
    /// For reads, data and transactions, timestamps, IDs, tokens, lease renewals and the traffic between nodes.
    Unlogged,
    /// An operator's action. Every success is logged.
    Rare(Describe, Describe),
    /// A change that programs send periodically, or once per region. Repeats are limited.
    Routine(Describe, Describe),
}

/// The name of a service, with its package, and its rows.
type Service = (&'static str, &'static [Rpc]);

/// Builds a row from the columns that have no default.
const fn rpc(method: &'static str, role: Role, tenants: TenantRule, audit: Audit) -> Rpc {
    Rpc {
        method,
        role,
        tenants,
        audit,
        is_endless: false,
        checks_admin: false,
        relay: None,
    }
}

impl Rpc {
    pub const fn is_audited(&self) -> bool {
        !matches!(self.audit, Audit::Unlogged)
    }

    const fn endless(mut self) -> Rpc {
        self.is_endless = true;
        self
    }

    const fn checks_admin(mut self) -> Rpc {
        self.checks_admin = true;
        self
    }

    const fn relay(mut self, relay: Relay) -> Rpc {
        self.relay = Some(relay);
        self
    }
}

/// Returns the row of the RPC at `/package.Service/Method`.
pub fn find(path: &str) -> Option<&'static Rpc> {
    static BY_PATH: LazyLock<HashMap<String, &Rpc>> = LazyLock::new(|| rows().collect());
    BY_PATH.get(path).copied()
}

/// Returns the entry port's rule for the RPC at `/package.Service/Method`.
pub fn relay(path: &str) -> Option<Relay> {
    static BY_PATH: LazyLock<HashMap<String, Relay>> = LazyLock::new(|| {
        let with_rule = |(path, rpc): (String, &Rpc)| {
            let relay = rpc.relay.unwrap_or_else(|| default_relay(&path, rpc));
            (path, relay)
        };
        rows().map(with_rule).collect()
    });
    BY_PATH.get(path).copied()
}

fn default_relay(path: &str, rpc: &Rpc) -> Relay {
    let is_in = |service: &str| path.split('/').nth(1) == Some(service);
    match rpc.tenants {
        _ if rpc.role == Role::Peer => Relay::Never,
        _ if pd::SERVICES.iter().any(|(service, _)| is_in(service)) => Relay::Pd,
        _ if !is_in(tikv::SERVICE) => Relay::Named,
        // Any store responds that it does not serve it.
        TenantRule::Unserved => Relay::InTurn,
        _ => BY_CONTEXT,
    }
}

/// Returns every row with its path.
fn rows() -> impl Iterator<Item = (String, &'static Rpc)> {
    const TIKV: &[Service] = &[(tikv::SERVICE, tikv::UNARY), (tikv::SERVICE, tikv::OTHERS)];
    let services = [TIKV, store::SERVICES, pd::SERVICES].into_iter().flatten();
    services.flat_map(|(service, rpcs)| rpcs.iter().map(move |rpc| (format!("/{service}/{}", rpc.method), rpc)))
}
