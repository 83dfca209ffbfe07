//! [`Directory`]: reads and writes the files at a location. A write is atomic and durable, and a read verifies the checksum.
//!
//! If the location has a key, this is where files are encrypted and decrypted. Callers see only plain contents and their sizes.

mod listing;
mod offset;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use base::{WallTime, runtime};
use bytes::Bytes;
use futures::StreamExt;
use object_store::path::Path;
use object_store::{Attribute, ObjectStoreExt, PutMode, PutOptions};
use prost::Message;
use proto::ferrite_backup::DataFile;

pub use self::listing::{Consistency, Listing, Names};
use crate::blocking::unblock;
use crate::error::Defect;
use crate::location::{Client, Clients, Rejection, describe, is_denial};
use crate::{Error, Location, Result, envelope, local};

/// Files are read into memory, so a larger one is neither read nor written.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// Every service with a request that deletes many objects accepts this many.
const DELETES_PER_BATCH: usize = 256;
const RECHECK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct Directory {
    pub location: Location,
    client: Arc<Client>,
    prefix: Path,
}

/// Differs after a file was replaced. In a local directory, it also differs after any other file was created or deleted.
#[derive(PartialEq)]
pub(crate) struct Stamp(object_store::ObjectMeta, Option<(i64, i64)>);

impl Stamp {
    pub(crate) fn modified(&self) -> WallTime {
        WallTime(u64::try_from(self.0.last_modified.timestamp_millis()).unwrap_or(0))
    }
}

impl Directory {
    pub fn open(location: Location) -> Result<Directory> {
        Directory::new(Client::new(&location)?, location)
    }

    /// Like [`Directory::open`], but shares connections with other directories.
    pub fn open_with(location: Location, clients: &Clients) -> Result<Directory> {
        Directory::new(clients.connect(&location)?, location)
    }

    /// Follows a relative path, with the same connections.
    pub fn join(&self, relative: &str) -> Result<Directory> {
        Directory::new(self.client.clone(), self.location.join(relative))
    }

    /// The same directory, for files in TiKV's format.
    pub fn without_key(mut self) -> Directory {
        self.location = self.location.with_key(None);
        self
    }

    fn new(client: Arc<Client>, location: Location) -> Result<Directory> {
        let prefix = location.prefix()?;
        Ok(Directory {
            location,
            client,
            prefix,
        })
    }

    pub async fn list(&self) -> Result<Listing> {
        let mut listed = match self.local_path() {
            Some(path) => {
                let listed = unblock(move || listing::list(&path)).await;
                listed.map_err(|error| self.failed("", &error))?
            }
            None => self.list_bucket().await?,
        };
        let overhead = self.location.key().map_or(0, |_| envelope::ENCRYPTION_BYTES);
        for size in listed.files.values_mut() {
            *size = size.saturating_sub(overhead);
        }
        Ok(listed)
    }

    /// Like [`Directory::list`], for a directory whose files may be replaced faster than their sizes can be read.
    pub async fn names(&self) -> Result<Names> {
        if self.local_path().is_some() {
            return self.collect_names().await;
        }
        Ok(Names {
            files: self.list_bucket().await?.files.into_keys().collect(),
            consistency: Consistency::Ordered,
        })
    }

    /// Like [`Directory::names`], but holds only what `C` keeps of them. In a bucket, it also pages through all subdirectories.
    pub(crate) async fn collect_names<C: Default + Extend<String> + Send + 'static>(&self) -> Result<Names<C>> {
        if let Some(path) = self.local_path() {
            let listed = unblock(move || listing::names(&path)).await;
            return listed.map_err(|error| self.failed("", &error));
        }
        let depth = self.prefix.parts().count() + 1;
        let list = || async {
            let (mut objects, mut files) = (self.client.store().list(Some(&self.prefix)), C::default());
            while let Some(object) = objects.next().await {
                let path = object?.location;
                files.extend(path.filename().filter(|_| path.parts().count() == depth).map(str::to_owned));
            }
            Ok(files)
        };
        Ok(Names {
            files: self.client.call(list).await.map_err(|error| self.failed("", &error))?,
            consistency: Consistency::Ordered,
        })
    }

    async fn list_bucket(&self) -> Result<Listing> {
        let list = || async { self.client.store().list_with_delimiter(Some(&self.prefix)).await };
        let listed = self.client.call(list).await.map_err(|error| self.failed("", &error))?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        let files = listed.objects.iter().map(|object| (name(&object.location), object.size));
        let times = listed.objects.iter().map(|object| object.last_modified.timestamp_millis());
        Ok(Listing {
            files: files.collect(),
            directories: listed.common_prefixes.iter().map(name).collect(),
            modified: WallTime(u64::try_from(times.max().unwrap_or(0)).unwrap_or(0)),
        })
    }

    /// Starts a download and drops it. The response to `HEAD` has no body, so it would not state the cause of a failure.
    pub async fn exists(&self, name: &str) -> Result<bool> {
        let path = self.path(name)?;
        let open = || async { self.client.store().get(&path).await.map(drop) };
        match self.client.call(open).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => match self.failed(name, &error) {
                Error::Archived { .. } => Ok(true),
                error => Err(error),
            },
        }
    }

    /// Downloads nothing. Returns `None` if the file is missing or cannot be accessed.
    pub(crate) async fn stamp(&self, name: &str) -> Option<Stamp> {
        let changed = match self.local_path() {
            Some(path) => unblock(move || listing::change_time(&path)).await.ok()?,
            None => None,
        };
        let path = self.path(name).ok()?;
        let head = || async { self.client.store().head(&path).await };
        Some(Stamp(self.client.call(head).await.ok()?, changed))
    }

    /// Returns true if the directory's own name is a symbolic link.
    pub(crate) async fn is_link(&self) -> bool {
        let Some(path) = self.local_path() else { return false };
        unblock(move || path.is_symlink()).await
    }

    /// A prefix in a bucket disappears by itself.
    pub async fn remove_if_empty(&self) {
        if let Some(path) = self.local_path() {
            let _not_empty = unblock(move || std::fs::remove_dir(path)).await;
        }
    }

    /// Returns the content of a file of any format, without verifying more than its encryption.
    pub async fn download(&self, name: &str) -> Result<Bytes> {
        let path = self.path(name)?;
        let get = || async {
            let found = self.client.store().get(&path).await?;
            if found.meta.size > FILE_BYTES_MAX {
                return Ok(None);
            }
            found.bytes().await.map(Some)
        };
        let content = match self.client.call(get).await {
            Ok(Some(content)) => content,
            Ok(None) => return Err(self.defective(name, Defect::Corrupt("it is too large"))),
            Err(object_store::Error::NotFound { .. }) => return Err(Error::Missing { path: self.show(name) }),
            Err(error) => return Err(self.failed(name, &error)),
        };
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
        match self.put(name, content.clone(), options).await {
            // The response to an attempt was lost, and an immutable bucket has rejected the next one.
            Err(Error::Storage { .. }) if self.has_stored(name, &content).await => Ok(()),
            written => written,
        }
    }

    /// Waits only briefly for a service that has just failed.
    async fn has_stored(&self, name: &str, content: &Bytes) -> bool {
        self.local_path().is_none()
            && matches!(runtime::timeout(RECHECK_TIMEOUT, self.stamp(name)).await, Ok(Some(_)))
            && self.download(name).await.is_ok_and(|found| found == content)
    }

    async fn put(&self, name: &str, content: Bytes, options: PutOptions) -> Result<()> {
        if content.len() as u64 + envelope::ENCRYPTION_BYTES > FILE_BYTES_MAX {
            return Err(Error::TooLarge {
                path: self.show(name),
                bytes: content.len(),
            });
        }
        let (path, owned_name) = (self.path(name)?, name.to_owned());
        let content = match self.location.key().cloned() {
            Some(key) => unblock(move || envelope::encrypt(&key, &owned_name, &content)).await.into(),
            None => content,
        };
        let Some(directory) = self.location.local_path() else {
            let put = || async {
                let store = self.client.store();
                store.put_opts(&path, content.clone().into(), options.clone()).await
            };
            let written = self.client.call(put).await;
            return written.map(drop).map_err(|error| self.failed(name, &error));
        };
        let (path, replace) = (directory.join(name), options.mode != PutMode::Create);
        let written = unblock(move || local::write(&path, &content, replace)).await;
        written.map_err(|error| Error::Storage {
            path: self.show(name),
            reason: error.to_string(),
            is_denied: is_denial(&error),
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

    /// Deletes a file that is no longer needed. A failure is ignored, because buckets for backups often forbid deletes. A later
    /// prune deletes what is left.
    pub async fn discard(&self, name: &str) {
        let _left_behind = self.try_discard(&[name.to_owned()]).await;
    }

    /// Returns false if the storage has rejected one of the deletions.
    pub(crate) async fn try_discard(&self, names: &[String]) -> bool {
        self.delete_objects(names).await.is_ok()
    }

    /// Deletes those of the files that exist, and confirms that they are gone. Their order is kept, except within a batch of
    /// objects.
    pub async fn delete(&self, names: &[String]) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        self.delete_unconfirmed(names).await?;
        let left = self.names().await?.files;
        self.check_deleted(names.iter().find(|name| left.contains(*name)).map(String::as_str))
    }

    /// A service may report success and keep a file, so the caller must list the directory afterwards.
    pub(crate) async fn delete_unconfirmed(&self, names: &[String]) -> Result<()> {
        let deleted = match self.local_path() {
            Some(path) => {
                let names = names.to_vec();
                let deleted = unblock(move || local::delete(&path, &names)).await;
                deleted.map_err(|error| self.failed("", &error))
            }
            None => self.delete_objects(names).await,
        };
        match deleted {
            Err(Error::Storage { reason, .. }) => Err(self.not_deleted(reason)),
            deleted => deleted,
        }
    }

    /// `left` is a deleted file that a later listing has.
    pub(crate) fn check_deleted(&self, left: Option<&str>) -> Result<()> {
        match left {
            Some(name) => Err(self.not_deleted(format!("{} still exists", name.escape_debug()))),
            None => Ok(()),
        }
    }

    fn not_deleted(&self, reason: String) -> Error {
        let location = self.location.to_string();
        Error::NotDeleted { location, reason }
    }

    async fn delete_objects(&self, names: &[String]) -> Result<()> {
        for batch in names.chunks(DELETES_PER_BATCH) {
            let paths = batch.iter().map(|name| self.path(name)).collect::<Result<Vec<_>>>()?;
            self.client.delete(&paths).await.map_err(|error| self.failed("", &error))?;
        }
        Ok(())
    }

    /// The path of a local directory, for work on another thread.
    pub fn local_path(&self) -> Option<std::path::PathBuf> {
        self.location.local_path().map(ToOwned::to_owned)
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
        Path::parse(format!("{}/{name}", self.prefix)).map_err(|error| self.failed(name, &error))
    }

    /// Describes a failed access to the file `name`, or to the directory itself if that is empty.
    pub fn failed(&self, name: &str, error: &(dyn std::error::Error + 'static)) -> Error {
        let message = describe(error);
        let (path, rejection, mut reason) = (self.show(name), Rejection::of(&message), self.location.redact(message));
        match rejection {
            Some(Rejection::Expired) => return Error::CredentialsExpired { path, reason },
            Some(Rejection::Skewed) => reason += "; correct this machine's clock",
            Some(Rejection::Archived) => return Error::Archived { path },
            Some(Rejection::Transient | Rejection::Unsupported) | None => {}
        }
        let is_denied = is_denial(error);
        if is_denied && self.location.local_path().is_some() {
            reason += "; only its owner can read a local backup, so run the command and the stores as the same user";
        }
        Error::Storage { path, reason, is_denied }
    }
}
