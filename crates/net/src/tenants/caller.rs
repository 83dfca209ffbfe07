//! The caller of a request, and how it is passed on when the request is forwarded.

use std::fmt;
use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use base::codec::first_key_from;
use parking_lot::RwLock;
use proto::error_code::ErrorCode;
use proto::ferrite_tenant::{Access, Certificate};
use tonic::Status;

use super::{Registry, Rights, Rules};
use crate::audit::Auditor;

/// Marks a forwarded request, and names its caller as `NAME,NAME@ADDRESS` with the names in hexadecimal. It is believed only from
/// a peer. A value without a name gives no rights.
pub const FORWARDED: HeaderName = HeaderName::from_static("ferrite-forwarded");

/// Accompanies [`FORWARDED`] with the rest of the caller's certificate, as `AUTHORITY,SERIAL,ISSUED_MS`.
const CERTIFICATE: HeaderName = HeaderName::from_static("ferrite-certificate");

/// The origin of a request. The default is unrestricted, and stands for a call within the process.
#[derive(Clone, Default)]
pub struct Caller(pub(crate) Option<Arc<Identity>>);

/// The client of a connection, or of a forwarded request.
pub(crate) struct Identity {
    /// The common names of its certificate.
    names: Vec<String>,
    /// In the form of the header [`CERTIFICATE`].
    certificate: Option<HeaderValue>,
    address: String,
    /// Whether it is listed as an admin or a peer.
    is_privileged: bool,
    /// Whether it has the admin role. Every client has, unless admins are listed.
    is_admin: bool,
    is_forwarded: bool,
    pub registry: Registry,
    auditor: Arc<Auditor>,
    /// With the generation of the rules that they derive from.
    rights: RwLock<Option<(u64, Arc<Rights>)>>,
}

/// A caller that is confined to its grants.
#[derive(Clone)]
pub struct Tenant {
    pub rights: Arc<Rights>,
    identity: Arc<Identity>,
}

impl Caller {
    pub fn of<T>(request: &tonic::Request<T>) -> Caller {
        Caller::from_extensions(request.extensions())
    }

    pub fn from_extensions(extensions: &Extensions) -> Caller {
        extensions.get::<Caller>().cloned().unwrap_or_default()
    }

    /// Returns the caller with its current rights, or `None` if it is unrestricted. Call it again for each message of a stream.
    pub fn tenant(&self) -> Option<Tenant> {
        let identity = self.0.as_ref().filter(|identity| identity.is_tenant())?;
        Some(Tenant {
            rights: identity.rights(),
            identity: identity.clone(),
        })
    }

    /// Like `tenant().is_some()`, but cheaper.
    pub fn is_tenant(&self) -> bool {
        self.0.as_ref().is_some_and(|identity| identity.is_tenant())
    }

    pub fn is_admin(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|identity| identity.is_admin && !identity.is_tenant())
    }

    pub fn certificate(&self) -> Option<Certificate> {
        let identity = self.0.as_ref()?;
        let mut fields = identity.certificate.as_ref()?.to_str().ok()?.split(',');
        Some(Certificate {
            names: identity.names.clone(),
            authority: fields.next()?.to_owned(),
            serial: fields.next()?.to_owned(),
            issued_ms: fields.next()?.parse().ok()?,
        })
    }

    /// Returns the caller's certificate if it is revoked.
    pub(crate) fn revoked_certificate(&self) -> Option<Certificate> {
        let revoked = Some(self.0.as_ref()?.registry.revoked()).filter(|revoked| !revoked.is_empty())?;
        self.certificate().filter(|certificate| revoked.contains(certificate))
    }

    /// Why the listener that has accepted this caller cannot tell tenants from admins, if it cannot.
    pub fn grant_obstacle(&self) -> Option<&'static str> {
        self.0.as_ref()?.registry.obstacle()
    }

    /// Notes that the caller runs a backup agent, which needs more than a grant once the cluster is closed.
    pub fn note_agent(&self) {
        if let Some(identity) = &self.0 {
            identity.registry.on_agent(&identity.names);
        }
    }

    /// Returns true if the listener that has accepted this caller enforces grants, whether or not they confine this caller.
    pub fn are_grants_enforced(&self) -> bool {
        self.0.as_ref().is_some_and(|identity| identity.registry.is_enforced())
    }

    /// Returns true if no grant confines the caller's `access` to a part of the keys.
    pub fn has_all_keys(&self, access: Access) -> bool {
        self.tenant().is_none_or(|tenant| tenant.rights.has_keyspace(None, access))
    }

    /// Returns a denial of `action` unless the caller is unrestricted, or its rights satisfy `is_allowed`. `lacks` completes "has
    /// no grant to".
    pub fn require(&self, action: &str, lacks: &str, is_allowed: impl FnOnce(&Rights) -> bool) -> Result<(), Status> {
        match self.tenant() {
            Some(tenant) if !is_allowed(&tenant.rights) => Err(Status::permission_denied(tenant.deny(action, lacks))),
            _ => Ok(()),
        }
    }

    /// Checks the registration of a change feed for `[start, end)`: the caller may read these keys, and their keyspace is
    /// enabled. The bounds are memcomparable if `is_encoded`. The listener ends the stream if either stops being true.
    pub fn check_feed(&self, start: &[u8], end: &[u8], is_encoded: bool) -> Result<(), String> {
        let Some(identity) = &self.0 else { return Ok(()) };
        let decode = |bound: &[u8]| if is_encoded { first_key_from(bound) } else { bound.to_vec() };
        let (start, end) = (decode(start), decode(end));
        if let Some(tenant) = self.tenant() {
            let keys = tenant.rights.keys(Access::Read);
            // An empty range would still reveal the region's progress.
            if !keys.contains(&start) || !keys.covers(&start, &end) {
                let denial = tenant.deny("cdcpb.ChangeData/EventFeed", "read this range");
                return Err(ErrorCode::NoGrant.attach(denial));
            }
        }
        identity.registry.rules().check_open(&start, &end)
    }

    /// Records a change that arrives inside a stream, where the listener does not see it.
    pub fn record_change(&self, action: &str, outcome: Result<(), &str>) {
        if let Some(identity) = &self.0 {
            identity
                .auditor
                .record_streamed(identity.origin().as_deref(), action, outcome);
        }
    }

    /// Records a denial in the audit log, and returns `message`.
    pub fn deny(&self, action: &str, message: String) -> String {
        self.0.iter().for_each(|identity| identity.record_denial(action, &message));
        message
    }

    /// Like [`Caller::deny`], for a caller with this revoked certificate.
    pub(crate) fn deny_revoked(&self, certificate: &Certificate) -> String {
        let message = crate::revoked::denial(certificate);
        if let Some(identity) = &self.0 {
            identity
                .auditor
                .record_revoked(identity.origin().as_deref(), &certificate.serial, &message);
        }
        message
    }

    /// Marks a request as forwarded on behalf of this caller.
    pub fn forward(&self, headers: &mut HeaderMap) {
        match self.0.as_ref().and_then(|identity| identity.certificate.clone()) {
            Some(certificate) => headers.insert(CERTIFICATE, certificate),
            None => headers.remove(CERTIFICATE),
        };
        let mut value = String::new();
        if let Some(identity) = &self.0 {
            for (at, name) in identity.names.iter().enumerate() {
                value.extend((at > 0).then_some(','));
                value.push_str(&hex::encode(name));
            }
            value.extend(["@", &identity.address]);
        }
        headers.insert(
            FORWARDED,
            HeaderValue::try_from(value).unwrap_or(HeaderValue::from_static("1")),
        );
    }
}

impl Tenant {
    /// The common names of its certificate, separated by commas.
    pub fn name(&self) -> String {
        self.identity.names.join(",")
    }

    /// Records a denial in the audit log, and returns the message for the client. `lacks` completes "has no grant to".
    pub fn deny(&self, action: &str, lacks: &str) -> String {
        let names = self.name();
        let message = format!("permission denied: the certificate {names:?} has no grant to {lacks}");
        self.identity.record_denial(action, &message);
        message
    }
}

impl Identity {
    pub fn new(names: Vec<String>, address: String, is_privileged: bool, registry: Registry, auditor: Arc<Auditor>) -> Identity {
        Identity {
            names,
            certificate: None,
            address,
            is_privileged,
            is_admin: is_privileged,
            is_forwarded: false,
            registry,
            auditor,
            rights: RwLock::default(),
        }
    }

    pub fn with_admin_role(self, is_admin: bool) -> Identity {
        Identity { is_admin, ..self }
    }

    pub fn with_certificate(self, certificate: Option<&Certificate>) -> Identity {
        let header = |of: &Certificate| format!("{},{},{}", of.authority, of.serial, of.issued_ms).try_into().ok();
        Identity {
            certificate: certificate.and_then(header),
            ..self
        }
    }

    /// Takes the certificate from the headers of a request that a peer has forwarded.
    pub fn with_forwarded_certificate(self, headers: &HeaderMap) -> Identity {
        Identity {
            certificate: headers.get(CERTIFICATE).cloned(),
            ..self
        }
    }

    /// Returns the caller that this peer names in the header [`FORWARDED`]. A malformed value names none. `roles` returns whether
    /// its names are privileged, and whether they are those of an admin because the cluster is open.
    pub fn on_behalf_of(&self, header: &HeaderValue, roles: impl FnOnce(&[String]) -> (bool, bool)) -> Identity {
        let (names, address) = header.to_str().ok().and_then(|text| text.split_once('@')).unwrap_or_default();
        let names = names.split_terminator(',').map(from_hex).collect::<Option<Vec<_>>>();
        let names = names.unwrap_or_default();
        let ((is_privileged, is_open_admin), address) = (roles(&names), address.chars().take(64).collect());
        Identity {
            is_admin: is_privileged || is_open_admin,
            is_forwarded: true,
            ..Identity::new(names, address, is_privileged, self.registry.clone(), self.auditor.clone())
        }
    }

    fn is_tenant(&self) -> bool {
        !self.is_privileged && self.registry.is_enforced()
    }

    /// Returns true if this caller has lost a right since the rules of `generation`.
    pub fn has_lost_rights(&self, rules: &Rules, generation: u64) -> bool {
        let is_revoked = |name| rules.revoked_at.get(name).is_some_and(|at| *at > generation);
        !self.is_privileged && rules.is_enforced && (rules.enforced_at > generation || self.names.iter().any(is_revoked))
    }

    fn record_denial(&self, action: &str, reason: &str) {
        self.auditor.record_denial(self.origin().as_deref(), action, reason);
    }

    /// Names the caller for the audit log, if it is not the connection's client.
    fn origin(&self) -> Option<String> {
        self.is_forwarded.then(|| self.to_string())
    }

    fn rights(&self) -> Arc<Rights> {
        if let Some((generation, rights)) = &*self.rights.read()
            && *generation == self.registry.generation()
        {
            return rights.clone();
        }
        let rules = self.registry.rules();
        let rights = Arc::new(Rights::of(&rules.policy, &self.names));
        *self.rights.write() = Some((rules.generation, rights.clone()));
        rights
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.names.join(",").escape_default(), self.address)
    }
}

fn from_hex(text: &str) -> Option<String> {
    String::from_utf8(hex::decode(text).ok()?).ok()
}
