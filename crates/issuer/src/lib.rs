//! The secrets on an operator's machine: the cluster's CA, the certificates that it issues, and profiles.
//!
//! `ferrite bundle` and `ferrite ctl` share these files. Both only print the errors, so those are not typed.

mod certificates;
pub mod private_file;
mod profile;

pub use certificates::{Issuer, Subject};
pub use profile::write_profile;
