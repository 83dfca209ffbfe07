//! Protects HTTP endpoints from web pages that are open in a browser on the same machine or network.
//!
//! - [`check_write`] rejects cross-site request forgery: a page of another site that sends a request with side effects.
//! - [`AllowedHosts`] rejects DNS rebinding: a page whose own host name has been made to resolve to the server's address.
//! - [`check_not_a_page`] rejects every page, for an endpoint that only programs use.
//!
//! Programs such as curl send none of the headers that mark a browser request, so they pass. The checks take header values as
//! bytes and do not depend on an HTTP library.

use std::fmt;
use std::net::IpAddr;

/// Why a request is rejected. The response status is 403, and the `Display` text is the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// A browser sent a request with side effects on behalf of another origin.
    CrossSite,
    /// The `Host` header is neither a loopback name, an IP address nor an allowed name.
    ForeignHost,
    /// A browser sent a request to an endpoint for programs.
    WebPage,
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rejection::CrossSite => "cross-site write rejected: a web page from another origin may not change this server",
            Rejection::WebPage => "web pages may not use this API: call it from a server, without Origin and Sec-Fetch-Site",
            Rejection::ForeignHost => {
                "Host header rejected: use localhost or an IP address, or add the name to the allowed-hosts setting"
            }
        })
    }
}

impl std::error::Error for Rejection {}

/// The request headers that the checks read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Headers<'a> {
    /// `Host`, or `:authority` in HTTP/2.
    pub host: Option<&'a [u8]>,
    /// `Origin`.
    pub origin: Option<&'a [u8]>,
    /// `Sec-Fetch-Site`.
    pub sec_fetch_site: Option<&'a [u8]>,
}

/// Returns true for the methods that must have no side effects.
pub fn is_safe_method(method: &str) -> bool {
    matches!(method, "GET" | "HEAD" | "OPTIONS")
}

/// Checks a request that has side effects: any method that is not [safe](is_safe_method), and a `GET` that starts work.
///
/// `Sec-Fetch-Site` decides if it is present. Browsers omit it for plain HTTP to a remote host, so `Origin` is then compared with
/// `Host`.
pub fn check_write(headers: Headers<'_>) -> Result<(), Rejection> {
    let is_allowed = match (headers.sec_fetch_site, headers.origin) {
        (Some(site), _) => site == b"same-origin" || site == b"none",
        (None, Some(origin)) => {
            let authority = origin.strip_prefix(b"http://").or_else(|| origin.strip_prefix(b"https://"));
            authority.zip(headers.host).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b))
        }
        (None, None) => true,
    };
    is_allowed.then_some(()).ok_or(Rejection::CrossSite)
}

/// Checks a request whose method is not safe. A browser adds `Origin` to all of those, and a page cannot prevent that.
pub fn check_not_a_page(headers: Headers<'_>) -> Result<(), Rejection> {
    let is_program = headers.origin.is_none() && headers.sec_fetch_site.is_none();
    is_program.then_some(()).ok_or(Rejection::WebPage)
}

/// Returns true if a browser has sent the request. `header` looks up a lower-case name.
///
/// A page's `GET` to its own origin has neither `Origin` nor, over plain HTTP, any `Sec-Fetch` header, and Firefox lets the page
/// choose the user agent. But the browser adds `Accept-Language`. So does Node's `fetch`, along with a lone `Sec-Fetch-Mode`,
/// which no page can set.
pub fn is_browser<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> bool {
    let has = |name| header(name).is_some();
    let names_an_engine = |agent: &[u8]| agent.windows(5).any(|word| word == b"Gecko");
    has("origin")
        || has("sec-fetch-site")
        || (has("accept-language") && !has("sec-fetch-mode"))
        || header("user-agent").is_some_and(names_an_engine)
}

/// Returns true for a `Host` that nobody can register in the public DNS, such as that of a Compose or Kubernetes service.
pub fn is_private_name(host: &[u8]) -> bool {
    let name = host_name(&String::from_utf8_lossy(host));
    let last_label = name.rsplit_once('.').map(|(_, last)| last);
    matches!(last_label, None | Some("internal" | "local" | "svc"))
}

/// The host names under which an unauthenticated endpoint may be reached.
#[derive(Clone, Debug)]
pub struct AllowedHosts {
    /// `None` allows every name.
    names: Option<Vec<String>>,
}

impl AllowedHosts {
    /// The policy for a listener on `address`. `localhost`, IP addresses and `names` are always allowed, and the name `*` allows
    /// everything. A listener that is not on loopback allows every name if `names` is empty.
    pub fn new(address: IpAddr, names: &[String]) -> AllowedHosts {
        if names.is_empty() && !address.to_canonical().is_loopback() {
            return AllowedHosts { names: None };
        }
        AllowedHosts::only(names)
    }

    /// Like [`AllowedHosts::new`] for a listener on loopback.
    pub fn only(names: &[String]) -> AllowedHosts {
        let allows_all = names.iter().any(|name| name == "*");
        AllowedHosts {
            names: (!allows_all).then(|| names.iter().map(|name| host_name(name)).collect()),
        }
    }

    /// Checks the value of `Host`. A request without one does not come from a browser.
    pub fn check(&self, host: Option<&[u8]>) -> Result<(), Rejection> {
        let (Some(names), Some(host)) = (&self.names, host) else {
            return Ok(());
        };
        let name = host_name(str::from_utf8(host).map_err(|_| Rejection::ForeignHost)?);
        let is_local = name == "localhost" || name.ends_with(".localhost") || name.parse::<IpAddr>().is_ok();
        (is_local || names.contains(&name))
            .then_some(())
            .ok_or(Rejection::ForeignHost)
    }
}

/// The lower-case host of `authority`, without port, brackets or trailing dot.
fn host_name(authority: &str) -> String {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    unbracketed.unwrap_or(host).trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_same_origin_browser_writes_pass() {
        let cases = [
            (None, None, true),
            (Some("same-origin"), Some("https://behind.proxy.example"), true),
            (Some("none"), None, true),
            (Some("cross-site"), None, false),
            (Some("same-site"), Some("http://localhost:3000"), false),
            (None, Some("http://LOCALHOST:20180"), true),
            (None, Some("http://localhost:3000"), false),
            (None, Some("http://evil.example"), false),
            (None, Some("null"), false),
        ];
        for (site, origin, is_allowed) in cases {
            let headers = Headers {
                host: Some(b"localhost:20180"),
                origin: origin.map(str::as_bytes),
                sec_fetch_site: site.map(str::as_bytes),
            };
            assert_eq!(check_write(headers).is_ok(), is_allowed, "{site:?} {origin:?}");
        }
    }

    #[test]
    fn a_loopback_listener_rejects_foreign_names() {
        let hosts = AllowedHosts::new([127, 0, 0, 1].into(), &["Admin.example:443".to_owned()]);
        for host in [
            "localhost",
            "localhost.:80",
            "a.localhost",
            "127.0.0.1:9",
            "[::1]:9",
            "[::1]",
            "admin.example",
        ] {
            assert_eq!(hosts.check(Some(host.as_bytes())), Ok(()), "{host}");
        }
        for host in [
            "evil.example",
            "localhost.evil.example",
            "127.0.0.1.evil.example:9",
            "xlocalhost",
            "",
        ] {
            assert_eq!(hosts.check(Some(host.as_bytes())), Err(Rejection::ForeignHost), "{host}");
        }
        assert_eq!(hosts.check(None), Ok(()));
    }

    #[test]
    fn other_listeners_check_only_when_names_are_set() {
        let is_allowed = |address: [u8; 4], names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
            AllowedHosts::new(address.into(), &names).check(Some(b"db.example")).is_ok()
        };
        assert!(is_allowed([0, 0, 0, 0], &[]));
        assert!(!is_allowed([0, 0, 0, 0], &["other.example"]));
        assert!(is_allowed([127, 0, 0, 1], &["*"]));
    }
}
