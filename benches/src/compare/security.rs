//! The certificates of a cluster that uses TLS.

use std::path::{Path, PathBuf};

use anyhow::Result;
use client::{Identity, TlsOptions};
use tempfile::TempDir;
use tokio::process::Command;

use super::output;

/// The names of the certificates.
pub const NODE: &str = "db";
pub const ADMIN: &str = "admin";
pub const CLIENT: &str = "app";
pub const NEIGHBOR: &str = "neighbor";

/// Who may use a cluster's data, from the most open to the strictest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    #[default]
    Plaintext,
    /// Every certificate may use all data.
    Tls,
    /// [`CLIENT`] has a grant for the keys of the load generator.
    Grants,
}

/// The files are removed when this is dropped.
pub struct Certificates(TempDir);

impl Certificates {
    pub async fn create(ferrite: &Path, parent: &Path) -> Result<Certificates> {
        let dir = tempfile::tempdir_in(parent)?;
        let mut command = Command::new(ferrite);
        command.args(["ctl", "security", "certificates", NODE, ADMIN, CLIENT, NEIGHBOR, "--dir"]);
        output(command.arg(dir.path())).await?;
        Ok(Certificates(dir))
    }

    /// Returns the table `[security]` of the nodes. Their cluster is open until its first grant.
    pub fn settings(&self) -> String {
        let [ca, cert, key] = self.files(NODE);
        format!(
            "[security]\nca-path = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}\n\
             peer-allowed-cn = [{NODE:?}]\nadmin-allowed-cn = [{ADMIN:?}]\nopen-access = true\n"
        )
    }

    /// Returns the flags of `ferrite ctl`, which the load generator has too.
    pub fn flags(&self, name: &str) -> Vec<String> {
        let flags = ["ca", "cert", "key"].into_iter().zip(self.files(name));
        flags
            .flat_map(|(flag, path)| [format!("--{flag}-path"), path.display().to_string()])
            .collect()
    }

    pub fn options(&self, name: &str) -> TlsOptions {
        let [authority, certificate, key] = self.files(name).map(Into::into);
        let identity = Some(Identity { certificate, key });
        TlsOptions { authority, identity }
    }

    fn files(&self, name: &str) -> [PathBuf; 3] {
        ["ca.pem".to_owned(), format!("{name}.pem"), format!("{name}.key")].map(|file| self.0.path().join(file))
    }
}
