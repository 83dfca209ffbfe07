//! [`Revoked`]: the certificates that this process rejects on all its listeners (RFC 38).
//!
//! A listener checks a certificate when the connection begins, and drops the connection when a later revocation matches it.
//! Requests are not checked, unless another node has forwarded them.
//!
//! The list is the union of all lists that the node has seen, and is kept in its data directory. It therefore applies from the
//! first connection after a restart, and survives the loss of PD's data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use proto::ferrite_tenant::{Certificate, Revocation, RevocationList};
use proto::revocation;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A `RevocationList`, followed by its CRC-32 in big-endian order. It does not exist before the first revocation.
const FILE: &str = "revoked-certificates";
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

type List = Arc<Vec<Revocation>>;

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Revoked(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    list: watch::Sender<List>,
    has_entries: AtomicBool,
    /// The certificates of the open connections.
    open: watch::Sender<BTreeMap<u64, Arc<Certificate>>>,
    connection_next: AtomicU64,
    dir: OnceLock<PathBuf>,
    /// The content of the file. It is locked during a write, before `list`.
    saved: Mutex<List>,
}

/// An entry of [`Shared::open`].
struct Open<'a>(&'a Shared, u64);

/// The saved list is unusable.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}; if you delete it, the node accepts revoked certificates until it reaches PD", .path.display())]
pub struct LoadError {
    path: PathBuf,
    source: io::Error,
}

/// Converts a credential to the form that revocations match.
pub fn certificate_of(credential: tls::Credential) -> Certificate {
    Certificate {
        names: credential.names,
        authority: credential.authority,
        serial: credential.serial,
        issued_ms: credential.issued_at.0,
    }
}

/// The message for the holder of a revoked certificate.
pub fn denial(certificate: &Certificate) -> String {
    format!(
        "the certificate {:?} with serial number {} was revoked; get a new one, see docs/operate/leaked-certificate.md",
        certificate.names.join(","),
        certificate.serial
    )
}

impl Revoked {
    /// Loads the list from a data directory, which need not exist yet. Call it before any listener starts.
    pub fn load(&self, dir: &Path) -> Result<(), LoadError> {
        let path = self.0.dir.get_or_init(|| dir.to_owned()).join(FILE);
        if path.exists() {
            self.extend(&read(&path).map_err(|source| LoadError { path, source })?);
            *self.0.saved.lock() = self.list();
        }
        Ok(())
    }

    pub fn list(&self) -> Arc<Vec<Revocation>> {
        self.0.list.borrow().clone()
    }

    pub fn contains(&self, certificate: &Certificate) -> bool {
        revocation::is_revoked(&self.0.list.borrow(), certificate)
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.0.has_entries.load(Ordering::Acquire)
    }

    pub(crate) fn extend(&self, more: &[Revocation]) {
        let new = revocation::missing(&self.list(), more);
        if !new.is_empty() {
            self.0.has_entries.store(true, Ordering::Release);
            self.0.list.send_modify(|list| revocation::merge(Arc::make_mut(list), &new));
            tracing::info!(entries = new.len(), "loaded revocations of certificates");
        }
    }

    /// Runs `connection`, and drops it if `certificate` is revoked. It gets its own task, which has nothing more to poll.
    pub(crate) async fn guard(&self, certificate: Option<Arc<Certificate>>, connection: BoxFuture<'static, ()>) {
        let Some(certificate) = certificate else {
            return connection.await;
        };
        // Register before the check, so that `settle` cannot miss a connection that has passed it.
        let open = Open(&self.0, self.0.connection_next.fetch_add(1, Ordering::Relaxed));
        self.0.open.send_modify(|all| drop(all.insert(open.1, certificate.clone())));
        if self.contains(&certificate) {
            return;
        }
        let (mut task, mut lists) = (JoinSet::new(), self.0.list.subscribe());
        task.spawn(connection);
        tokio::select! {
            biased;
            () = async { drop(lists.wait_for(|list| revocation::is_revoked(list, &certificate)).await) } => {}
            _ = task.join_next() => return,
        }
        task.shutdown().await;
        tracing::info!(names = ?certificate.names, serial = certificate.serial, "closed a connection with a revoked certificate");
    }

    /// Completes when the current list is in force: its connections are closed, and it is on disk.
    pub(crate) async fn settle(&self) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let (list, mut open) = (self.list(), self.0.open.subscribe());
        // This cannot fail while the sender exists.
        drop(
            open.wait_for(|all| !all.values().any(|each| revocation::is_revoked(&list, each)))
                .await,
        );
        let revoked = self.clone();
        let saved = base::runtime::unblock(move || revoked.save()).await;
        saved.unwrap_or_else(|| Err(io::Error::other("the node is shutting down")))
    }

    /// Saves each change, including those that the node missed while it was down. Runs until aborted.
    pub async fn keep_saved(self) {
        let mut lists = self.0.list.subscribe();
        loop {
            match self.settle().await {
                Ok(()) => drop(lists.changed().await),
                Err(error) => {
                    tracing::warn!(%error, file = FILE, "failed to save the revoked certificates");
                    base::runtime::sleep(SAVE_RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn save(&self) -> io::Result<()> {
        let Some(dir) = self.0.dir.get() else { return Ok(()) };
        let (mut saved, list) = (self.0.saved.lock(), self.list());
        if !Arc::ptr_eq(&saved, &list) {
            write(dir, list.to_vec())?;
            *saved = list;
        }
        Ok(())
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open.send_modify(|all| drop(all.remove(&self.1)));
    }
}

fn read(path: &Path) -> io::Result<Vec<Revocation>> {
    match fs::read(path)?.split_last_chunk::<4>() {
        Some((bytes, checksum)) if crc32fast::hash(bytes).to_be_bytes() == *checksum => {
            Ok(RevocationList::decode(bytes)?.revocations)
        }
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "its checksum does not match")),
    }
}

fn write(dir: &Path, revocations: Vec<Revocation>) -> io::Result<()> {
    let mut bytes = RevocationList { revocations }.encode_to_vec();
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    let path = dir.join(FILE);
    Ok(base::durable::replace(&path, &path.with_extension("next"), &bytes)?)
}

#[cfg(test)]
mod tests;
