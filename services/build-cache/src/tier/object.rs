//! An object store as a tier: S3, Google Cloud Storage, Azure, an HTTP server that accepts PUT, or a directory.
//!
//! An object is a [`Head`] followed by the body. Its path is `PREFIX/cas/ab/<hex>`, `PREFIX/cas-blake3/ab/<hex>` or
//! `PREFIX/named/<hash of the instance>/ab/<hex>`, as documented in `docs/services/build-cache/README.md`.

use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderMap, HeaderValue, header};
use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blob_store::{Content, Key};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    ClientOptions, GetOptions, GetRange, MultipartUpload, ObjectStore, ObjectStoreExt as _, ObjectStoreScheme, PutMode,
    PutPayload, RetryConfig,
};
use tokio::runtime::Handle;
use url::{Position, Url};

use super::{Body, Error, Found, Head, Id, Terms, Tier, Ttl};
use crate::config::UpstreamConfig;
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

/// An object store.
pub struct Objects {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    location: String,
    ttl: Ttl,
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
        let store = open(scheme, &url, config).context("upstream")?;
        Ok(Objects {
            store,
            prefix,
            location: location.to_string(),
            ttl: Ttl(config.ttl.0),
        })
    }

    fn folder(&self, content: Content, instance: &str) -> Path {
        let prefix = &self.prefix;
        match content {
            Content::Sha256 => prefix.clone().join("cas"),
            Content::Blake3 => prefix.clone().join("cas-blake3"),
            Content::Named => {
                // Hash the instance, so that any name is a valid path segment.
                let hash = Key::sha256(instance.as_bytes()).to_string();
                prefix.clone().join("named").join(&hash[..16])
            }
        }
    }

    fn path(&self, id: Id<'_>) -> Path {
        let hex = id.key.to_string();
        self.folder(id.content, id.instance).join(&hex[..2]).join(hex)
    }

    async fn head(&self, path: Path) -> Result<Option<Head>, Error> {
        let options = GetOptions {
            range: Some(GetRange::Bounded(0..Head::LEN as u64)),
            ..GetOptions::default()
        };
        match self.store.get_opts(&path, options).await {
            Ok(found) => Head::decode(&found.bytes().await?).map(Some),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes an object that was absent a moment ago. A store with conditional writes also rejects it if it exists by now.
    async fn create(&self, path: &Path, payload: PutPayload) -> Result<(), Error> {
        let created = match self.store.put_opts(path, payload.clone(), PutMode::Create.into()).await {
            Err(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. }) => {
                self.store.put(path, payload).await
            }
            created => created,
        };
        match created {
            Ok(_) => Ok(()),
            Err(object_store::Error::AlreadyExists { .. }) => Err(Error::Exists),
            Err(error) => Err(error.into()),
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
        let found = match self.store.get(&self.path(id)).await {
            Ok(found) => found,
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let mut stream = found.into_stream();
        let mut start = Vec::new();
        while start.len() < Head::LEN {
            let Some(bytes) = stream.try_next().await? else { break };
            start.extend_from_slice(&bytes);
        }
        let head = Head::decode(&start)?;
        let rest = Bytes::from(start).slice(Head::LEN..);
        let body = futures::stream::iter([Ok(rest)]).chain(stream.map_err(Error::from));
        Ok(Some(Found {
            is_old: self.ttl.is_old(&head),
            head,
            body: body.boxed(),
        }))
    }

    async fn has(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let paths: Vec<Path> = ids.iter().map(|id| self.path(*id)).collect();
        let lookups = futures::stream::iter(paths).map(|path| self.head(path));
        let heads: Vec<Option<Head>> = lookups.buffered(LOOKUPS).try_collect().await?;
        let len_of = |head: Option<Head>| head.filter(|head| self.ttl.has_time_left(head)).map(|head| head.len);
        Ok(heads.into_iter().map(len_of).collect())
    }

    async fn put(&self, id: Id<'_>, terms: Terms, head: Head, body: Body) -> Result<(), Error> {
        let path = self.path(id);
        let keeps_existing = terms.keeps_existing(id);
        if keeps_existing && let Some(existing) = self.head(path.clone()).await? {
            return if existing.has_content_of(&head) {
                Ok(())
            } else {
                Err(Error::Exists)
            };
        }
        if id.content != Content::Named && head.stored > CHECK_FIRST_MIN {
            let existing = self.head(path.clone()).await?;
            if existing.is_some_and(|existing| existing.len == head.len && !self.ttl.is_old(&existing)) {
                return Ok(());
            }
        }
        let start = Ok(Bytes::copy_from_slice(&head.encode()));
        let body = futures::stream::iter([start]).chain(body).boxed();
        if head.stored > PART as u64 {
            return match self.store.put_multipart(&path).await {
                Ok(upload) => send_in_parts(upload, body).await,
                // Plain HTTP servers do not support multipart uploads.
                Err(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. }) => {
                    Err(Error::TooLarge)
                }
                Err(error) => Err(error.into()),
            };
        }
        let parts: Vec<Bytes> = body.try_collect().await?;
        let payload: PutPayload = parts.into_iter().collect();
        if keeps_existing {
            return self.create(&path, payload).await;
        }
        self.store.put(&path, payload).await?;
        Ok(())
    }

    async fn remove(&self, id: Id<'_>) -> Result<(), Error> {
        match self.store.delete(&self.path(id)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn remove_instance(&self, instance: &str) -> Result<(), Error> {
        let folder = self.folder(Content::Named, instance);
        let paths = self.store.list(Some(&folder)).map_ok(|object| object.location).boxed();
        self.store.delete_stream(paths).try_for_each(|_| async { Ok(()) }).await?;
        Ok(())
    }
}

async fn send_in_parts(upload: Box<dyn MultipartUpload>, body: Body) -> Result<(), Error> {
    let mut upload = AbortOnDrop(Some(upload));
    let mut parts = std::pin::pin!(parts(body));
    while let Some(part) = parts.try_next().await? {
        upload.get().put_part(part).await?;
    }
    upload.get().complete().await?;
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
struct AbortOnDrop(Option<Box<dyn MultipartUpload>>);

impl AbortOnDrop {
    fn get(&mut self) -> &mut dyn MultipartUpload {
        self.0.as_deref_mut().expect("it is there until it is complete")
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let (Some(mut upload), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(async move { tokio::time::timeout(ABORT_MAX, upload.abort()).await });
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
    // The lane applies its own transfer timeout, which grows with the size.
    let mut client = ClientOptions::new()
        .with_timeout_disabled()
        .with_connect_timeout(config.timeout.0)
        .with_allow_http(url.scheme() == "http");
    if scheme == ObjectStoreScheme::Http {
        client = client.with_default_headers(credentials(url));
    }
    // The builders have the same methods but no common trait.
    macro_rules! cloud {
        ($builder:expr) => {{
            install_tls_provider();
            let mut builder = $builder.with_retry(retry).with_client_options(client);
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
        ObjectStoreScheme::AmazonS3 => cloud!(aws::AmazonS3Builder::from_env().with_url(text)),
        ObjectStoreScheme::GoogleCloudStorage => cloud!(gcp::GoogleCloudStorageBuilder::from_env().with_url(text)),
        ObjectStoreScheme::MicrosoftAzure => cloud!(azure::MicrosoftAzureBuilder::from_env().with_url(text)),
        ObjectStoreScheme::Http => cloud!(http::HttpBuilder::new().with_url(format!("{}://{host}", url.scheme()))),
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
    let _is_set_already = rustls::crypto::ring::default_provider().install_default();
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
            let sent = send_in_parts(Box::new(Upload { events, hangs }), body.map(Ok).boxed()).now_or_never();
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
}
