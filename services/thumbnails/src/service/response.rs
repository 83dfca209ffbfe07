//! Builds HTTP responses: caching headers, conditional requests and plain-text errors.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use ::bytes::Bytes;
use base::WallTime;
use http::response::Builder;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::{Body, Cached, freshness};
use crate::cache::{Entry, Head};
use crate::config::Config;
use crate::error::Error;
use crate::format::Format;
use crate::header::Info;
use crate::pipeline::Truncation;
use crate::url::options::Options;

const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");
/// Says how many frames a result has, if its source has more.
const ANIMATION_TRUNCATED: HeaderName = HeaderName::from_static("animation-truncated");
/// The `Retry-After` value when the service is overloaded.
const RETRY_AFTER_SECS: &str = "1";
/// Lifetime of a result that is served only because its source is down.
const STALE_TTL: Duration = Duration::from_secs(10);

/// Stops an SVG or a `raw` document from running scripts in our origin, and from loading other resources.
const DOCUMENT_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; font-src data:; sandbox";

/// The response builder, with the settings that apply to all responses.
pub struct Responder {
    allow_origin: Option<HeaderValue>,
    ttl: Duration,
    passthrough: bool,
    /// Requests need a token, which a shared cache would not ask for.
    is_protected: bool,
    fallback_status: u16,
    fallback_ttl: Duration,
}

/// The per-request inputs of a response.
pub struct Context<'a> {
    pub options: &'a Options,
    pub headers: &'a HeaderMap,
    pub is_head: bool,
    pub source: &'a str,
    /// The request headers that affect the result.
    pub vary: Option<&'static str>,
    pub cached: Cached,
}

impl Responder {
    /// Creates the builder from the configuration.
    pub fn new(config: &Config) -> Responder {
        let origin = &config.server.allow_origin;
        Responder {
            allow_origin: HeaderValue::from_str(origin).ok().filter(|_| !origin.is_empty()),
            ttl: config.output.ttl.0,
            passthrough: config.output.cache_control_passthrough,
            is_protected: !config.server.secret.is_empty(),
            fallback_status: config.fallback.status,
            fallback_ttl: config.fallback.ttl.0,
        }
    }

    /// Responds with a result, or with 304 if the client already has it.
    pub fn picture(&self, entry: &Entry, context: &Context<'_>) -> Response<Body> {
        let mut builder = self
            .start(StatusCode::OK, context)
            .header(header::ETAG, value(&entry.head.etag));
        if let Some(at) = &entry.head.source.last_modified {
            builder = builder.header(header::LAST_MODIFIED, value(at));
        }
        if let Some(Truncation { kept, total }) = entry.head.truncation {
            builder = builder.header(ANIMATION_TRUNCATED, format!("kept={kept}, total={total}"));
            if self.allow_origin.is_some() {
                builder = builder.header(header::ACCESS_CONTROL_EXPOSE_HEADERS, ANIMATION_TRUNCATED);
            }
        }
        builder = self.lifetime(builder, &entry.head, context);
        if is_not_modified(entry, context.headers) {
            return finish(builder.status(StatusCode::NOT_MODIFIED), Bytes::new());
        }
        let mut bytes = entry.bytes.clone();
        if context.options.raw {
            builder = builder.header(header::ACCEPT_RANGES, "bytes");
            if let Some(range) = requested_range(entry, context.headers) {
                let text = format!("bytes {}-{}/{}", range.start, range.end - 1, bytes.len());
                builder = builder
                    .status(StatusCode::PARTIAL_CONTENT)
                    .header(header::CONTENT_RANGE, text);
                bytes = bytes.slice(range);
            }
        }
        body(builder, entry, context, bytes)
    }

    /// Responds with the fallback image and a short cache lifetime.
    pub fn fallback(&self, entry: &Entry, context: &Context<'_>, error: StatusCode) -> Response<Body> {
        let status = StatusCode::from_u16(self.fallback_status).unwrap_or(error);
        let scope = if self.is_protected { "private" } else { "public" };
        let control = format!("{scope}, max-age={}", self.fallback_ttl.as_secs());
        let builder = self.start(status, context).header(header::CACHE_CONTROL, control);
        body(builder, entry, context, entry.bytes.clone())
    }

    /// Responds with an error as plain text.
    pub fn error(&self, error: &Error) -> Response<Body> {
        let status = error.status();
        let mut builder = self.uncached(status);
        if let Error::RateLimited { wait } = error {
            // Round up to whole seconds, because a client that retries early is rejected again.
            builder = builder.header(header::RETRY_AFTER, wait.as_nanos().div_ceil(1_000_000_000) as u64);
        } else if status == StatusCode::SERVICE_UNAVAILABLE {
            builder = builder.header(header::RETRY_AFTER, RETRY_AFTER_SECS);
        }
        let builder = builder.header(header::CONTENT_TYPE, "text/plain; charset=utf-8");
        finish(builder, format!("{error}\n").into())
    }

    /// Responds with a line of text.
    pub fn text(&self, status: StatusCode, text: &'static str) -> Response<Body> {
        let builder = self
            .uncached(status)
            .header(header::CONTENT_TYPE, "text/plain; charset=utf-8");
        finish(builder, format!("{text}\n").into())
    }

    /// Responds to a CORS preflight request.
    pub fn preflight(&self) -> Response<Body> {
        let builder = self
            .bare(StatusCode::NO_CONTENT)
            .header(header::ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, OPTIONS");
        finish(builder, Bytes::new())
    }

    /// Responds with the properties of an image as JSON.
    pub fn info(&self, info: &Info, bytes: Option<u64>) -> Response<Body> {
        let mut json = serde_json::to_value(info).expect("plain values");
        json["bytes"] = bytes.into();
        json["mime"] = info.format.mime().into();
        let swaps_axes = info.orientation >= 5;
        (json["upright-width"], json["upright-height"]) = if swaps_axes {
            (info.height.into(), info.width.into())
        } else {
            (info.width.into(), info.height.into())
        };
        let builder = self.uncached(StatusCode::OK).header(header::CONTENT_TYPE, "application/json");
        finish(builder, json.to_string().into())
    }

    fn bare(&self, status: StatusCode) -> Builder {
        let builder = Response::builder()
            .status(status)
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        match &self.allow_origin {
            Some(origin) => builder.header(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin),
            None => builder,
        }
    }

    fn uncached(&self, status: StatusCode) -> Builder {
        self.bare(status).header(header::CACHE_CONTROL, "no-store")
    }

    fn start(&self, status: StatusCode, context: &Context<'_>) -> Builder {
        let mut builder = self.bare(status).header(CACHE_STATUS, cache_status(context.cached));
        if let Some(vary) = context.vary {
            builder = builder.header(header::VARY, vary);
        }
        builder
    }

    /// Adds the caching headers. With passthrough, the origin's headers are copied verbatim unless the URL has an expiry or the
    /// result is protected, stale or partial. Otherwise this function builds its own `Cache-Control`, which never allows more
    /// than the origin's.
    fn lifetime(&self, mut builder: Builder, head: &Head, context: &Context<'_>) -> Builder {
        let (source, now, end) = (&head.source, WallTime::now(), context.options.expires);
        let is_stale = context.cached == Cached::Stale;
        let is_verbatim = self.passthrough && end == 0 && !(self.is_protected || is_stale || head.is_partial);
        if is_verbatim && (source.cache_control.is_some() || source.expires.is_some()) {
            if let Some(expires) = &source.expires {
                builder = builder.header(header::EXPIRES, value(expires));
            }
            if let Some(control) = &source.cache_control {
                // The origin's lifetime counts from when it generated its response.
                let age = freshness::origin_age(head, now).as_secs();
                builder = builder.header(header::CACHE_CONTROL, value(control));
                if age > 0 || matches!(context.cached, Cached::Hit(_)) {
                    builder = builder.header(header::AGE, age);
                }
            }
            return builder;
        }
        let mut ttl = match freshness::origin_remaining(head, now) {
            _ if is_stale => STALE_TTL,
            Some(remaining) if self.passthrough => remaining,
            Some(remaining) => remaining.min(self.ttl),
            None => self.ttl,
        }
        .as_secs();
        if head.is_partial {
            ttl = ttl.min(freshness::PARTIAL_MAX.as_secs());
        }
        if end > 0 {
            // Caches must not serve a URL after it expires.
            ttl = ttl.min(end.saturating_sub(now.seconds()));
        }
        let mut control = format!("{}, max-age={ttl}", freshness::scope(head, self.is_protected));
        // `s-maxage` would also permit a shared cache to store the response to a request with a token.
        if !(self.is_protected || is_stale)
            && let Some(shared) = freshness::origin_remaining_shared(head, now).filter(|shared| shared.as_secs() < ttl)
        {
            control += &format!(", s-maxage={}", shared.as_secs());
        }
        builder.header(header::CACHE_CONTROL, control)
    }
}

fn body(builder: Builder, entry: &Entry, context: &Context<'_>, bytes: Bytes) -> Response<Body> {
    let format = entry.head.format;
    let content_type = format.map(Format::mime).or(entry.head.source.content_type.as_deref());
    let content_type = content_type.or_else(|| mime_guess::from_path(&*file_name(context.source)).first_raw());
    let mut builder = builder
        .header(
            header::CONTENT_TYPE,
            value(content_type.unwrap_or("application/octet-stream")),
        )
        .header(
            header::CONTENT_DISPOSITION,
            disposition(format, context.options, context.source),
        )
        .header(header::CONTENT_LENGTH, bytes.len());
    if matches!(format, None | Some(Format::Svg)) {
        builder = builder.header(header::CONTENT_SECURITY_POLICY, DOCUMENT_POLICY);
    }
    finish(builder, if context.is_head { Bytes::new() } else { bytes })
}

/// The single byte range that the client requests. Any other `Range` header is ignored, as RFC 9110 allows.
fn requested_range(entry: &Entry, headers: &HeaderMap) -> Option<Range<usize>> {
    let ranges = http_range_header::parse_range_header(headers.get(header::RANGE)?.to_str().ok()?).ok();
    let range = ranges
        .filter(|ranges| ranges.len() == 1)?
        .validate(entry.bytes.len() as u64)
        .ok()?
        .pop()?;
    let is_same = headers.get(header::IF_RANGE).is_none_or(|tag| *tag == entry.head.etag);
    is_same.then(|| *range.start() as usize..*range.end() as usize + 1)
}

fn finish(builder: Builder, bytes: Bytes) -> Response<Body> {
    builder
        .body(Full::new(bytes))
        .expect("headers are constants, or were checked")
}

/// Converts untrusted text to a header value, which is empty if the text is invalid.
fn value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""))
}

/// The last path segment of a source URL.
fn file_name(source: &str) -> Cow<'_, str> {
    let path = source.split(['?', '#']).next().unwrap_or_default();
    percent_decode_str(path.rsplit('/').next().unwrap_or_default()).decode_utf8_lossy()
}

fn disposition(format: Option<Format>, options: &Options, source: &str) -> HeaderValue {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.');
    let kind = if options.attachment == Some(true) {
        "attachment"
    } else {
        "inline"
    };
    let original = file_name(source);
    let (stem, extension) = original.rsplit_once('.').unwrap_or((&original, ""));
    let stem = options
        .filename
        .as_deref()
        .unwrap_or(if stem.is_empty() { "image" } else { stem });
    let name = format!("{stem:.255}.{:.16}", format.map_or(extension, |format| format.name()));
    let name = name
        .trim_end_matches('.')
        .replace(|c: char| c.is_control() || matches!(c, '"' | '\\' | '/'), "_");
    if name.is_ascii() {
        return value(&format!("{kind}; filename=\"{name}\""));
    }
    // Old clients use the first name, and others the second (RFC 6266).
    let (ascii, encoded) = (
        name.replace(|c: char| !c.is_ascii(), "_"),
        utf8_percent_encode(&name, ESCAPED),
    );
    value(&format!("{kind}; filename=\"{ascii}\"; filename*=UTF-8''{encoded}"))
}

/// Returns the `Cache-Status` header (RFC 9211).
fn cache_status(cached: Cached) -> HeaderValue {
    HeaderValue::from_static(match cached {
        Cached::Hit(crate::cache::Tier::Memory) => "ferrite-thumbnails; hit; detail=memory",
        Cached::Hit(crate::cache::Tier::Disk) => "ferrite-thumbnails; hit; detail=disk",
        Cached::Hit(crate::cache::Tier::Cluster) => "ferrite-thumbnails; hit; detail=cluster",
        Cached::Stale => "ferrite-thumbnails; hit; detail=stale",
        Cached::Miss {
            stale: false,
            shared: false,
        } => "ferrite-thumbnails; fwd=uri-miss",
        Cached::Miss {
            stale: false,
            shared: true,
        } => "ferrite-thumbnails; fwd=uri-miss; collapsed",
        Cached::Miss {
            stale: true,
            shared: false,
        } => "ferrite-thumbnails; fwd=stale",
        Cached::Miss {
            stale: true,
            shared: true,
        } => "ferrite-thumbnails; fwd=stale; collapsed",
        Cached::None => "ferrite-thumbnails; fwd=bypass",
    })
}

/// Returns true if the client already has this result. The ETag takes precedence over the date (RFC 9110, section 13).
fn is_not_modified(entry: &Entry, headers: &HeaderMap) -> bool {
    if let Some(tags) = headers.get(header::IF_NONE_MATCH) {
        let tags = tags.to_str().unwrap_or_default();
        return tags
            .split(',')
            .map(str::trim)
            .any(|tag| tag == "*" || tag.strip_prefix("W/").unwrap_or(tag) == entry.head.etag);
    }
    let since = headers.get(header::IF_MODIFIED_SINCE).and_then(|value| value.to_str().ok());
    let (Some(since), Some(modified)) = (since, entry.head.source.last_modified.as_deref()) else {
        return false;
    };
    match (httpdate::parse_http_date(since), httpdate::parse_http_date(modified)) {
        (Ok(since), Ok(modified)) => modified <= since,
        _ => false,
    }
}

/// Returns true if `Accept` lists `mime` with a nonzero weight. Wildcards do not count, because old clients send `*/*` too.
pub fn accepts(accept: &str, mime: &str) -> bool {
    accept.split(',').any(|range| {
        let mut parts = range.split(';').map(str::trim);
        let is_named = parts.next().is_some_and(|name| name.eq_ignore_ascii_case(mime));
        let is_excluded = parts.any(|part| {
            part.strip_prefix("q=")
                .is_some_and(|weight| weight.trim_matches(['0', '.']).is_empty())
        });
        is_named && !is_excluded
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::sample;

    #[test]
    fn formats_are_accepted_by_name() {
        let chrome = "image/avif,image/webp,image/apng,image/*,*/*;q=0.8";
        assert!(accepts(chrome, "image/webp") && accepts(chrome, "image/avif"));
        assert!(!accepts("*/*", "image/webp") && !accepts("image/*", "image/webp") && !accepts("", "image/webp"));
        assert!(!accepts("image/webp;q=0", "image/webp") && !accepts("image/webp; q=0.000", "image/webp"));
        assert!(accepts("image/webp;q=0.1", "image/webp"));
    }

    #[test]
    fn conditional_headers_match_the_result() {
        let mut entry = sample("x", 1);
        entry.head.source.last_modified = Some("Sun, 06 Nov 1994 08:49:37 GMT".into());
        let known = |name: HeaderName, text: &'static str| {
            is_not_modified(&entry, &HeaderMap::from_iter([(name, HeaderValue::from_static(text))]))
        };
        assert!(
            known(header::IF_NONE_MATCH, "\"x\"")
                && known(header::IF_NONE_MATCH, "\"a\", W/\"x\"")
                && known(header::IF_NONE_MATCH, "*")
        );
        assert!(!known(header::IF_NONE_MATCH, "\"y\""));
        assert!(known(header::IF_MODIFIED_SINCE, "Sun, 06 Nov 1994 08:49:37 GMT"));
        assert!(
            !known(header::IF_MODIFIED_SINCE, "Sun, 06 Nov 1994 08:49:36 GMT") && !known(header::IF_MODIFIED_SINCE, "yesterday")
        );
    }

    /// Returns the `Cache-Control` and `Age` headers of a result that is one minute old.
    fn cache_headers(ttl_secs: u64, end_secs: u64, control: Option<&str>) -> (String, String) {
        let mut config = Config::default();
        config.output.ttl = base::TimeSpan::secs(ttl_secs);
        let now = WallTime::now();
        let mut entry = sample("x", now.0 - 60_000);
        entry.head.source.cache_control = control.map(str::to_owned);
        let options = Options {
            expires: if end_secs == 0 { 0 } else { now.seconds() + end_secs },
            ..Options::default()
        };
        let context = Context {
            options: &options,
            headers: &HeaderMap::new(),
            is_head: false,
            source: "",
            vary: None,
            cached: Cached::Hit(crate::cache::Tier::Memory),
        };
        let response = Responder::new(&config).picture(&entry, &context);
        let text = |name: HeaderName| {
            response
                .headers()
                .get(name)
                .map_or("", |value| value.to_str().expect("text"))
                .to_owned()
        };
        (text(header::CACHE_CONTROL), text(header::AGE))
    }

    #[test]
    fn age_is_sent_only_with_the_origin_lifetime() {
        let (control, age) = cache_headers(10, 0, Some("max-age=100"));
        assert_eq!(
            (&*control, age.parse::<u64>().expect("a number") >= 60),
            ("max-age=100", true)
        );
        assert_eq!(cache_headers(10, 0, None), ("public, max-age=10".into(), String::new()));
    }

    #[test]
    fn url_expiry_keeps_the_origin_cache_restrictions() {
        let of = |control: &str| cache_headers(5000, 1000, Some(control)).0;
        for control in ["private", "no-store", "private, no-cache"] {
            let sent = of(control);
            assert!(sent.starts_with(&format!("{control}, max-age=")), "{control}: {sent}");
        }
        let left = |control: &str| {
            let sent = of(control);
            let left = sent
                .strip_prefix("public, max-age=")
                .and_then(|left| left.parse::<u64>().ok());
            left.unwrap_or_else(|| panic!("{sent}"))
        };
        assert!((1..=40).contains(&left("max-age=100, s-maxage=900")));
        assert!((900..=1000).contains(&left("max-age=9000")));
    }

    #[test]
    fn file_names_are_escaped_in_headers() {
        let options = Options {
            filename: Some("kätzchen".into()),
            attachment: Some(true),
            ..Options::default()
        };
        let text = disposition(Some(Format::Png), &options, "");
        assert_eq!(
            text,
            "attachment; filename=\"k_tzchen.png\"; filename*=UTF-8''k%C3%A4tzchen.png"
        );
    }
}
