//! Fetches source images, choosing the backend by URL scheme.

mod breakers;
mod budget;
mod checks;
mod encoding;
pub mod ferrite;
pub mod guard;
pub mod http;
mod identity;
mod lane;
pub mod local;
pub mod objects;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ::http::StatusCode;
use base::MonoTime;
use bytes::Bytes;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::metrics;
use breakers::Breakers;
use budget::MemoryBudget;
use checks::Checks;
pub use checks::Currency;
pub use identity::Identities;
use lane::Lane;

/// The reason that a source could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The scheme is missing, unknown or disabled.
    #[error("the source scheme {0:?} is unknown or not configured")]
    Scheme(String),
    #[error("invalid source URL: {0}")]
    Address(String),
    /// An allowlist or the address guard rejected the source.
    #[error("the source is not allowed: {0}")]
    Forbidden(String),
    #[error("the source was not found")]
    NotFound,
    #[error("the source is larger than {max} bytes (limits.source-max)")]
    TooLarge { max: u64 },
    #[error("downloading the source timed out")]
    Timeout,
    /// The origin responded with an unexpected status.
    #[error("the origin responded with status {0}")]
    Status(u16),
    #[error("failed to download the source: {0}")]
    Down(String),
    /// The queue of downloads is full, or their memory is.
    #[error("too many downloads are in progress; retry later")]
    Busy,
}

impl SourceError {
    /// Returns the HTTP status: 4xx for a missing or rejected source, and 5xx for an unavailable origin.
    pub fn status(&self) -> StatusCode {
        match self {
            SourceError::Address(_) => StatusCode::BAD_REQUEST,
            SourceError::Scheme(_) | SourceError::Forbidden(_) => StatusCode::FORBIDDEN,
            SourceError::NotFound => StatusCode::NOT_FOUND,
            SourceError::TooLarge { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            SourceError::Timeout => StatusCode::GATEWAY_TIMEOUT,
            SourceError::Status(status @ 400..500) => StatusCode::from_u16(*status).unwrap_or(StatusCode::BAD_GATEWAY),
            SourceError::Status(_) | SourceError::Down(_) => StatusCode::BAD_GATEWAY,
            SourceError::Busy => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Returns true if the source is only temporarily unavailable.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            SourceError::Timeout | SourceError::Down(_) | SourceError::Busy | SourceError::Status(408 | 429 | 500..)
        )
    }

    /// Returns true if the source definitely no longer exists or may no longer be read, so that its results must go too.
    pub fn is_withdrawal(&self) -> bool {
        matches!(
            self,
            SourceError::NotFound | SourceError::Forbidden(_) | SourceError::Status(401 | 403 | 451)
        )
    }

    fn outcome(&self) -> &'static str {
        match self {
            SourceError::NotFound => "missing",
            SourceError::Scheme(_) | SourceError::Address(_) | SourceError::Forbidden(_) | SourceError::TooLarge { .. } => {
                "refused"
            }
            _ => "failed",
        }
    }
}

/// The validators and caching headers of a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Validators {
    pub etag: Option<String>,
    pub last_modified: Option<String>,
    pub cache_control: Option<String>,
    pub expires: Option<String>,
    /// The `Age` header: the seconds that the response spent in upstream caches.
    pub age: u64,
    /// Used only for `raw` responses that are not images.
    pub content_type: Option<String>,
    /// When the inode of a local file last changed, in Unix nanoseconds. Unlike the modification time, a copy cannot preserve it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_ns: Option<i64>,
}

impl Validators {
    /// Returns true if a local file with these validators is still the one that had `known`. Those may be of another server's
    /// copy of the file, so only a later change counts.
    fn is_same_file(&self, known: &Validators) -> bool {
        self.etag == known.etag && known.changed_ns.is_none_or(|known| self.changed_ns <= Some(known))
    }
}

/// The parameters of a fetch.
#[derive(Clone, Copy, Debug)]
pub struct FetchOptions<'a> {
    /// A larger source is rejected.
    pub bytes_max: u64,
    /// The validators of a cached copy, which make the request conditional.
    pub known: Option<&'a Validators>,
    /// If set, only this many leading bytes are needed. A backend without range reads returns the whole source.
    pub start: Option<u64>,
}

impl FetchOptions<'_> {
    /// Requests the whole source unconditionally.
    pub fn whole(bytes_max: u64) -> FetchOptions<'static> {
        FetchOptions {
            bytes_max,
            known: None,
            start: None,
        }
    }
}

/// The outcome of a successful fetch.
#[derive(Debug)]
pub enum Fetched {
    Found {
        bytes: Bytes,
        validators: Validators,
        /// The size of the whole source, if known.
        total: Option<u64>,
    },
    /// The source still matches the validators in the request.
    Unchanged(Validators),
}

/// All configured source backends.
pub struct Sources {
    local: Option<local::Local>,
    http: Option<http::Http>,
    objects: Option<objects::Objects>,
    ferrite: Option<ferrite::Ferrite>,
    /// One for each kind of source that is configured.
    lanes: BTreeMap<&'static str, Lane>,
    budget: MemoryBudget,
    breakers: Breakers,
    checks: Checks,
    timeout: Duration,
    query_separator: String,
}

impl Sources {
    /// Creates the backends without connecting to them.
    pub fn new(config: &Config, cluster: Option<Arc<Cluster>>) -> anyhow::Result<Sources> {
        let mut sources = Sources {
            local: local::Local::new(&config.local)?,
            http: http::Http::new(&config.http)?,
            objects: objects::Objects::new(&config.objects)?,
            ferrite: ferrite::Ferrite::new(cluster, &config.ferrite.sources),
            lanes: BTreeMap::new(),
            budget: MemoryBudget::new(config.server.memory_max.0),
            breakers: Breakers::default(),
            checks: Checks::default(),
            query_separator: config.url.query_separator.clone(),
            timeout: config.limits.download_timeout.0,
        };
        let kinds = [
            sources.local.as_ref().map(|_| "local"),
            sources.http.as_ref().map(|_| "http"),
            sources.objects.as_ref().map(|_| "objects"),
            sources.ferrite.as_ref().map(|_| "ferrite"),
        ];
        for kind in kinds.into_iter().flatten() {
            sources.lanes.insert(kind, Lane::new(kind, config)?);
        }
        Ok(sources)
    }

    /// Returns true if the circuit breaker for `address` is open, so a stale result should be served if there is one.
    pub fn is_breaker_open(&self, address: &str) -> bool {
        self.breakers.is_open(address, MonoTime::now(), self.timeout)
    }

    /// Fetches the source at `address`. It waits for a slot and for memory, so the caller must set a timeout.
    pub async fn fetch(&self, address: &str, fetch_options: &FetchOptions<'_>) -> Result<Fetched, SourceError> {
        let _slot = self.lane(address)?.1.enter().await?;
        if !self.budget.is_exhausted() {
            match self.download(address, fetch_options, &self.budget).await {
                Err(SourceError::Busy) => {}
                fetched => return fetched,
            }
        }
        let memory = self.budget.set_aside(fetch_options.bytes_max).await;
        let mut fetched = self.download(address, fetch_options, &memory.budget).await?;
        if let Fetched::Found { bytes, .. } = &mut fetched {
            *bytes = memory.shrink_to(std::mem::take(bytes));
        }
        Ok(fetched)
    }

    /// Returns the kind of a source, and its lane.
    fn lane(&self, address: &str) -> Result<(&'static str, &Lane), SourceError> {
        let kind = kind_of(address)?;
        Ok((kind, self.lanes.get(kind).ok_or_else(|| scheme_error(address))?))
    }

    async fn download(
        &self,
        address: &str,
        fetch_options: &FetchOptions<'_>,
        budget: &MemoryBudget,
    ) -> Result<Fetched, SourceError> {
        let (kind, lane) = self.lane(address)?;
        let (scheme, rest) = address.split_once("://").unwrap_or_default();
        let timer = metrics::SOURCE_SECONDS.with_label_values(&[kind]).start_timer();
        let fetch_path = |rest, query| async move {
            let disabled = || SourceError::Scheme(scheme.to_owned());
            match kind {
                "local" => reserved(budget, self.local(rest, fetch_options).await?),
                "objects" => {
                    let objects = self.objects.as_ref().ok_or_else(disabled)?;
                    objects.fetch(scheme, rest, query, fetch_options, budget).await
                }
                "ferrite" => reserved(
                    budget,
                    self.ferrite.as_ref().ok_or_else(disabled)?.fetch(rest, fetch_options).await?,
                ),
                _ => {
                    self.http
                        .as_ref()
                        .ok_or_else(disabled)?
                        .fetch(address, fetch_options, budget)
                        .await
                }
            }
        };
        // A file name may contain the query separator, so the full name is tried first. S3 may report a missing key as 403.
        let fetch = async {
            let split = rest
                .split_once(&self.query_separator)
                .filter(|_| kind != "http" && !self.query_separator.is_empty());
            match (fetch_path(rest, None).await, split) {
                (Err(SourceError::NotFound | SourceError::Status(403)), Some((path, query))) => {
                    fetch_path(path, Some(query)).await
                }
                (fetched, _) => fetched,
            }
        };
        let fetched = match tokio::time::timeout(self.timeout, lane.threads.run(fetch)).await {
            Ok(fetched) => fetched,
            Err(_) => Err(SourceError::Timeout),
        };
        timer.observe_duration();
        self.breakers.record(address, fetched.as_ref().err(), MonoTime::now());
        let outcome = match &fetched {
            Ok(Fetched::Found { .. }) => "found",
            Ok(Fetched::Unchanged(_)) => "unchanged",
            Err(error) => error.outcome(),
        };
        metrics::SOURCES.with_label_values(&[kind, outcome]).inc();
        fetched
    }

    async fn local(&self, path: &str, fetch_options: &FetchOptions<'_>) -> Result<Fetched, SourceError> {
        let local = self.local.clone().ok_or_else(|| SourceError::Scheme("local".into()))?;
        let (path, known, FetchOptions { bytes_max, start, .. }) =
            (path.to_owned(), fetch_options.known.cloned(), *fetch_options);
        let read = move || {
            let known = known.as_ref();
            local.fetch(&path, &FetchOptions { bytes_max, known, start })
        };
        tokio::task::spawn_blocking(read)
            .await
            .map_err(|error| SourceError::Down(error.to_string()))?
    }
}

/// Returns the kind of backend that has the source at `address`.
pub fn kind_of(address: &str) -> Result<&'static str, SourceError> {
    match address.split_once("://").unwrap_or_default().0 {
        "local" => Ok("local"),
        "http" | "https" => Ok("http"),
        "ferrite" => Ok("ferrite"),
        scheme if objects::Objects::has_scheme(scheme) => Ok("objects"),
        _ => Err(scheme_error(address)),
    }
}

fn scheme_error(address: &str) -> SourceError {
    SourceError::Scheme(address.split_once("://").unwrap_or_default().0.chars().take(32).collect())
}

/// Reserves memory for a source that was read in one piece.
fn reserved(budget: &MemoryBudget, mut fetched: Fetched) -> Result<Fetched, SourceError> {
    if let Fetched::Found { bytes, .. } = &mut fetched {
        *bytes = budget.reserve(std::mem::take(bytes))?;
    }
    Ok(fetched)
}
