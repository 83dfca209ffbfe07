//! [`Directory`]: reads and writes the files at a location. A write is atomic and durable, and a read verifies the checksum.
//!
//! If the location has a key, this is where files are encrypted and decrypted. Callers see only plain contents and their sizes.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;
use object_store::path::Path;
use object_store::{Attribute, ObjectStore, ObjectStoreExt, PutMode, PutOptions};
use prost::Message;
use proto::ferrite_backup::DataFile;

use crate::error::Defect;
use crate::location::Clients;
use crate::{Error, Location, Result, envelope, local};

/// Files are read into memory. The manifest of a million regions is smaller than this.
const FILE_BYTES_MAX: u64 = 1 << 30;
const LIST_ATTEMPTS: usize = 3;
/// A listing that has failed after this long has had the client's own retries.
const LIST_RETRY_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone)]
pub struct Directory {
    pub location: Location,
    store: Arc<dyn ObjectStore>,
    prefix: Path,
}

pub struct Listing {
    /// Sizes by name.
    pub files: BTreeMap<String, u64>,
    pub directories: Vec<String>,
}

impl Directory {
    pub fn open(location: Location) -> Result<Directory> {
        Directory::new(location.connect()?, location)
    }

    /// Like [`Directory::open`], but shares connections with other directories.
    pub fn open_with(location: Location, clients: &Clients) -> Result<Directory> {
        Directory::new(clients.connect(&location)?, location)
    }

    /// Follows a relative path, with the same connections.
    pub fn join(&self, relative: &str) -> Result<Directory> {
        Directory::new(self.store.clone(), self.location.join(relative))
    }

    /// The same directory, for files in TiKV's format.
    pub fn without_key(mut self) -> Directory {
        self.location = self.location.with_key(None);
        self
    }

    fn new(store: Arc<dyn ObjectStore>, location: Location) -> Result<Directory> {
        let prefix = location.prefix()?;
        Ok(Directory { location, store, prefix })
    }

    pub async fn list(&self) -> Result<Listing> {
        let mut attempts = 1..;
        // The client retries everything but a listing whose response breaks off.
        let listed = loop {
            let started = MonoTime::now();
            let listed = self.store.list_with_delimiter(Some(&self.prefix)).await;
            if listed.is_ok() || attempts.next() >= Some(LIST_ATTEMPTS) || MonoTime::now().since(started) > LIST_RETRY_TIMEOUT {
                break listed;
            }
        };
        let listed = listed.map_err(|error| self.failed("", error))?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        let overhead = self.location.key().map_or(0, |_| envelope::ENCRYPTION_BYTES);
        Ok(Listing {
            files: listed
                .objects
                .iter()
                .map(|object| (name(&object.location), object.size.saturating_sub(overhead)))
                .collect(),
            directories: listed.common_prefixes.iter().map(name).collect(),
        })
    }

    pub async fn exists(&self, name: &str) -> Result<bool> {
        match self.store.head(&self.path(name)?).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed(name, error)),
        }
    }

    /// Returns the content of a file of any format, without verifying more than its encryption.
    pub async fn download(&self, name: &str) -> Result<Bytes> {
        let found = self.store.get(&self.path(name)?).await.map_err(|error| match error {
            object_store::Error::NotFound { .. } => Error::Missing { path: self.show(name) },
            error => self.failed(name, error),
        })?;
        if found.meta.size > FILE_BYTES_MAX {
            return Err(self.defective(name, Defect::Corrupt("it is too large")));
        }
        let content = found.bytes().await.map_err(|error| self.failed(name, error))?;
        let (key, stored, owned_name) = (self.location.key().cloned(), content.clone(), name.to_owned());
        let decrypted = match key {
            Some(key) => unblock(move || envelope::decrypt(Some(&key), &owned_name, &stored)).await,
            None => envelope::decrypt(None, name, &stored),
        };
        Ok((decrypted.map_err(|defect| self.defective(name, defect))?).map_or(content, Bytes::from))
    }

    /// Returns the body of a file, and its name, size and checksum.
    pub async fn read(&self, name: &str) -> Result<(Bytes, DataFile)> {
        self.unseal(name, self.download(name).await?).await
    }

    /// Like [`Directory::read`], for a downloaded file.
    pub async fn unseal(&self, name: &str, content: Bytes) -> Result<(Bytes, DataFile)> {
        let size = content.len() as u64;
        let opened = unblock(move || envelope::open(&content).map(|(body, checksum)| (content.slice_ref(body), checksum)));
        let (body, checksum) = opened.await.map_err(|defect| self.defective(name, defect))?;
        Ok((
            body,
            DataFile {
                name: name.to_owned(),
                size,
                checksum,
                ..DataFile::default()
            },
        ))
    }

    /// Returns the body of a file that must match its description.
    pub async fn read_expected(&self, expected: &DataFile) -> Result<Bytes> {
        self.unseal_expected(expected, self.download(&expected.name).await?).await
    }

    /// Like [`Directory::read_expected`], for a downloaded file.
    pub async fn unseal_expected(&self, expected: &DataFile, content: Bytes) -> Result<Bytes> {
        let (body, found) = self.unseal(&expected.name, content).await?;
        if (found.size, found.checksum) != (expected.size, expected.checksum) {
            return Err(self.defective(&expected.name, Defect::Corrupt("it is not the file that the manifest lists")));
        }
        Ok(body)
    }

    pub async fn read_message<M: Message + Default>(&self, name: &str) -> Result<(M, DataFile)> {
        let (body, file) = self.read(name).await?;
        let message = M::decode(body).map_err(|_| self.defective(name, Defect::Corrupt("invalid message")))?;
        Ok((message, file))
    }

    /// Writes a data file, in the location's storage class.
    pub async fn write(&self, name: &str, content: Bytes) -> Result<()> {
        let (mut options, class) = (PutOptions::default(), self.location.storage_class());
        if !class.is_empty() {
            options.attributes.insert(Attribute::StorageClass, class.to_owned().into());
        }
        self.put(name, content, options).await
    }

    async fn put(&self, name: &str, content: Bytes, options: PutOptions) -> Result<()> {
        let (path, owned_name) = (self.path(name)?, name.to_owned());
        let content = match self.location.key().cloned() {
            Some(key) => unblock(move || envelope::encrypt(&key, &owned_name, &content)).await.into(),
            None => content,
        };
        let Some(directory) = self.location.local_path() else {
            let written = self.store.put_opts(&path, content.into(), options).await;
            return written.map(drop).map_err(|error| self.failed(name, error));
        };
        let (path, replace) = (directory.join(name), options.mode != PutMode::Create);
        let written = unblock(move || local::write(&path, &content, replace)).await;
        written.map_err(|error| Error::Storage {
            path: self.show(name),
            reason: error.to_string(),
        })
    }

    /// Like [`Directory::create`], for a message with a header and a checksum.
    pub async fn create_message(&self, name: &str, message: &impl Message) -> Result<()> {
        let mut content = envelope::begin();
        message.encode(&mut content).expect("a vector grows");
        envelope::seal(&mut content);
        self.create(name, content.into()).await
    }

    /// Writes a file unless a different one has that name.
    pub async fn create(&self, name: &str, content: Bytes) -> Result<()> {
        if self.put(name, content.clone(), PutMode::Create.into()).await.is_ok() {
            return Ok(());
        }
        match self.download(name).await {
            // Only the response was lost.
            Ok(found) if found == content => Ok(()),
            Ok(_) => Err(Error::Exists {
                location: self.location.to_string(),
            }),
            // Some services and file systems have no conditional writes.
            Err(Error::Missing { .. }) => self.put(name, content, PutOptions::default()).await,
            Err(error) => Err(error),
        }
    }

    /// Deletes a file that is no longer needed. A failure is ignored, because buckets for backups often forbid deletes.
    pub async fn discard(&self, name: &str) {
        let _left_behind = self.delete(name).await;
    }

    /// Deletes a file if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        match self.store.delete(&self.path(name)?).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(name, error)),
        }
    }

    /// The full name of a file, for messages.
    pub fn show(&self, name: &str) -> String {
        format!("{}/{}", self.location, name.escape_debug())
    }

    pub fn defective(&self, name: &str, defect: Defect) -> Error {
        Error::File {
            path: self.show(name),
            defect,
        }
    }

    /// Parsing rejects `..`, so a name cannot leave the directory.
    fn path(&self, name: &str) -> Result<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(|error| self.failed(name, error.into()))
    }

    fn failed(&self, name: &str, error: object_store::Error) -> Error {
        // The client's message ends at "error sending request". A refused connection or a bad certificate is further down.
        let mut reason = error.to_string();
        for cause in std::iter::successors(error.source(), |cause| (*cause).source()).map(ToString::to_string) {
            if !reason.contains(&cause) {
                reason = format!("{reason}: {cause}");
            }
        }
        if self.location.local_path().is_some() && reason.contains("Permission denied") {
            reason += "; only its owner can read a local backup, so run the command and the stores as the same user";
        }
        Error::Storage {
            path: self.show(name),
            reason: self.location.redact(reason),
        }
    }
}

/// Runs `work` on a thread of its own. Callers limit how many run at once.
pub async fn unblock<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    base::thread::spawn("backup", move || drop(sender.send(work())));
    receiver.await.expect("a panic in a thread ends the process")
}
