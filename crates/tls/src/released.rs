//! Method names of earlier releases, which keep working.

use crate::{Acceptor, ClientOptions, Pem};

#[doc(hidden)]
impl Pem {
    pub fn of_option(value: &str) -> Pem {
        Pem::from_option(value)
    }
}

#[doc(hidden)]
impl ClientOptions {
    pub fn of_options(ca: &str, cert: &str, key: &str) -> Result<Option<ClientOptions>, &'static str> {
        ClientOptions::from_options(ca, cert, key)
    }
}

#[doc(hidden)]
impl Acceptor {
    pub fn certificate_end(&self) -> Option<i64> {
        self.certificate_expiry()
    }
}

#[cfg(feature = "authority")]
#[doc(hidden)]
impl crate::authority::Files {
    pub fn write_own(&self, issued: &crate::authority::Issued) -> std::io::Result<()> {
        self.write_identity(issued)
    }
}
