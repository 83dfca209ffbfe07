//! An object store as a tier: S3, Google Cloud Storage, Azure, an HTTP server that accepts PUT, or a directory.
//!
//! An object is a [`Head`] followed by the body. Its path is `PREFIX/cas/ab/<hex>`, `PREFIX/cas-blake3/ab/<hex>` or
//! `PREFIX/named/<hash of the instance>/ab/<hex>`. The time of a purge is in `PREFIX/purged/key/<hex>` or
//! `PREFIX/purged/instance/<hash of the instance>`, and the log of purges is `PREFIX/purged/log.json`.

mod directory;
mod progress;

use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use ::http::{HeaderMap, HeaderValue, header};
use anyhow::Context as _;
use base::WallTime;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blob_store::Content;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    ClientOptions, GetOptions, GetRange, GetResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    ObjectStoreScheme, PutMode, PutPayload, RetryConfig, UpdateVersion,
};
use tokio::runtime::Handle;
use url::{Position, Url};

use self::directory::{Directory, Require};
use self::progress::Patience;
use super::purge::{begin_send, purge_record, purge_time};
use super::{Body, Error, Found, Head, Id, Purge, Terms, Tier, Ttl, instance_hash};
use crate::config::{TierMode, UpstreamConfig};
use crate::name::percent_decode;

/// Larger bodies are uploaded in parts of this size. Stores require at least 5 MiB for every part but the last.
const PART: usize = 8 << 20;
/// The timeout for aborting a multipart upload.
const ABORT_MAX: Duration = Duration::from_mins(1);
/// Larger content is sent only after checking that the store lacks it.
const CHECK_FIRST_MIN: u64 = 1 << 20;
/// Concurrent lookups for one request.
const LOOKUPS: usize = 32;
/// Retries by the store's client, for transient errors.
const RETRIES: usize = 1;
/// Attempts to record a purge while other servers record the same one.
const RECORD_ATTEMPTS_MAX: usize = 8;
/// A larger log of purges counts as damaged.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// The log of purges, as it was read.
#[derive(Clone)]
pub(super) struct StoredLog {
    pub bytes: Bytes,
    meta: ObjectMeta,
}

/// An object store.
pub struct Objects {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    location: String,
    ttl: Ttl,
    patience: Patience,
    is_writable: bool,
    /// An ETag changes with every write. That of a directory or an HTTP server may depend only on the time and the size.
    has_exact_etags: bool,
    /// Completed once the bucket has denied a read.
    denial_logged: Once,
    /// `None` for any other kind of store.
    directory: Option<Arc<Directory>>,
}

impl Objects {
    /// Does not connect yet. Fails for an unsupported URL or option.
    pub fn new(config: &UpstreamConfig) -> anyhow::Result<Objects> {
        let url = Url::parse(&config.url).context("upstream.url")?;
        let mut location = url.clone();
        // Keep credentials off the status page.
        let _no_host = location.set_username("").and_then(|()| location.set_password(None));
        location.set_query(None);
        let (scheme, prefix) = ObjectStoreScheme::parse(&url).with_context(|| format!("upstream.url = {location}"))?;
        let has_exact_etags = !matches!(scheme, ObjectStoreScheme::Local | ObjectStoreScheme::Http);
        let store = open(scheme, &url, config).context("upstream")?;
        Ok(Objects {
            store,
            prefix,
            location: location.to_string(),
            ttl: Ttl(config.ttl.0),
            patience: Patience(config.timeout.0),
            is_writable: config.mode != TierMode::Read,
            has_exact_etags,
            denial_logged: Once::new(),
            directory: None,
        })
    }

    /// Makes a tier in a directory fail while its share is not mounted. The local file `record` keeps what that needs.
    pub(super) fn with_mount_check(mut self, record: PathBuf) -> Objects {
        if self.location.starts_with("file:") {
            self.directory = Some(Directory::new(format!("/{}", self.prefix).into(), record, self.is_writable));
        }
        self
    }

    async fn check_directory(&self, require: Require) -> Result<(), Error> {
        match &self.directory {
            Some(directory) => self.patience.request(directory.check(require)).await,
            None => Ok(()),
        }
    }

    /// Creates the top-level folder of `path` in a directory, because the store would let everyone read it.
    async fn create_folder_of(&self, path: &Path) -> Result<(), Error> {
        let folder = path.prefix_match(&self.prefix).and_then(|mut parts| parts.next());
        match self.directory.as_ref().zip(folder) {
            Some((directory, folder)) => self.patience.request(directory.create(folder.as_ref().to_owned())).await,
            None => Ok(()),
        }
    }

    fn log_path(&self) -> Path {
        self.prefix.clone().join("purged").join("log.json")
    }

    /// Returns the log of purges, if there is one. It is not downloaded if it still is the `known` one.
    pub(super) async fn read_log(&self, known: Option<StoredLog>) -> Result<Option<StoredLog>, Error> {
        let options = GetOptions {
            if_none_match: known
                .as_ref()
                .and_then(|known| known.meta.e_tag.clone())
                .filter(|_| self.has_exact_etags),
            ..GetOptions::default()
        };
        let found = match self.open_with(&self.log_path(), options).await {
            Err(Error::Object(object_store::Error::NotModified { .. })) if known.is_some() => return Ok(known),
            found => found?,
        };
        let Some(found) = found else {
            return self.check_directory(Require::NotLost).await.map(|()| None);
        };
        let meta = found.meta.clone();
        let bytes = if meta.size <= LOG_BYTES_MAX {
            self.patience.request(found.bytes()).await?
        } else {
            Bytes::new()
        };
        Ok(Some(StoredLog { bytes, meta }))
    }

    /// Writes the log of purges. A store with conditional writes fails with [`Error::Exists`] unless it still has `replaced`.
    pub(super) async fn write_log(&self, bytes: Bytes, replaced: Option<StoredLog>) -> Result<(), Error> {
        self.check_present().await?;
        let (path, mode) = (self.log_path(), replaced.map_or(PutMode::Create, |log| replacing(&log.meta)));
        self.create_folder_of(&path).await?;
        self.write(&path, bytes.into(), mode).await
    }

    fn folder(&self, content: Content, instance: &str) -> Path {
        let prefix = &self.prefix;
        match content {
            Content::Sha256 => prefix.clone().join("cas"),
            Content::Blake3 => prefix.clone().join("cas-blake3"),
            Content::Named => prefix.clone().join("named").join(instance_hash(instance)),
        }
    }

    fn path(&self, id: Id<'_>) -> Path {
        let hex = id.key.to_string();
        self.folder(id.content, id.instance).join(&hex[..2]).join(hex)
    }

    fn purge_path(&self, what: Purge<'_>) -> Path {
        let folder = self.prefix.clone().join("purged");
        match what {
            Purge::Blob(id) => folder.join("key").join(id.key.to_string()),
            Purge::Instance(instance) => folder.join("instance").join(instance_hash(instance)),
        }
    }

    /// Starts reading an object, if it exists.
    async fn open(&self, path: &Path, range: Option<GetRange>) -> Result<Option<GetResult>, Error> {
        let options = GetOptions {
            range,
            ..GetOptions::default()
        };
        self.open_with(path, options).await
    }

    async fn open_with(&self, path: &Path, options: GetOptions) -> Result<Option<GetResult>, Error> {
        match self.patience.request(self.store.get_opts(path, options)).await {
            Ok(found) => Ok(Some(found)),
            Err(Error::Object(object_store::Error::NotFound { .. })) => Ok(None),
            // S3 says this of a missing key to a caller that may not list the bucket. Wrong credentials have other codes.
            Err(Error::Object(object_store::Error::PermissionDenied { source, .. }))
                if source.to_string().contains("<Code>AccessDenied<") =>
            {
                self.denial_logged.call_once(|| {
                    tracing::warn!("the bucket denied a read, which counts as a miss; allow s3:GetObject and s3:ListBucket");
                });
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    async fn head(&self, path: &Path) -> Result<Option<Head>, Error> {
        match self.open(path, Some(GetRange::Bounded(0..Head::LEN as u64))).await? {
            Some(found) => Head::decode(&self.patience.request(found.bytes()).await?).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the content length of a blob that is neither purged nor about to expire.
    async fn usable_len(&self, id: Id<'_>) -> Result<Option<u64>, Error> {
        match self.head(&self.path(id)).await?.filter(|head| self.ttl.has_time_left(head)) {
            Some(head) => Ok(head.is_after(self.purged_ms(id).await?).then_some(head.len)),
            None => Ok(None),
        }
    }

    /// Returns the recorded time of a purge, and the condition for replacing just that record.
    async fn read_purge(&self, what: Purge<'_>) -> Result<(Option<u64>, PutMode), Error> {
        let Some(found) = self.open(&self.purge_path(what), None).await? else {
            return Ok((None, PutMode::Create));
        };
        let mode = replacing(&found.meta);
        if found.meta.size != size_of::<u64>() as u64 {
            return Ok((None, mode));
        }
        Ok((purge_time(&self.patience.request(found.bytes()).await?), mode))
    }

    /// Writes an object. A store with conditional writes fails with [`Error::Exists`] unless `mode` holds.
    async fn write(&self, path: &Path, payload: PutPayload, mode: PutMode) -> Result<(), Error> {
        use object_store::Error::{AlreadyExists, NotImplemented, NotSupported, Precondition};
        let put = |payload: PutPayload| async move {
            match self.store.put_opts(path, payload.clone(), mode.into()).await {
                Err(NotImplemented { .. } | NotSupported { .. }) => self.store.put(path, payload).await,
                written => written,
            }
        };
        match self.patience.upload(payload, put).await {
            Err(Error::Object(AlreadyExists { .. } | Precondition { .. })) => Err(Error::Exists),
            written => written.map(drop),
        }
    }
}

#[tonic::async_trait]
impl Tier for Objects {
    fn kind(&self) -> &'static str {
        "objects"
    }

    fn location(&self) -> String {
        self.location.clone()
    }

    async fn get(&self, id: Id<'_>) -> Result<Option<Found>, Error> {
        let (found, purged_ms) = futures::future::try_join(self.open(&self.path(id), None), self.purged_ms(id)).await?;
        let Some(found) = found else { return Ok(None) };
        let mut stream = found.into_stream();
        let mut start = Vec::new();
        while start.len() < Head::LEN {
            let Some(bytes) = stream.try_next().await? else { break };
            start.extend_from_slice(&bytes);
        }
        let head = Head::decode(&start)?;
        if !head.is_after(purged_ms) {
            return Ok(None);
        }
        let rest = Bytes::from(start).slice(Head::LEN..);
        let body = futures::stream::iter([Ok(rest)]).chain(stream.map_err(Error::from));
        Ok(Some(Found {
            is_old: self.ttl.is_old(&head),
            head,
            body: body.boxed(),
        }))
    }

    async fn has(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let lookups: Vec<_> = ids.iter().map(|id| self.usable_len(*id)).collect();
        futures::stream::iter(lookups).buffered(LOOKUPS).try_collect().await
    }

    async fn put(&self, id: Id<'_>, terms: Terms, mut head: Head, body: Body) -> Result<(), Error> {
        let path = self.path(id);
        let purged_ms = begin_send(self, id, terms, &mut head).await?;
        let (keeps_existing, is_cancelled) = (terms.keeps_existing(id), terms.is_cancelled_by(purged_ms));
        let is_content = id.content != Content::Named;
        let checks_first = keeps_existing || (is_content && (is_cancelled || head.stored > CHECK_FIRST_MIN));
        let stored = if checks_first { self.head(&path).await? } else { None };
        match stored.filter(|stored| stored.is_after(purged_ms)) {
            Some(existing) if keeps_existing => return existing.has_content_of(&head).then_some(()).ok_or(Error::Exists),
            Some(existing) if existing.len == head.len && !self.ttl.is_old(&existing) => return Ok(()),
            None if is_cancelled => return Err(Error::Purged),
            // Content that is present despite a purge was uploaded again, and may be renewed.
            Some(_) | None => {}
        }
        self.create_folder_of(&path).await?;
        let start = Ok(Bytes::copy_from_slice(&head.encode()));
        let body = futures::stream::iter([start]).chain(body).boxed();
        if head.stored > PART as u64 {
            match self.patience.request(self.store.put_multipart(&path)).await {
                Ok(upload) => send_in_parts(upload, body, self.patience).await,
                // Plain HTTP servers do not support multipart uploads.
                Err(Error::Object(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. })) => {
                    Err(Error::TooLarge)
                }
                Err(error) => Err(error),
            }?;
        } else {
            let parts: Vec<Bytes> = body.try_collect().await?;
            let mode = if keeps_existing && stored.is_none() {
                PutMode::Create
            } else {
                PutMode::Overwrite
            };
            self.write(&path, parts.into_iter().collect(), mode).await?;
        }
        // This also remembers a directory that the send has created.
        self.check_directory(Require::Present).await
    }

    async fn check_present(&self) -> Result<(), Error> {
        self.check_directory(Require::Present).await
    }

    async fn record_purge(&self, what: Purge<'_>) -> Result<(), Error> {
        let now_ms = WallTime::now().0;
        for _ in 0..RECORD_ATTEMPTS_MAX {
            // Without the condition, a write that arrives late would lower the time.
            let (recorded_ms, mode) = self.read_purge(what).await?;
            self.check_present().await?;
            if recorded_ms >= Some(now_ms) {
                return Ok(());
            }
            let path = self.purge_path(what);
            self.create_folder_of(&path).await?;
            match self.write(&path, purge_record(now_ms).into(), mode).await {
                Err(Error::Exists) => {}
                written => return written,
            }
        }
        Err(Error::Exists)
    }

    async fn purged_ms(&self, id: Id<'_>) -> Result<Option<u64>, Error> {
        let reads: Vec<_> = Purge::covering(id).map(|what| self.read_purge(what)).collect();
        let records = futures::future::try_join_all(reads).await?;
        // Every read and send passes here. The records of a share that is not mounted only seem to be absent.
        self.check_directory(Require::NotLost).await?;
        Ok(records.into_iter().filter_map(|(time_ms, _)| time_ms).max())
    }

    async fn remove(&self, id: Id<'_>) -> Result<bool, Error> {
        let path = self.path(id);
        // S3 confirms the deletion of a missing object too. An unreadable header must not prevent the deletion.
        let is_missing = matches!(self.head(&path).await, Ok(None));
        match self.store.delete(&path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(!is_missing),
            Err(error) => Err(error.into()),
        }
    }

    async fn remove_instance(&self, instance: &str) -> Result<bool, Error> {
        let folder = self.folder(Content::Named, instance);
        let paths = self.store.list(Some(&folder)).map_ok(|object| object.location).boxed();
        let (mut deletions, mut found) = (self.store.delete_stream(paths), false);
        while self.patience.bulk_request(deletions.try_next()).await?.is_some() {
            found = true;
        }
        Ok(found)
    }
}

/// Returns the condition for replacing just this version of an object.
fn replacing(meta: &ObjectMeta) -> PutMode {
    match (meta.e_tag.clone(), meta.version.clone()) {
        (None, None) => PutMode::Overwrite,
        (e_tag, version) => PutMode::Update(UpdateVersion { e_tag, version }),
    }
}

async fn send_in_parts(upload: Box<dyn MultipartUpload>, body: Body, patience: Patience) -> Result<(), Error> {
    let mut upload = AbortOnDrop(Some(upload), Handle::current());
    let mut parts = std::pin::pin!(parts(body));
    while let Some(part) = parts.try_next().await? {
        patience.upload(part, |part| upload.get().put_part(part)).await?;
    }
    patience.bulk_request(upload.get().complete()).await?;
    upload.0 = None;
    Ok(())
}

/// Splits a body into parts of exactly [`PART`] bytes, except for the last. Some stores require equal sizes.
fn parts(body: Body) -> impl Stream<Item = Result<PutPayload, Error>> + Send {
    futures::stream::try_unfold((body.fuse(), Bytes::new()), |(mut body, mut rest)| async move {
        let (mut part, mut len) = (Vec::new(), 0);
        while len < PART {
            if rest.is_empty() {
                let Some(bytes) = body.try_next().await? else { break };
                rest = bytes;
            }
            let now = rest.split_to(rest.len().min(PART - len));
            len += now.len();
            part.push(now);
        }
        Ok((len > 0).then(|| (part.into_iter().collect(), (body, rest))))
    })
}

/// Aborts an incomplete multipart upload when it is dropped after an error or a timeout. Otherwise its parts would be billed.
struct AbortOnDrop(Option<Box<dyn MultipartUpload>>, Handle);

impl AbortOnDrop {
    fn get(&mut self) -> &mut dyn MultipartUpload {
        self.0.as_deref_mut().expect("it is there until it is complete")
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some(mut upload) = self.0.take() {
            self.1
                .spawn(async move { tokio::time::timeout(ABORT_MAX, upload.abort()).await });
        }
    }
}

fn open(scheme: ObjectStoreScheme, url: &Url, config: &UpstreamConfig) -> anyhow::Result<Arc<dyn ObjectStore>> {
    use object_store::{aws, azure, gcp, http, local, memory};
    let retry = RetryConfig {
        max_retries: RETRIES,
        retry_timeout: config.timeout.0,
        ..RetryConfig::default()
    };
    // A transfer may take any time while it makes progress.
    let mut client = ClientOptions::new()
        .with_timeout_disabled()
        .with_connect_timeout(config.timeout.0)
        .with_allow_http(url.scheme() == "http");
    if scheme == ObjectStoreScheme::Http {
        client = client.with_default_headers(credentials(url));
    }
    // The builders have the same methods but no common trait.
    macro_rules! cloud {
        ($builder:expr, $prefix:expr) => {{
            install_tls_provider();
            let mut builder = $builder.with_retry(retry).with_client_options(client);
            // That has replaced the client's options from the environment, such as `AWS_ALLOW_HTTP`.
            for (name, value) in $prefix.into_iter().flat_map(chassis::config::variables) {
                if let Ok(key) = name.parse() {
                    builder = builder.with_config(key, value);
                }
            }
            for (name, value) in &config.options {
                let key = name.to_ascii_lowercase().parse();
                let key = key.map_err(|_| anyhow::anyhow!("unknown key {name:?} in upstream.options for {}", url.scheme()))?;
                builder = builder.with_config(key, value);
            }
            Arc::new(builder.build()?) as Arc<dyn ObjectStore>
        }};
    }
    let text = url.to_string();
    let host = &url[Position::BeforeHost..Position::BeforePath];
    Ok(match scheme {
        ObjectStoreScheme::AmazonS3 => cloud!(aws::AmazonS3Builder::from_env().with_url(text), Some("AWS_")),
        ObjectStoreScheme::GoogleCloudStorage => {
            cloud!(gcp::GoogleCloudStorageBuilder::from_env().with_url(text), Some("GOOGLE_"))
        }
        ObjectStoreScheme::MicrosoftAzure => cloud!(azure::MicrosoftAzureBuilder::from_env().with_url(text), Some("AZURE_")),
        ObjectStoreScheme::Http => cloud!(http::HttpBuilder::new().with_url(format!("{}://{host}", url.scheme())), None),
        ObjectStoreScheme::Local => Arc::new(local::LocalFileSystem::new()),
        ObjectStoreScheme::Memory => Arc::new(memory::InMemory::new()),
        other => anyhow::bail!("unsupported object store {other:?}"),
    })
}

/// Converts the URL's user and password into an `Authorization` header, because the HTTP store's client omits them.
fn credentials(url: &Url) -> HeaderMap {
    let plain = |text: &str| percent_decode(text).unwrap_or_else(|| text.into());
    let user_info = [plain(url.username()), plain(url.password().unwrap_or_default())].join(&b':');
    let mut headers = HeaderMap::new();
    if user_info != b":" {
        let value = format!("Basic {}", STANDARD.encode(user_info));
        let mut value = HeaderValue::try_from(value).expect("base64 makes a header");
        value.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, value);
    }
    headers
}

/// The HTTP client uses the process-wide TLS provider, so install the one that the rest of the server uses.
fn install_tls_provider() {
    tls::install_provider();
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use object_store::{PutResult, UploadPart};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    #[derive(Debug, PartialEq)]
    enum Event {
        Part(usize),
        Complete,
        Abort,
    }

    #[derive(Debug)]
    struct Upload {
        events: UnboundedSender<Event>,
        /// Its part uploads never finish.
        hangs: bool,
    }

    #[tonic::async_trait]
    impl MultipartUpload for Upload {
        fn put_part(&mut self, data: PutPayload) -> UploadPart {
            self.events.send(Event::Part(data.content_length())).expect("is heard");
            if self.hangs {
                futures::future::pending().boxed()
            } else {
                futures::future::ready(Ok(())).boxed()
            }
        }

        async fn complete(&mut self) -> object_store::Result<PutResult> {
            self.events.send(Event::Complete).expect("is heard");
            Err(object_store::Error::NotImplemented {
                operation: String::new(),
                implementer: String::new(),
            })
        }

        async fn abort(&mut self) -> object_store::Result<()> {
            self.events.send(Event::Abort).expect("is heard");
            Ok(())
        }
    }

    #[tokio::test]
    async fn multipart_upload_has_equal_parts_and_aborts_on_failure() {
        for hangs in [false, true] {
            let (events, mut receiver) = unbounded_channel();
            let piece = Bytes::from(vec![0; 3 * PART / 4]);
            let body = futures::stream::iter([Bytes::from_static(b"head"), piece.clone(), piece.clone(), piece]);
            let sent =
                send_in_parts(Box::new(Upload { events, hangs }), body.map(Ok).boxed(), Patience(ABORT_MAX)).now_or_never();
            assert_eq!(sent.is_none(), hangs);
            let mut all = Vec::new();
            while let Some(event) = receiver.recv().await {
                all.push(event);
            }
            if hangs {
                assert_eq!(all, [Event::Part(PART), Event::Abort])
            } else {
                assert_eq!(
                    all,
                    [
                        Event::Part(PART),
                        Event::Part(PART),
                        Event::Part(PART / 4 + 4),
                        Event::Complete,
                        Event::Abort
                    ]
                )
            }
        }
    }

    #[test]
    fn the_purge_records_of_release_0_5_0_are_found() {
        let config = UpstreamConfig {
            url: "memory:///p".into(),
            ..UpstreamConfig::default()
        };
        let tier = Objects::new(&config).expect("the URL is valid");
        let id = Id {
            key: blob_store::Key([0xab; 32]),
            content: Content::Named,
            instance: "ci/main",
        };
        let [blob, instance] = [Purge::Blob(id), Purge::Instance("ci/main")].map(|what| tier.purge_path(what).to_string());
        assert_eq!(blob, format!("p/purged/key/{}", "ab".repeat(32)));
        assert_eq!(instance, "p/purged/instance/d1638ee2e401d968");
    }
}
