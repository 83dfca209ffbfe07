//! An object store as a tier: S3, Google, Azure, HTTP servers that take PUT, a folder.
//!
//! An object is a [`Head`] and the body behind it. Names: `PREFIX/cas/ab/<hex>`, `PREFIX/cas-blake3/ab/<hex>`, and for names
//! `PREFIX/named/<hash of the instance>/ab/<hex>`; `docs/services/build-cache.md` tells them too.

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
    ClientOptions, GetOptions, GetRange, MultipartUpload, ObjectStore, ObjectStoreExt as _, ObjectStoreScheme, PutPayload,
    RetryConfig,
};
use tokio::runtime::Handle;
use url::{Position, Url};

use super::{Body, Error, Found, Head, Id, Life, Tier};
use crate::config::UpstreamConfig;
use crate::name::percent_decode;

/// Larger bodies go in parts of this size. Stores want at least 5 MiB of all but the last.
const PART: usize = 8 << 20;
/// How long a store may take to forget the parts of an upload that broke off.
const ABORT_MAX: Duration = Duration::from_mins(1);
/// Larger content is looked for before it is sent.
const WORTH_A_LOOK: u64 = 1 << 20;
/// Look-ups at once for one request.
const LOOKUPS: usize = 32;
/// Times that the client of the store tries again by itself, for what is over in a moment.
const RETRIES: usize = 1;

/// An object store.
pub struct Objects {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    place: String,
    life: Life,
}

impl Objects {
    /// As configured; nothing is dialled. Errors for a URL or an option that no store knows.
    pub fn new(config: &UpstreamConfig) -> anyhow::Result<Objects> {
        let url = Url::parse(&config.url).context("upstream.url")?;
        let mut place = url.clone();
        // Credentials in a URL are not for the status page.
        let _no_host = place.set_username("").and_then(|()| place.set_password(None));
        place.set_query(None);
        let (scheme, prefix) = ObjectStoreScheme::parse(&url).with_context(|| format!("upstream.url = {place}"))?;
        let store = open(scheme, &url, config).context("upstream")?;
        Ok(Objects {
            store,
            prefix,
            place: place.to_string(),
            life: Life(config.ttl.0),
        })
    }

    fn folder(&self, content: Content, instance: &str) -> Path {
        let prefix = &self.prefix;
        match content {
            Content::Sha256 => prefix.clone().join("cas"),
            Content::Blake3 => prefix.clone().join("cas-blake3"),
            Content::Named => {
                // Hashed, so that any name is a part of a path.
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
}

#[tonic::async_trait]
impl Tier for Objects {
    fn kind(&self) -> &'static str {
        "objects"
    }

    fn place(&self) -> String {
        self.place.clone()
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
            is_old: self.life.is_old(&head),
            head,
            body: body.boxed(),
        }))
    }

    async fn has(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let paths: Vec<Path> = ids.iter().map(|id| self.path(*id)).collect();
        let looks = futures::stream::iter(paths).map(|path| self.head(path));
        let heads: Vec<Option<Head>> = looks.buffered(LOOKUPS).try_collect().await?;
        let len_of = |head: Option<Head>| head.filter(|head| self.life.is_lasting(head)).map(|head| head.len);
        Ok(heads.into_iter().map(len_of).collect())
    }

    async fn put(&self, id: Id<'_>, head: Head, body: Body) -> Result<(), Error> {
        let path = self.path(id);
        if id.content != Content::Named && head.stored > WORTH_A_LOOK {
            let there = self.head(path.clone()).await?;
            if there.is_some_and(|there| there.len == head.len && !self.life.is_old(&there)) {
                return Ok(());
            }
        }
        let start = Ok(Bytes::copy_from_slice(&head.encode()));
        let body = futures::stream::iter([start]).chain(body).boxed();
        if head.stored > PART as u64 {
            return match self.store.put_multipart(&path).await {
                Ok(upload) => send_in_parts(upload, body).await,
                // Plain HTTP servers take a body whole or not at all.
                Err(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. }) => {
                    Err(Error::TooLarge)
                }
                Err(error) => Err(error.into()),
            };
        }
        let parts: Vec<Bytes> = body.try_collect().await?;
        self.store.put(&path, parts.into_iter().collect::<PutPayload>()).await?;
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
    let mut upload = Begun(Some(upload));
    let mut parts = std::pin::pin!(parts(body));
    while let Some(part) = parts.try_next().await? {
        upload.get().put_part(part).await?;
    }
    upload.get().complete().await?;
    upload.0 = None;
    Ok(())
}

/// Cuts a body into parts of exactly [`PART`] bytes, but for the last: some stores take no others.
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

/// An upload in parts that is not complete. Dropped, by an error or a time-out, it has the store forget them: else
/// somebody pays for them.
struct Begun(Option<Box<dyn MultipartUpload>>);

impl Begun {
    fn get(&mut self) -> &mut dyn MultipartUpload {
        self.0.as_deref_mut().expect("it is there until it is complete")
    }
}

impl Drop for Begun {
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
    // Whole transfers have a time-out of ours, which grows with their size.
    let mut client = ClientOptions::new()
        .with_timeout_disabled()
        .with_connect_timeout(config.timeout.0)
        .with_allow_http(url.scheme() == "http");
    if scheme == ObjectStoreScheme::Http {
        client = client.with_default_headers(credentials(url));
    }
    // One builder for each, all with the same methods.
    macro_rules! cloud {
        ($builder:expr) => {{
            use_our_tls();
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

/// User and password of a URL, if any, as the header that plain HTTP servers want: their client leaves them out.
fn credentials(url: &Url) -> HeaderMap {
    let plain = |text: &str| percent_decode(text).unwrap_or_else(|| text.into());
    let given = [plain(url.username()), plain(url.password().unwrap_or_default())].join(&b':');
    let mut headers = HeaderMap::new();
    if given != b":" {
        let value = format!("Basic {}", STANDARD.encode(given));
        let mut value = HeaderValue::try_from(value).expect("base64 makes a header");
        value.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, value);
    }
    headers
}

/// The HTTP client takes the TLS provider of the process; that is the one that everything of ours uses.
fn use_our_tls() {
    let _is_set_already = rustls::crypto::ring::default_provider().install_default();
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use object_store::{PutResult, UploadPart};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    #[derive(Debug, PartialEq)]
    enum Told {
        Part(usize),
        Complete,
        Abort,
    }

    #[derive(Debug)]
    struct Upload {
        told: UnboundedSender<Told>,
        /// Its parts never arrive.
        hangs: bool,
    }

    #[tonic::async_trait]
    impl MultipartUpload for Upload {
        fn put_part(&mut self, data: PutPayload) -> UploadPart {
            self.told.send(Told::Part(data.content_length())).expect("is heard");
            match self.hangs {
                true => futures::future::pending().boxed(),
                false => futures::future::ready(Ok(())).boxed(),
            }
        }

        async fn complete(&mut self) -> object_store::Result<PutResult> {
            self.told.send(Told::Complete).expect("is heard");
            Err(object_store::Error::NotImplemented {
                operation: String::new(),
                implementer: String::new(),
            })
        }

        async fn abort(&mut self) -> object_store::Result<()> {
            self.told.send(Told::Abort).expect("is heard");
            Ok(())
        }
    }

    #[tokio::test]
    async fn parts_are_alike_and_none_is_left_where_an_upload_breaks_off() {
        for hangs in [false, true] {
            let (told, mut heard) = unbounded_channel();
            let piece = Bytes::from(vec![0; 3 * PART / 4]);
            let body = futures::stream::iter([Bytes::from_static(b"head"), piece.clone(), piece.clone(), piece]);
            let sent = send_in_parts(Box::new(Upload { told, hangs }), body.map(Ok).boxed()).now_or_never();
            assert_eq!(sent.is_none(), hangs);
            let mut all = Vec::new();
            while let Some(told) = heard.recv().await {
                all.push(told);
            }
            match hangs {
                true => assert_eq!(all, [Told::Part(PART), Told::Abort]),
                false => assert_eq!(
                    all,
                    [
                        Told::Part(PART),
                        Told::Part(PART),
                        Told::Part(PART / 4 + 4),
                        Told::Complete,
                        Told::Abort
                    ]
                ),
            }
        }
    }
}
