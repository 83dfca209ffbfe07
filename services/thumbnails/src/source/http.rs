//! Sources on web servers, with protection against server-side request forgery (SSRF).
//!
//! A custom DNS resolver returns only the addresses that the guard allows, and the client connects to exactly those. There is no
//! second lookup, so DNS rebinding cannot substitute another address. This module follows redirects itself, and checks each
//! target like the original URL.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use anyhow::Context as _;
use futures::StreamExt as _;
use http::{HeaderMap, HeaderName, header};
use percent_encoding::{CONTROLS, percent_encode};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, Response, StatusCode};
use tokio::sync::Semaphore;
use url::{Host, Url};

use super::budget::{DownloadBuffer, MemoryBudget};
use super::encoding::{self, Encoding};
use super::guard::Guard;
use super::{FetchOptions, Fetched, SourceError, Validators};
use crate::config::HttpConfig;

/// Fetches sources over HTTP and HTTPS.
pub struct Http {
    client: Client,
    guard: Guard,
    hosts: Vec<String>,
    redirects_max: usize,
}

/// A host name that resolves to no allowed address.
#[derive(Debug, thiserror::Error)]
#[error("{0} does not resolve to a public address (http.allow-private, http.allow-loopback)")]
struct NoAddress(String);

/// The limit on concurrent DNS lookups. It is below the number of blocking threads, because lookups cannot be cancelled and file
/// reads use the same threads.
const LOOKUPS_MAX: usize = 16;

struct GuardedResolver {
    guard: Guard,
    lookups: Arc<Semaphore>,
}

impl Resolve for GuardedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let (guard, lookups) = (self.guard, self.lookups.clone());
        Box::pin(async move {
            let permit = lookups.acquire_owned().await?;
            let host = name.as_str().to_owned();
            let look_up = move || {
                let _permit = permit;
                (host, 0).to_socket_addrs()
            };
            let found = tokio::task::spawn_blocking(look_up).await??;
            let allowed: Vec<SocketAddr> = found.filter(|address| guard.allows(address.ip())).collect();
            if allowed.is_empty() {
                Err(NoAddress(name.as_str().to_owned()).into())
            } else {
                Ok(Box::new(allowed.into_iter()) as Addrs)
            }
        })
    }
}

impl Http {
    /// Returns `None` if HTTP sources are disabled.
    pub fn new(config: &HttpConfig) -> anyhow::Result<Option<Http>> {
        if !config.enabled {
            return Ok(None);
        }
        tls::install_provider();
        let guard = Guard::new(config);
        let client = Client::builder()
            .user_agent(&config.user_agent)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .referer(false)
            .connect_timeout(config.connect_timeout.0)
            .pool_max_idle_per_host(config.idle_max)
            .dns_resolver(Arc::new(GuardedResolver {
                guard,
                lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            }))
            .build()
            .context("set up the HTTP client")?;
        Ok(Some(Http {
            client,
            guard,
            hosts: config.allowed_hosts.clone(),
            redirects_max: config.redirects_max,
        }))
    }

    /// Downloads `address`, reserving memory for the body from `budget`.
    pub async fn fetch(
        &self,
        address: &str,
        fetch_options: &FetchOptions<'_>,
        budget: &MemoryBudget,
    ) -> Result<Fetched, SourceError> {
        let mut url = Url::parse(address).map_err(|error| SourceError::Address(error.to_string()))?;
        for _ in 0..=self.redirects_max {
            self.check(&url)?;
            let (mut fetch_options, mut response) = (*fetch_options, self.send(&url, fetch_options).await?);
            // A compressed body is needed in full.
            if encoding_of(&response).is_some()
                && fetch_options.start.take().is_some()
                && response.status() == StatusCode::PARTIAL_CONTENT
            {
                response = self.send(&url, &fetch_options).await?;
            }
            match response.status() {
                status if status.is_redirection() && status != StatusCode::NOT_MODIFIED => url = target(&url, &response)?,
                _ => {
                    return encoding::decode(
                        encoding_of(&response),
                        read(response, &fetch_options, budget).await?,
                        fetch_options.bytes_max,
                        budget,
                    )
                    .await;
                }
            }
        }
        Err(SourceError::Forbidden(format!("more than {} redirects", self.redirects_max)))
    }

    /// Checks the scheme and host of a URL before its name is resolved.
    fn check(&self, url: &Url) -> Result<(), SourceError> {
        if !matches!(url.scheme(), "http" | "https") {
            return Err(SourceError::Forbidden(format!("a redirect uses the scheme {}", url.scheme())));
        }
        // An IP literal bypasses the resolver, so check it here. The URL parser has normalized all notations, including octal and
        // hexadecimal.
        let literal = match url.host() {
            None => return Err(SourceError::Address("no host".into())),
            Some(Host::Domain(_)) => None,
            Some(Host::Ipv4(address)) => Some(IpAddr::V4(address)),
            Some(Host::Ipv6(address)) => Some(IpAddr::V6(address)),
        };
        if let Some(address) = literal
            && !self.guard.allows(address)
        {
            return Err(SourceError::Forbidden(format!(
                "{address} is not a public address (http.allow-private, http.allow-loopback)"
            )));
        }
        let host = url.host_str().unwrap_or_default();
        if self.hosts.is_empty() || self.hosts.iter().any(|allowed| matches(allowed, host)) {
            Ok(())
        } else {
            Err(SourceError::Forbidden(format!(
                "the host {host} is not in http.allowed-hosts"
            )))
        }
    }

    async fn send(&self, url: &Url, fetch_options: &FetchOptions<'_>) -> Result<Response, SourceError> {
        let mut request = self.client.get(url.clone()).header(header::ACCEPT, "image/*,*/*;q=0.8");
        let known = fetch_options.known;
        if let Some(last) = fetch_options.start.and_then(|len| len.checked_sub(1)) {
            request = request.header(header::RANGE, format!("bytes=0-{last}"));
        }
        if let Some(etag) = known.and_then(|known| known.etag.as_deref()) {
            request = request.header(header::IF_NONE_MATCH, etag);
        } else if let Some(at) = known.and_then(|known| known.last_modified.as_deref()) {
            request = request.header(header::IF_MODIFIED_SINCE, at);
        }
        request.send().await.map_err(|error| failure(&error))
    }
}

fn encoding_of(response: &Response) -> Option<Encoding> {
    Encoding::parse(response.headers().get(header::CONTENT_ENCODING)?.to_str().ok()?)
}

fn target(from: &Url, response: &Response) -> Result<Url, SourceError> {
    let location = response
        .headers()
        .get(header::LOCATION)
        .map(|location| percent_encode(location.as_bytes(), CONTROLS).to_string());
    let location = location.ok_or_else(|| SourceError::Status(response.status().as_u16()))?;
    from.join(&location).map_err(|error| SourceError::Address(error.to_string()))
}

async fn read(response: Response, fetch_options: &FetchOptions<'_>, budget: &MemoryBudget) -> Result<Fetched, SourceError> {
    let validators = validators(response.headers());
    let bytes_max = fetch_options.bytes_max;
    let mut total = match response.status() {
        StatusCode::NOT_MODIFIED => return Ok(Fetched::Unchanged(validators)),
        StatusCode::OK => response.content_length(),
        StatusCode::PARTIAL_CONTENT if fetch_options.start.is_some() => total_of_part(response.headers())?,
        StatusCode::NOT_FOUND | StatusCode::GONE => return Err(SourceError::NotFound),
        other => return Err(SourceError::Status(other.as_u16())),
    };
    if total.is_some_and(|total| total > bytes_max) {
        return Err(SourceError::TooLarge { max: bytes_max });
    }
    let expected = total.unwrap_or(64 << 10).min(fetch_options.start.unwrap_or(u64::MAX));
    let mut source = DownloadBuffer::new(budget, expected, bytes_max)?;
    let mut body = response.bytes_stream();
    while let Some(part) = body.next().await {
        source.push(&part.map_err(|error| failure(&error))?)?;
        // A server without range support sends the whole body. Stop reading, which drops the connection.
        if fetch_options.start.is_some_and(|start| source.len() >= start) {
            return Ok(Fetched::Found {
                bytes: source.finish(),
                validators,
                total,
            });
        }
    }
    // A stream that was reset without an error code looks complete, so check its length.
    let expected_len = total.map(|total| total.min(fetch_options.start.unwrap_or(u64::MAX)));
    source.check_end(expected_len)?;
    total = total.or(Some(source.len()));
    Ok(Fetched::Found {
        bytes: source.finish(),
        validators,
        total,
    })
}

/// Returns the total size from `Content-Range`. Fails if the range does not start at byte 0, as requested.
fn total_of_part(headers: &HeaderMap) -> Result<Option<u64>, SourceError> {
    let range = headers.get(header::CONTENT_RANGE).and_then(|range| range.to_str().ok());
    let total = range
        .and_then(|range| range.strip_prefix("bytes 0-"))
        .and_then(|range| range.split_once('/'))
        .ok_or(SourceError::Status(StatusCode::PARTIAL_CONTENT.as_u16()))?
        .1;
    Ok(total.parse().ok())
}

fn validators(headers: &HeaderMap) -> Validators {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    // Repeated header lines are combined (RFC 9110, section 5.3).
    let controls = headers.get_all(header::CACHE_CONTROL).iter();
    let controls: Vec<&str> = controls.filter_map(|value| value.to_str().ok()).collect();
    Validators {
        etag: text(header::ETAG),
        last_modified: text(header::LAST_MODIFIED),
        cache_control: (!controls.is_empty()).then(|| controls.join(", ")),
        content_type: text(header::CONTENT_TYPE),
        expires: text(header::EXPIRES),
        age: text(header::AGE).and_then(|age| age.parse().ok()).unwrap_or(0),
        changed_ns: None,
    }
}

/// Matches a host against a pattern. `*.example.com` matches all subdomains, and `example.com` matches only itself.
fn matches(allowed: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    match allowed.strip_prefix("*.") {
        Some(parent) => host
            .to_ascii_lowercase()
            .strip_suffix(&parent.to_ascii_lowercase())
            .is_some_and(|start| start.ends_with('.')),
        None => allowed.eq_ignore_ascii_case(host),
    }
}

fn failure(error: &reqwest::Error) -> SourceError {
    if error.is_timeout() {
        return SourceError::Timeout;
    }
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(inner) = cause {
        if let Some(rejected) = inner.downcast_ref::<NoAddress>() {
            return SourceError::Forbidden(rejected.to_string());
        }
        cause = inner.source();
    }
    SourceError::Down(base::log::chain(error).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn http(set: impl FnOnce(&mut HttpConfig)) -> Http {
        let mut config = HttpConfig::default();
        set(&mut config);
        Http::new(&config).expect("valid").expect("is enabled")
    }

    #[tokio::test]
    async fn non_public_addresses_are_rejected_in_every_notation() {
        let (http, budget) = (http(|_| ()), MemoryBudget::new(100));
        for address in [
            "http://127.0.0.1/",
            "http://127.1/",
            "http://2130706433/",
            "http://0x7f000001/",
            "http://0177.0.0.1/",
            "http://0x7f.1/",
            "http://[::1]/",
            "http://[::ffff:127.0.0.1]/",
            "http://[::ffff:7f00:1]/",
            "http://[::]/",
            "http://0.0.0.0/",
            "http://0/",
            "http://169.254.169.254/latest",
            "http://[fd00::1]/",
            "http://10.0.0.1:8080/",
            "http://localhost/",
            "http://user:pass@127.0.0.1/",
            "http://①②⑦.0.0.1/",
            "http://127.0.0.1:80\\@example.com/",
        ] {
            let rejected = http.fetch(address, &FetchOptions::whole(100), &budget).await;
            assert!(matches!(rejected, Err(SourceError::Forbidden(_))), "{address}: {rejected:?}");
        }
        for address in ["http://", "http:///x", "http://[::1", "http://a b/"] {
            assert!(
                http.fetch(address, &FetchOptions::whole(100), &budget).await.is_err(),
                "{address}"
            );
        }
        assert!(matches!(
            http.check(&Url::parse("file:///etc/passwd").expect("a URL")),
            Err(SourceError::Forbidden(_))
        ));
    }

    #[test]
    fn hosts_are_allowed_by_name() {
        let http = http(|config| config.allowed_hosts = vec!["a.example".into(), "*.b.example".into()]);
        let allows = |host: &str| http.check(&Url::parse(&format!("http://{host}/x")).expect("a URL")).is_ok();
        assert!(allows("a.example") && allows("A.Example:8080") && allows("x.b.example") && allows("x.y.b.example"));
        assert!(
            !allows("b.example")
                && !allows("ab.example")
                && !allows("a.example.evil")
                && !allows("1.1.1.1")
                && !allows("xb.example")
        );
    }
}
