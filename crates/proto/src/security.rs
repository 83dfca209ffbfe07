//! What a [`Policy`] says about the cluster's security (RFC 51).

use crate::ferrite_tenant::{Enforcement, Policy, Security};

static NONE: Security = Security {
    requires_grants: false,
    encryption: Enforcement::Unset as i32,
    peers: Vec::new(),
    admins: Vec::new(),
};

impl Policy {
    pub fn security(&self) -> &Security {
        self.security.as_ref().unwrap_or(&NONE)
    }

    /// Returns true if nodes with TLS deny data to a name that has neither a role nor a grant.
    pub fn enforces_grants(&self) -> bool {
        match self.enforcement() {
            Enforcement::Unset => self.security().requires_grants,
            set => set == Enforcement::On,
        }
    }

    /// Returns true if data may leave the cluster only encrypted.
    pub fn requires_encryption(&self) -> bool {
        self.security().encryption() == Enforcement::On
    }
}
