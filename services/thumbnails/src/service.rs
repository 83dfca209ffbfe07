//! Handles one request: parses the path, checks the cache, fetches the source, processes it and builds the response.

pub mod freshness;
mod info;
mod key;
mod negotiation;
pub mod response;
mod setup;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ::bytes::Bytes;
use base::{ByteSize, MonoTime, WallTime};
use blob_store::Key;
use futures::FutureExt as _;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::Full;

use crate::cache::{Cache, Entry, Head, Purged, Tier};
use crate::config::ServerConfig;
use crate::error::Error;
use crate::flight::{Flights, Outcome};
use crate::format::Format;
use crate::header;
use crate::metrics;
use crate::pipeline::{Defaults, Estimate, Job, Output};
use crate::pool::{Cancel, Pool, PoolError};
use crate::rate::RateLimiter;
use crate::source::{Currency, FetchOptions, Fetched, Sources, Validators};
use crate::truncated::is_truncated;
use crate::url::options::Options;
use crate::url::{ParsedUrl, UrlParser, sign};
use key::{Keys, REVISION};
use negotiation::Negotiation;
use response::{Context, Responder};
pub use setup::defaults;

/// The body type of all responses.
pub type Body = Full<Bytes>;

/// The state that all requests share.
pub struct Service {
    parser: UrlParser,
    sources: Sources,
    defaults: Arc<Defaults>,
    pool: Pool,
    cache: Arc<Cache>,
    flights: Flights,
    responder: Responder,
    negotiation: Negotiation,
    timeout: Duration,
    fresh: Duration,
    fallback: Option<Fallback>,
    rate: Option<RateLimiter>,
    keys: Keys,
    server: ServerConfig,
}

/// The image that is served in place of a failed one.
#[derive(Clone, Debug)]
struct Fallback {
    /// The source name under which its results are cached.
    name: String,
    bytes: Bytes,
}

/// The input of a job.
#[derive(Clone, Debug)]
enum Origin {
    Address(String),
    Fallback(Fallback),
}

impl Origin {
    /// Returns the source name under which results are cached.
    fn address(&self) -> &str {
        match self {
            Origin::Address(address) => address,
            Origin::Fallback(fallback) => &fallback.name,
        }
    }
}

/// The outcome of the cache lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cached {
    Hit(Tier),
    /// An expired result was served because the origin is unavailable.
    Stale,
    /// The result was absent or, if `stale`, needed revalidation.
    Miss {
        stale: bool,
        shared: bool,
    },
    None,
}

impl Cached {
    fn label(self) -> &'static str {
        match self {
            Cached::Hit(tier) => tier.name(),
            Cached::Stale => "stale",
            Cached::Miss { shared: true, .. } => "shared",
            Cached::Miss { .. } => "miss",
            Cached::None => "none",
        }
    }
}

impl Service {
    /// Handles a request from `peer` on the image listener.
    pub async fn handle<B>(self: Arc<Self>, request: Request<B>, peer: IpAddr) -> Response<Body> {
        let start = MonoTime::now();
        let (response, cached) = self.route(&request, peer).await;
        let label = cached.label();
        metrics::REQUESTS
            .with_label_values(&[response.status().as_str(), label])
            .inc();
        metrics::SECONDS
            .with_label_values(&[label])
            .observe(MonoTime::now().since(start).as_secs_f64());
        response
    }

    async fn route<B>(self: &Arc<Self>, request: &Request<B>, peer: IpAddr) -> (Response<Body>, Cached) {
        let plain = |response| (response, Cached::None);
        let is_head = request.method() == Method::HEAD;
        let path = request.uri().path();
        match *request.method() {
            Method::OPTIONS => return plain(self.responder.preflight()),
            Method::GET | Method::HEAD => (),
            _ => {
                return plain(
                    self.responder
                        .text(StatusCode::METHOD_NOT_ALLOWED, "expected GET, HEAD or OPTIONS"),
                );
            }
        }
        let Some(path) = path
            .strip_prefix(&self.server.path_prefix)
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))
        else {
            return plain(self.responder.text(StatusCode::NOT_FOUND, "not found"));
        };
        match path {
            "" | "/" => return plain(self.responder.text(StatusCode::OK, "ferrite-thumbnails")),
            _ if path == "/health" || path == self.server.health_path => return plain(self.responder.text(StatusCode::OK, "ok")),
            "/favicon.ico" | "/robots.txt" => return plain(self.responder.text(StatusCode::NOT_FOUND, "not found")),
            _ => (),
        }
        // Apply the rate limit before doing any work or entering the shared queue.
        if let Some(rate) = &self.rate
            && let Err(wait) = rate.check(request.headers(), peer, MonoTime::now())
        {
            return plain(self.responder.error(&Error::RateLimited { wait }));
        }
        if !self.is_authorized(request.headers()) {
            return plain(self.responder.error(&Error::Unauthorized));
        }
        if let Some(path) = path.strip_prefix("/info/") {
            return plain(self.info(&format!("/{path}")).await);
        }
        let hinted = self.negotiation.hinted(request.headers());
        let url = match self.parser.parse_with(hinted, path, WallTime::now().seconds()) {
            Ok(url) => url,
            Err(error) => return plain(self.responder.error(&error.into())),
        };
        let accepted = self.negotiation.accepted(request.headers(), &url.options);
        let (outcome, cached) = self.find(&url, accepted).await;
        // A server with a key may have cached the result.
        let outcome = outcome.and_then(|entry| {
            self.check_servable(entry.head.format, &entry.bytes)?;
            Ok(entry)
        });
        let context = Context {
            options: &url.options,
            headers: request.headers(),
            is_head,
            source: &url.source,
            vary: self.negotiation.vary(&url.options),
            cached,
        };
        let response = match outcome {
            Ok(entry) => self.responder.picture(&entry, &context),
            Err(error) => {
                error.log();
                match self.fallback_for(&error, &url).await {
                    Some(entry) => self.responder.fallback(&entry, &context, error.status()),
                    None => self.responder.error(&error),
                }
            }
        };
        (response, cached)
    }

    fn is_authorized(&self, headers: &HeaderMap) -> bool {
        let token = || headers.get(http::header::AUTHORIZATION)?.as_bytes().strip_prefix(b"Bearer ");
        self.server.secret.is_empty() || token().is_some_and(|token| sign::same(token, self.server.secret.as_bytes()))
    }

    /// Without signatures, clients choose the source, and `raw` must not give them the other files that are beside the images.
    fn check_servable(&self, format: Option<Format>, bytes: &[u8]) -> Result<(), Error> {
        if self.parser.signer.is_open() && !format.is_some_and(|format| header::is_plausible(bytes, format)) {
            return Err(Error::UnsignedFile);
        }
        Ok(())
    }

    /// Returns the result from the cache, or from a job that started after the last purge.
    async fn find(self: &Arc<Self>, url: &ParsedUrl, accepted: Vec<Format>) -> (Outcome, Cached) {
        let (outcome, cached) = self.find_any(url, accepted.clone()).await;
        match &outcome {
            // The job that this request joined started before a purge, so its result is invalid.
            Ok(entry) if self.cache.is_purged(entry, &url.source) => self.find_any(url, accepted).await,
            _ => (outcome, cached),
        }
    }

    async fn find_any(self: &Arc<Self>, url: &ParsedUrl, accepted: Vec<Format>) -> (Outcome, Cached) {
        let key = self.keys.of(url, &accepted);
        let found = self.cached(key, &url.source).await;
        let currency = match &found {
            Some((entry, _)) => {
                let head = &entry.head;
                self.sources.currency(&url.source, &head.source, head.checked_ms).await
            }
            None => Currency::Unknown,
        };
        let now = WallTime::now();
        let stale = match found {
            // Not even a full queue is a reason to serve it.
            Some(_) if currency == Currency::Outdated => None,
            Some((entry, tier)) if freshness::remaining(&entry.head, self.fresh, now).is_some() => {
                let is_current = currency == Currency::Current;
                return (Ok(entry), if is_current { Cached::Hit(tier) } else { Cached::Stale });
            }
            // The lookup in the cluster has checked for purges already.
            Some((entry, Tier::Cluster)) => Some(entry),
            Some((entry, _)) => {
                let is_purged = tokio::time::timeout(self.timeout, self.cache.is_purged_in_cluster(&entry, &url.source)).await;
                (is_purged != Ok(true)).then_some(entry)
            }
            None => None,
        };
        let is_stale = stale.is_some() || currency == Currency::Outdated;
        let servable_stale = stale
            .clone()
            .filter(|entry| freshness::may_serve_stale(&entry.head, self.fresh, now));
        if let Some(entry) = &servable_stale
            && self.sources.is_breaker_open(&url.source)
        {
            return (Ok(entry.clone()), Cached::Stale);
        }
        let service = self.clone();
        let (origin, options) = (Origin::Address(url.source.clone()), url.options.clone());
        let start = move || {
            service
                .produce(key, origin, options, accepted, stale)
                .map(|made| made.map_err(Arc::new))
                .boxed()
        };
        let (outcome, shared) = self.flights.join(key, start).await;
        match (outcome, servable_stale) {
            (Err(error), Some(entry)) if error.is_transient() => {
                error.log();
                (Ok(entry), Cached::Stale)
            }
            (outcome, _) => (outcome, Cached::Miss { stale: is_stale, shared }),
        }
    }

    /// Looks up the cache. A lookup that times out is a miss.
    async fn cached(&self, key: Key, source: &str) -> Option<(Arc<Entry>, Tier)> {
        let found = tokio::time::timeout(self.timeout, self.cache.get(key, source));
        found.await.ok().flatten()
    }

    /// Returns the fallback image for a failed request, if one is configured and applies.
    async fn fallback_for(self: &Arc<Self>, error: &Error, url: &ParsedUrl) -> Option<Arc<Entry>> {
        let fallback = self.fallback.clone().filter(|_| error.has_fallback())?;
        let options = url.options.clone();
        let url = ParsedUrl {
            source: fallback.name.clone(),
            options: options.clone(),
        };
        let key = self.keys.of(&url, &[]);
        // These results never expire, so one of an older revision is replaced immediately.
        if let Some((entry, _)) = self.cached(key, &url.source).await
            && entry.head.revision >= REVISION
        {
            return Some(entry);
        }
        let service = self.clone();
        let start = move || {
            service
                .produce(key, Origin::Fallback(fallback), options, Vec::new(), None)
                .map(|made| made.map_err(Arc::new))
                .boxed()
        };
        self.flights.join(key, start).await.0.ok()
    }

    async fn produce(
        self: Arc<Self>,
        key: Key,
        origin: Origin,
        options: Options,
        accepted: Vec<Format>,
        stale: Option<Arc<Entry>>,
    ) -> Result<Arc<Entry>, Error> {
        let cancel = Cancel::at(MonoTime::now() + self.timeout);
        // Cancels the job when this future is dropped, which happens when all its waiters have left.
        let _guard = CancelGuard(cancel.clone());
        if self.pool.is_full() {
            return Err(Error::Busy);
        }
        let work = self.work(key, origin, options, accepted, stale, cancel);
        match tokio::time::timeout(self.timeout, work).await {
            Ok(made) => made,
            Err(_) => Err(Error::Timeout),
        }
    }

    async fn work(
        &self,
        key: Key,
        origin: Origin,
        options: Options,
        accepted: Vec<Format>,
        stale: Option<Arc<Entry>>,
        cancel: Cancel,
    ) -> Result<Arc<Entry>, Error> {
        let checked_ms = WallTime::now().0;
        let address = origin.address().to_owned();
        // Requests that arrived after a purge can join this job, so it must not revalidate a result from before.
        let stale = stale.filter(|stale| !self.cache.is_purged(stale, &address));
        let (bytes, source) = match origin {
            Origin::Fallback(fallback) => (fallback.bytes, Validators::default()),
            Origin::Address(_) => match self.fetch(&address, &options, stale.as_deref(), checked_ms).await? {
                Fetched::Found { bytes, validators, .. } => (bytes, validators),
                Fetched::Unchanged(validators) => {
                    let Some(stale) = stale else { return Err(Error::Failed) };
                    return Ok(self.revalidated(key, &address, &stale, validators, checked_ms));
                }
            },
        };
        let (format, width, height, truncation, is_partial, bytes) = if options.raw {
            // The copy releases the memory reservation of the download.
            let cost = bytes.len() as u64;
            let copy = move || (header::sniff(&bytes), 0, 0, None, is_truncated(&bytes), bytes.to_vec());
            self.run(cost, cancel, copy).await?
        } else {
            let task = Task {
                bytes,
                options,
                defaults: self.defaults.clone(),
                accepted,
                cancel,
            };
            let (output, is_partial) = self.render(task).await?;
            (
                Some(output.format),
                output.width,
                output.height,
                output.truncation,
                is_partial,
                output.bytes,
            )
        };
        self.check_servable(format, &bytes)?;
        let etag = format!("\"{}\"", &Key::sha256(&bytes).to_string()[..32]);
        let head = Head {
            format,
            revision: REVISION,
            width,
            height,
            truncation,
            etag,
            source,
            checked_ms,
            fetched_ms: None,
            identity: self.cache.identity(&address).to_owned(),
            is_partial,
        };
        let bytes = bytes.into();
        Ok(self.store(key, &address, Entry { head, bytes }))
    }

    /// Fetches a source, or revalidates its `stale` result. Removes all results of a deleted or private source.
    async fn fetch(&self, address: &str, options: &Options, stale: Option<&Entry>, checked_ms: u64) -> Result<Fetched, Error> {
        let known = stale
            .filter(|entry| entry.head.revision >= REVISION)
            .map(|entry| &entry.head.source)
            .filter(|known| known.etag.is_some() || known.last_modified.is_some());
        let fetch_options = FetchOptions {
            known,
            ..FetchOptions::whole(self.defaults.limits.with(options).source_bytes)
        };
        let fetched = self.sources.fetch(address, &fetch_options).await;
        let is_withdrawn = match &fetched {
            Ok(Fetched::Found { validators, .. } | Fetched::Unchanged(validators)) => !freshness::may_store(validators),
            Err(error) => error.is_withdrawal(),
        };
        if is_withdrawn {
            self.cache.withdraw(address, checked_ms, stale).await;
        }
        Ok(fetched?)
    }

    /// Caches a result if its origin allows that.
    fn store(&self, key: Key, address: &str, mut entry: Entry) -> Arc<Entry> {
        if entry.head.is_partial {
            // A date has whole seconds, so the complete file may get the same one.
            entry.head.source.last_modified = None;
        }
        let entry = Arc::new(entry);
        if freshness::may_store(&entry.head.source) {
            self.cache.put(key, address, &entry);
        }
        entry
    }

    /// Refreshes a stale result after its source was found to be unchanged.
    fn revalidated(&self, key: Key, address: &str, stale: &Entry, validators: Validators, checked_ms: u64) -> Arc<Entry> {
        let mut entry = stale.clone();
        entry.head.checked_ms = checked_ms;
        entry.head.fetched_ms = Some(stale.head.downloaded_ms());
        entry.head.identity = self.cache.identity(address).to_owned();
        let source = &mut entry.head.source;
        // A 304 response may omit headers that did not change.
        for (old, new) in [
            (&mut source.etag, validators.etag),
            (&mut source.last_modified, validators.last_modified),
            (&mut source.cache_control, validators.cache_control),
            (&mut source.expires, validators.expires),
        ] {
            if new.is_some() {
                *old = new;
            }
        }
        source.age = validators.age;
        source.changed_ns = source.changed_ns.max(validators.changed_ns);
        self.store(key, address, entry)
    }

    /// Returns the result, and whether its source is truncated.
    async fn render(&self, task: Task) -> Result<(Output, bool), Error> {
        // Limits are checked before the task waits in the queue.
        let Estimate { info, bytes } = task.with_job(|job| job.estimate())?;
        let format = info.format;
        let mut cost = bytes + task.bytes.len() as u64;
        // The estimate for an SVG's document is an upper bound. If it does not fit, the task runs alone.
        let mut required = if format == Format::Svg { 0 } else { cost };
        if task.with_job(|job| job.needs_content_estimate(&info)) {
            let (task, cancel) = (task.clone(), task.cancel.clone());
            let content = self
                .run(cost, cancel, move || task.with_job(|job| job.estimate_content(&info)))
                .await??;
            required += content;
            cost += content;
        }
        let max = ByteSize(self.pool.bytes_max());
        if required > max.0 {
            return Err(Error::TooLarge { bytes: required, max });
        }
        let cancel = task.cancel.clone();
        let work = move || {
            let _timer = metrics::WORK_SECONDS.with_label_values(&[format.name()]).start_timer();
            task.with_job(|job| job.run())
                .map(|output| (output, is_truncated(&task.bytes)))
        };
        Ok(self.run(cost, cancel, work).await??)
    }

    /// Runs `work` on the pool, unless it is cancelled before it starts.
    async fn run<T: Send + 'static>(
        &self,
        cost: u64,
        cancel: Cancel,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        match self.pool.run(cost, cancel.clone(), work).await {
            Err(PoolError::Dropped) if cancel.is_cancelled() => Err(Error::Timeout),
            done => Ok(done?),
        }
    }

    /// Invalidates all results of `source`, which is given as in a URL but percent-decoded.
    /// The error is a [`SourceError`](crate::source::SourceError) if it cannot name a source.
    pub async fn purge(&self, source: &str) -> anyhow::Result<Purged> {
        let source = self.parser.normalize_source(source);
        crate::source::kind_of(&source)?;
        let purged = self.cache.purge(&source, WallTime::now().0).await?;
        // Purge times have millisecond resolution. Wait so that any request after this call gets a later timestamp.
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok(purged)
    }

    /// Flushes and closes the cache.
    pub async fn close(&self) -> anyhow::Result<()> {
        self.cache.clone().close().await
    }
}

/// The inputs of a [`Job`], owned so that they can move to a worker thread.
#[derive(Clone)]
struct Task {
    bytes: Bytes,
    options: Options,
    defaults: Arc<Defaults>,
    accepted: Vec<Format>,
    cancel: Cancel,
}

impl Task {
    fn with_job<T>(&self, act: impl FnOnce(Job<'_>) -> T) -> T {
        act(Job {
            bytes: &self.bytes,
            options: &self.options,
            defaults: &self.defaults,
            accepted: &self.accepted,
            cancelled: &|| self.cancel.is_cancelled(),
        })
    }
}

struct CancelGuard(Cancel);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

#[cfg(test)]
mod tests;
