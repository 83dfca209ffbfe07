//! Decides how long a result is served without revalidation, from the origin's headers (RFC 9111) and the configured bound.

use std::time::{Duration, UNIX_EPOCH};

use base::WallTime;

use crate::cache::Head;
use crate::source::Validators;

/// How long an expired result may be served while its origin is down. A day is enough to repair an origin, and short enough that
/// the outage is not forgotten.
const STALE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The longest lifetime of a result whose source was truncated, here and in downstream caches.
pub const PARTIAL_MAX: Duration = Duration::from_secs(10);

/// The directives that restrict caching.
const RESTRICTIVE: [&str; 6] = [
    "no-store",
    "no-cache",
    "private",
    "must-revalidate",
    "proxy-revalidate",
    "no-transform",
];

/// The lifetime directives that apply to clients, in order of precedence.
const CLIENTS: [&str; 2] = ["max-age", "s-maxage"];
/// The same for shared caches, such as this one.
const SHARED: [&str; 2] = ["s-maxage", "max-age"];

/// Returns how long a result stays fresh, or `None` if it must be revalidated.
pub fn remaining(head: &Head, bound: Duration, now: WallTime) -> Option<Duration> {
    let remaining = lifetime(head, bound).checked_sub(age(head, now));
    remaining.filter(|remaining| !remaining.is_zero())
}

/// Returns true if an expired result may be served while its origin is unavailable (RFC 9111, section 4.2.4).
pub fn may_serve_stale(head: &Head, bound: Duration, now: WallTime) -> bool {
    age(head, now) < lifetime(head, bound).saturating_add(STALE_MAX)
        && !has_directive(&head.source, &["no-cache", "must-revalidate", "proxy-revalidate", "s-maxage"])
}

/// Returns the origin's restrictive directives, and `private` if the result `is_protected`. Without any, it is `public`.
pub fn scope(head: &Head, is_protected: bool) -> String {
    let control = head.source.cache_control.as_deref().unwrap_or_default();
    let forbids = |name: &&str| RESTRICTIVE.iter().any(|known| name.eq_ignore_ascii_case(known));
    let mut names: Vec<&str> = directives(control).map(|(name, _)| name).filter(forbids).collect();
    if is_protected && !has_directive(&head.source, &["private"]) {
        names.insert(0, "private");
    }
    if names.is_empty() {
        "public".to_owned()
    } else {
        names.join(", ")
    }
}

/// Returns the remainder of the lifetime that the origin specifies for clients, if any.
pub fn origin_remaining(head: &Head, now: WallTime) -> Option<Duration> {
    let specified = origin_lifetime(head, CLIENTS)?;
    Some(specified.saturating_sub(age(head, now)))
}

/// Like [`origin_remaining`], for shared caches.
pub fn origin_remaining_shared(head: &Head, now: WallTime) -> Option<Duration> {
    let specified = origin_lifetime(head, SHARED)?;
    Some(specified.saturating_sub(age(head, now)))
}

/// Returns true if the origin allows the result to be cached.
pub fn may_store(source: &Validators) -> bool {
    !has_directive(source, &["no-store", "private"])
}

/// Returns true if the origin's `Cache-Control` has any of the directives in `names`.
fn has_directive(source: &Validators, names: &[&str]) -> bool {
    let control = source.cache_control.as_deref().unwrap_or_default();
    directives(control).any(|(name, _)| names.iter().any(|other| name.eq_ignore_ascii_case(other)))
}

/// Returns the time since the source was last fetched or revalidated.
fn age(head: &Head, now: WallTime) -> Duration {
    Duration::from_millis(now.0.saturating_sub(head.checked_ms))
}

/// Returns the origin's lifetime, capped at `bound`.
fn lifetime(head: &Head, bound: Duration) -> Duration {
    let bound = if head.is_partial { bound.min(PARTIAL_MAX) } else { bound };
    origin_lifetime(head, SHARED).unwrap_or(bound).min(bound)
}

/// Returns the origin's lifetime, counted from the last fetch. It comes from the first of `names` that is present, or else from
/// `Expires`.
fn origin_lifetime(head: &Head, names: [&str; 2]) -> Option<Duration> {
    if has_directive(&head.source, &["no-cache", "no-store"]) {
        return Some(Duration::ZERO);
    }
    if let Some(specified) = directive_seconds(head, names) {
        return Some(specified.saturating_sub(upstream_age(head, specified)));
    }
    // An invalid date means that the response has already expired (RFC 9111, section 5.3).
    let end = httpdate::parse_http_date(head.source.expires.as_deref()?).unwrap_or(UNIX_EPOCH);
    let fetched = UNIX_EPOCH + Duration::from_millis(head.checked_ms);
    Some(end.duration_since(fetched).unwrap_or_default())
}

/// Returns the value of the first of `names` that is in the origin's `Cache-Control`.
fn directive_seconds(head: &Head, names: [&str; 2]) -> Option<Duration> {
    let control = head.source.cache_control.as_deref().unwrap_or_default();
    let seconds = |target: &str| {
        let (_, value) = directives(control).find(|(name, _)| name.eq_ignore_ascii_case(target))?;
        value.parse().ok()
    };
    names.into_iter().find_map(seconds).map(Duration::from_secs)
}

/// Returns the age of the origin's response when it arrived. An upstream cache may keep a response for longer than the lifetime
/// that it advertises. Such a response counts as new, because it would otherwise never be fresh here.
fn upstream_age(head: &Head, lifetime: Duration) -> Duration {
    let age = Duration::from_secs(head.source.age);
    if age < lifetime { age } else { Duration::ZERO }
}

/// Returns the `Age` to send together with the origin's lifetime.
pub fn origin_age(head: &Head, now: WallTime) -> Duration {
    let lifetime = directive_seconds(head, CLIENTS).unwrap_or(Duration::MAX);
    age(head, now).saturating_add(upstream_age(head, lifetime))
}

fn directives(control: &str) -> impl Iterator<Item = (&str, &str)> {
    control.split(',').map(|directive| {
        let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
        (name.trim(), value.trim().trim_matches('"'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::sample;

    fn remaining_of(control: &str, age_secs: u64) -> Option<u64> {
        let mut head = sample("", 1_000_000).head;
        head.source.cache_control = Some(control.to_owned());
        let now = WallTime(1_000_000 + age_secs * 1000);
        remaining(&head, Duration::from_secs(100), now).map(|remaining| remaining.as_secs())
    }

    #[test]
    fn shorter_of_origin_and_configured_lifetime_applies() {
        assert_eq!(remaining_of("", 40), Some(60));
        assert_eq!(remaining_of("", 100), None);
        assert_eq!(remaining_of("public, max-age=50", 40), Some(10));
        assert_eq!(remaining_of("max-age=50, s-maxage=\"70\"", 40), Some(30));
        assert_eq!(remaining_of("max-age=1000", 40), Some(60));
        assert_eq!(remaining_of("no-cache, max-age=50", 0), None);
        assert_eq!(remaining_of("max-age=x", 40), Some(60));
    }

    #[test]
    fn expires_and_age_headers_affect_the_lifetime() {
        let mut head = sample("", 1_000_000).head;
        let mut remaining_of = |expires: &str, control: &str, age: u64| {
            head.source.expires = Some(expires.to_owned());
            (head.source.cache_control, head.source.age) = (Some(control.to_owned()), age);
            remaining(&head, Duration::from_secs(100), WallTime(1_010_000)).map(|remaining| remaining.as_secs())
        };
        // 1,050 s after the Unix epoch.
        let end = "Thu, 01 Jan 1970 00:17:30 GMT";
        assert_eq!(remaining_of(end, "public", 0), Some(40));
        assert_eq!(remaining_of(end, "max-age=70", 0), Some(60));
        assert_eq!(remaining_of(end, "max-age=70", 40), Some(20));
        assert_eq!(
            remaining_of(end, "max-age=70", 90),
            Some(60),
            "an age beyond the lifetime is ignored"
        );
        assert_eq!(remaining_of("0", "public", 0), None);
        assert_eq!(remaining_of("Thu, 01 Jan 1970 00:00:30 GMT", "", 0), None);
    }

    #[test]
    fn a_partial_result_expires_soon() {
        let mut head = sample("", 0).head;
        (head.is_partial, head.source.cache_control) = (true, Some("max-age=500".to_owned()));
        assert_eq!(remaining(&head, Duration::from_secs(100), WallTime(0)), Some(PARTIAL_MAX));
    }

    #[test]
    fn stale_results_may_be_served_for_one_day() {
        let mut head = sample("", 0).head;
        head.source.cache_control = Some("max-age=50".to_owned());
        let serves_stale = |secs: u64| may_serve_stale(&head, Duration::from_secs(100), WallTime(secs * 1000));
        assert_eq!([50, 86_449, 86_450].map(serves_stale), [true, true, false]);
    }

    #[test]
    fn origin_cache_restrictions_are_obeyed() {
        let mut head = sample("", 1).head;
        for (control, stores, serves_stale) in [
            ("max-age=5", true, true),
            ("no-store", false, true),
            ("max-age=5, Private", false, true),
            ("no-cache", true, false),
            ("max-age=5, Must-Revalidate", true, false),
            ("s-maxage=5", true, false),
        ] {
            head.source.cache_control = Some(control.to_owned());
            let may_serve = may_serve_stale(&head, Duration::ZERO, WallTime(1));
            assert_eq!((may_store(&head.source), may_serve), (stores, serves_stale), "{control}");
        }
    }
}
