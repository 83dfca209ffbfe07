//! Maps the common names of a certificate to its roles.

use proto::ferrite_tenant::Security;

use super::Role;

/// The lists of common names in `[security]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedNames {
    /// Empty allows all.
    pub clients: Vec<String>,
    /// Empty allows all clients of an open cluster.
    pub peers: Vec<String>,
    /// Empty allows all clients of an open cluster.
    pub admins: Vec<String>,
    /// These have no other role, whatever the other lists say.
    pub monitors: Vec<String>,
}

impl AllowedNames {
    pub(super) fn has_empty_list(&self) -> bool {
        self.peers.is_empty() || self.admins.is_empty()
    }

    /// Returns the roles in an open cluster of a connection whose certificate has these common names, or of one without a certificate.
    pub(super) fn roles(&self, names: Option<&[String]>) -> Roles {
        let is_listed = |listed: &[String]| names.unwrap_or_default().iter().any(|name| listed.contains(name));
        let is_allowed = |allowed: &[String]| allowed.is_empty() || is_listed(allowed);
        let is_client = !is_listed(&self.monitors) && (names.is_none() || is_allowed(&self.clients));
        let roles = Roles {
            is_monitor: is_client || is_listed(&self.monitors),
            is_client,
            // Peers forward admin requests under their own certificate.
            is_admin: is_client && (is_allowed(&self.admins) || is_listed(&self.peers)),
            is_peer: is_client && is_allowed(&self.peers),
        };
        roles.check_invariants();
        roles
    }

    /// Like [`AllowedNames::roles`], while grants are enforced: an empty list of admins or peers then allows only the `implied`
    /// names.
    pub(super) fn listed_roles(&self, names: Option<&[String]>, implied: &Security) -> Roles {
        let is_listed = |listed: &[String], implied: &[String]| {
            let listed = if listed.is_empty() { implied } else { listed };
            names.unwrap_or_default().iter().any(|name| listed.contains(name))
        };
        let (roles, is_peer) = (self.roles(names), is_listed(&self.peers, &implied.peers));
        let listed = Roles {
            is_admin: roles.is_client && (is_peer || is_listed(&self.admins, &implied.admins)),
            is_peer: roles.is_peer && is_peer,
            ..roles
        };
        listed.check_invariants();
        assert!(
            names.is_some() || !listed.is_admin,
            "grants restrict every connection without a certificate"
        );
        listed
    }
}

/// The roles of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Roles {
    is_monitor: bool,
    is_client: bool,
    pub is_admin: bool,
    is_peer: bool,
}

impl Roles {
    fn check_invariants(self) {
        assert!(self.is_monitor || !self.is_client, "every role includes the monitor role");
        assert!(
            self.is_client || !(self.is_admin || self.is_peer),
            "admins and peers are clients"
        );
    }

    pub fn has(self, role: Role) -> bool {
        match role {
            Role::Monitor => self.is_monitor,
            Role::Client => self.is_client,
            Role::Admin => self.is_admin,
            Role::Peer => self.is_peer,
        }
    }
}
