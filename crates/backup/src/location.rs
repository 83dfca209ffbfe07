//! [`Location`]: where a backup is stored, the credentials for it, and the key of its files.

mod acl;
mod clients;
mod connect;
mod http;
mod listing;
mod obstacles;
mod parse;
mod response;
mod role;
#[cfg(test)]
mod tests;
mod transport;

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use crypto::MasterKey;
use proto::backup::storage_backend::Backend;
use proto::backup::{EncryptedStorage, StorageBackend};

pub(crate) use self::clients::{Client, Clients, describe};
pub(crate) use self::http::is_denial;
use self::obstacles::Obstacles;
pub use self::parse::redact_urls;
pub(crate) use self::response::Rejection;
use crate::{Error, Result};

const MASK: &str = "[redacted]";

/// A local directory, or a prefix in a bucket. It is displayed without credentials, and has no `Debug` for that reason.
#[derive(Clone, PartialEq)]
pub struct Location(Backend, Option<MasterKey>, Obstacles);

impl Location {
    /// Encrypts and decrypts all files in Ferrite's format with `key`, here and at the locations that this one leads to.
    pub fn with_key(self, key: Option<MasterKey>) -> Location {
        Location(self.0, key, self.2)
    }

    pub fn key(&self) -> Option<&MasterKey> {
        self.1.as_ref()
    }

    /// Returns why this process keeps repeating a request, here or at a location that was derived from the same one.
    pub fn obstacle(&self) -> Option<String> {
        let reason = self.redact(self.2.find(base::runtime::now())?);
        Some(format!("cannot access {self}: {reason}"))
    }

    pub fn from_wire(storage: Option<StorageBackend>) -> Result<Location> {
        let StorageBackend { backend, encrypted } = storage.unwrap_or_default();
        let (backend, key) = match encrypted {
            Some(encrypted) => {
                let key = MasterKey::from_bytes(&encrypted.key).ok_or(Error::Key("expected 32 bytes"))?;
                (encrypted.storage.and_then(|storage| storage.backend), Some(key))
            }
            None => (backend, None),
        };
        backend
            .map(|backend| Location(backend, key, Obstacles::default()))
            .ok_or(Error::Unsupported("storage other than a local path, S3, GCS or Azure"))
    }

    /// Makes explicit what BR means where `ferrite ctl` means something else.
    pub fn adapt_from_br(storage: &mut Option<StorageBackend>) {
        // BR prefers the SAS token to the key.
        if let Some(Backend::AzureBlobStorage(azure)) = storage.as_mut().and_then(|storage| storage.backend.as_mut())
            && !azure.access_sig.is_empty()
        {
            azure.shared_key.clear();
        }
    }

    pub fn to_wire(&self) -> Option<StorageBackend> {
        let storage = StorageBackend {
            backend: Some(self.0.clone()),
            encrypted: None,
        };
        let Some(key) = self.key() else { return Some(storage) };
        let (storage, key) = (Some(storage.into()), Bytes::copy_from_slice(key.expose()));
        Some(StorageBackend {
            backend: None,
            encrypted: Some(EncryptedStorage { storage, key }.into()),
        })
    }

    pub fn local_path(&self) -> Option<&Path> {
        matches!(self.0, Backend::Local(_)).then(|| Path::new(self.path()))
    }

    /// The storage class of new data files, or an empty string for the bucket's default.
    pub fn storage_class(&self) -> &str {
        match &self.0 {
            Backend::Local(_) => "",
            Backend::S3(s3) => &s3.storage_class,
            Backend::Gcs(gcs) => &gcs.storage_class,
            Backend::AzureBlobStorage(azure) => &azure.storage_class,
        }
    }

    /// Names the service within which the bucket's name is unique. It is empty for AWS, GCS and local directories.
    pub fn service(&self) -> String {
        match &self.0 {
            Backend::Local(_) => String::new(),
            Backend::S3(s3) => s3.endpoint.clone(),
            Backend::Gcs(gcs) => gcs.endpoint.clone(),
            Backend::AzureBlobStorage(azure) => format!("{}{}", azure.endpoint, azure.account_name),
        }
    }

    /// Follows a relative path within the same bucket or file system.
    pub fn join(&self, relative: &str) -> Location {
        self.with_path(segments(&format!("{}/{relative}", self.path())).join("/"))
    }

    fn with_path(&self, path: String) -> Location {
        let mut backend = self.0.clone();
        match &mut backend {
            Backend::Local(local) => local.path = format!("/{path}"),
            Backend::S3(s3) => s3.prefix = path,
            Backend::Gcs(gcs) => gcs.prefix = path,
            Backend::AzureBlobStorage(azure) => azure.prefix = path,
        }
        Location(backend, self.1.clone(), self.2.clone())
    }

    /// The relative path to `other`, unless that is in another bucket.
    pub fn path_to(&self, other: &Location) -> Option<String> {
        let (from, to) = (segments(self.path()), segments(other.path()));
        let shared = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
        (self.root() == other.root()).then(|| "../".repeat(from.len() - shared) + &to[shared..].join("/"))
    }

    /// Removes credentials from a message of the storage service or its client, which may quote a request.
    pub fn redact(&self, mut message: String) -> String {
        let secrets: &[&String] = match &self.0 {
            Backend::Local(_) => &[],
            Backend::S3(s3) => &[&s3.session_token, &s3.secret_access_key, &s3.access_key, &s3.external_id],
            Backend::Gcs(gcs) => &[&gcs.credentials_blob],
            Backend::AzureBlobStorage(azure) => &[&azure.shared_key, &azure.access_sig],
        };
        for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
            message = message.replace(*secret, MASK);
        }
        // These also cover credentials that were re-encoded, or that came from the machine's own identity.
        for marker in [
            "sig=",
            "x-amz-security-token:",
            "<AWSAccessKeyId>",
            "<Token-0>",
            "<CanonicalRequestBytes>",
        ] {
            let ends: &[char] = if marker.starts_with('<') {
                &['<']
            } else {
                &['&', ' ', '\n', '<', ')']
            };
            let mut parts = message.split(marker);
            let first = parts.next().unwrap_or_default().to_owned();
            message = parts.fold(first, |text, part| {
                text + marker + MASK + part.trim_start_matches(|c| !ends.contains(&c))
            });
        }
        message
    }

    fn root(&self) -> String {
        match &self.0 {
            Backend::Local(_) => String::new(),
            Backend::S3(s3) => format!("s3://{}", s3.bucket),
            Backend::Gcs(gcs) => format!("gs://{}", gcs.bucket),
            Backend::AzureBlobStorage(azure) => format!("azure://{}", azure.bucket),
        }
    }

    fn path(&self) -> &str {
        match &self.0 {
            Backend::Local(local) => &local.path,
            Backend::S3(s3) => &s3.prefix,
            Backend::Gcs(gcs) => &gcs.prefix,
            Backend::AzureBlobStorage(azure) => &azure.prefix,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.root(), self.path().trim_matches('/'))
    }
}

/// Splits a path, and resolves `.` and `..`.
fn segments(path: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            name => segments.push(name),
        }
    }
    segments
}
