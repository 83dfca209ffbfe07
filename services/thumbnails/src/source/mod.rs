//! Where pictures come from, by the scheme of their address.

mod encoding;
pub mod ferrite;
pub mod guard;
pub mod http;
pub mod local;
pub mod objects;
mod rests;
mod room;

use std::sync::Arc;
use std::time::Duration;

use ::http::StatusCode;
use base::MonoTime;
use bytes::Bytes;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::metrics;
use rests::Rests;
use room::Room;

/// Why there is no source.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// Not an address, or of a scheme that is off.
    #[error("the source scheme {0:?} is unknown or not configured")]
    Scheme(String),
    #[error("invalid source URL: {0}")]
    Address(String),
    /// By a list, or by the guard of addresses.
    #[error("the source is not allowed: {0}")]
    Refused(String),
    #[error("the source was not found")]
    NotFound,
    #[error("the source is larger than {max} bytes (limits.source-max)")]
    TooLarge { max: u64 },
    #[error("downloading the source timed out")]
    Timeout,
    /// It answered, but not with a picture.
    #[error("the origin responded with status {0}")]
    Status(u16),
    #[error("failed to download the source: {0}")]
    Down(String),
    /// More downloads than are allowed already run.
    #[error("too many downloads are in progress; retry later")]
    Busy,
}

impl SourceError {
    /// A source that is missing is the client's affair, one that is down is not.
    pub fn status(&self) -> StatusCode {
        match self {
            SourceError::Address(_) => StatusCode::BAD_REQUEST,
            SourceError::Scheme(_) | SourceError::Refused(_) => StatusCode::FORBIDDEN,
            SourceError::NotFound => StatusCode::NOT_FOUND,
            SourceError::TooLarge { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            SourceError::Timeout => StatusCode::GATEWAY_TIMEOUT,
            SourceError::Status(status @ 400..500) => StatusCode::from_u16(*status).unwrap_or(StatusCode::BAD_GATEWAY),
            SourceError::Status(_) | SourceError::Down(_) => StatusCode::BAD_GATEWAY,
            SourceError::Busy => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Whether it says nothing of the source, only that it cannot be had just now.
    pub fn is_passing(&self) -> bool {
        matches!(
            self,
            SourceError::Timeout | SourceError::Down(_) | SourceError::Busy | SourceError::Status(500..)
        )
    }

    fn outcome(&self) -> &'static str {
        match self {
            SourceError::NotFound => "missing",
            SourceError::Scheme(_) | SourceError::Address(_) | SourceError::Refused(_) | SourceError::TooLarge { .. } => {
                "refused"
            }
            _ => "failed",
        }
    }
}

/// What a source says of its version and of how long it may be kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Validators {
    pub etag: Option<String>,
    pub last_modified: Option<String>,
    pub cache_control: Option<String>,
    pub expires: Option<String>,
    /// Seconds since the source made its answer, which caches on the way had kept.
    pub age: u64,
    /// Used only for `raw` responses that are not images.
    pub content_type: Option<String>,
}

/// What is wanted of a source.
#[derive(Clone, Copy, Debug)]
pub struct Want<'a> {
    /// A larger source is refused.
    pub bytes_max: u64,
    /// What is known of it; it may turn out to be unchanged.
    pub known: Option<&'a Validators>,
    /// How many of its first bytes are enough. A source that cannot be read in part comes whole.
    pub start: Option<u64>,
}

impl Want<'_> {
    /// All of it, whatever is known.
    pub fn whole(bytes_max: u64) -> Want<'static> {
        Want {
            bytes_max,
            known: None,
            start: None,
        }
    }
}

/// A source's answer.
#[derive(Debug)]
pub enum Fetched {
    Found {
        bytes: Bytes,
        validators: Validators,
        /// Bytes of the whole source, if it tells.
        total: Option<u64>,
    },
    /// As it was when the validators that were sent along were taken.
    Unchanged(Validators),
}

/// All sources that are configured.
pub struct Sources {
    local: Option<local::Local>,
    http: Option<http::Http>,
    objects: Option<objects::Objects>,
    ferrite: Option<ferrite::Ferrite>,
    permits: tokio::sync::Semaphore,
    room: Room,
    rests: Rests,
    timeout: Duration,
    query_separator: String,
}

impl Sources {
    /// As configured; nothing is dialled.
    pub fn new(config: &Config, cluster: Option<Arc<Cluster>>) -> anyhow::Result<Sources> {
        Ok(Sources {
            local: local::Local::new(&config.local)?,
            http: http::Http::new(&config.http)?,
            objects: objects::Objects::new(&config.objects)?,
            ferrite: ferrite::Ferrite::new(cluster, &config.ferrite.sources),
            permits: tokio::sync::Semaphore::new(config.limits.downloads_max),
            room: Room::new(config.server.memory_max.0),
            rests: Rests::default(),
            query_separator: config.url.query_separator.clone(),
            timeout: config.limits.download_timeout.0,
        })
    }

    /// Whether the source at `address` did not answer of late, so that what can be done without it should be.
    pub fn rests(&self, address: &str) -> bool {
        self.rests.is_on(address, MonoTime::now(), self.timeout)
    }

    /// Brings what is at `address`.
    pub async fn fetch(&self, address: &str, want: &Want<'_>) -> Result<Fetched, SourceError> {
        let (scheme, rest) = address.split_once("://").unwrap_or(("", address));
        let kind = match scheme {
            "local" => "local",
            "http" | "https" => "http",
            "ferrite" => "ferrite",
            scheme if objects::Objects::has_scheme(scheme) => "objects",
            _ => return Err(SourceError::Scheme(scheme.chars().take(32).collect())),
        };
        let _permit = self.permits.try_acquire().map_err(|_| SourceError::Busy)?;
        let timer = metrics::SOURCE_SECONDS.with_label_values(&[kind]).start_timer();
        let fetch_path = |rest, query| async move {
            let is_off = || SourceError::Scheme(scheme.to_owned());
            match kind {
                "local" => self.held(self.local(rest, want).await?),
                "objects" => {
                    let objects = self.objects.as_ref().ok_or_else(is_off)?;
                    objects.fetch(scheme, rest, query, want, &self.room).await
                }
                "ferrite" => self.held(self.ferrite.as_ref().ok_or_else(is_off)?.fetch(rest, want).await?),
                _ => self.http.as_ref().ok_or_else(is_off)?.fetch(address, want, &self.room).await,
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
        let fetched = match tokio::time::timeout(self.timeout, fetch).await {
            Ok(fetched) => fetched,
            Err(_) => Err(SourceError::Timeout),
        };
        timer.observe_duration();
        self.rests.note(address, fetched.as_ref().err(), MonoTime::now());
        let outcome = match &fetched {
            Ok(Fetched::Found { .. }) => "found",
            Ok(Fetched::Unchanged(_)) => "unchanged",
            Err(error) => error.outcome(),
        };
        metrics::SOURCES.with_label_values(&[kind, outcome]).inc();
        fetched
    }

    /// With a place for what came in one piece.
    fn held(&self, mut fetched: Fetched) -> Result<Fetched, SourceError> {
        if let Fetched::Found { bytes, .. } = &mut fetched {
            *bytes = self.room.hold(std::mem::take(bytes))?;
        }
        Ok(fetched)
    }

    async fn local(&self, path: &str, want: &Want<'_>) -> Result<Fetched, SourceError> {
        let local = self.local.clone().ok_or_else(|| SourceError::Scheme("local".into()))?;
        let (path, known, Want { bytes_max, start, .. }) = (path.to_owned(), want.known.cloned(), *want);
        let read = move || {
            let known = known.as_ref();
            local.fetch(&path, &Want { bytes_max, known, start })
        };
        tokio::task::spawn_blocking(read)
            .await
            .map_err(|error| SourceError::Down(error.to_string()))?
    }
}
