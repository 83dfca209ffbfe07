//! A blocking HTTP client for tests. Each request has its own connection, and every status is a response.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::Read as _;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig};

use crate::TIMEOUT;

pub struct Request {
    method: String,
    /// The address and the path.
    target: String,
    headers: BTreeMap<String, String>,
    tls: Vec<String>,
    timeout: Duration,
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The names are in lowercase.
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

/// Fetches a page. Returns its status code and body, or `None` if the request fails.
pub fn get(address: SocketAddr, path: &str, tls: &[String]) -> Option<(u16, String)> {
    let response = Request::new("GET", address, path).tls(tls).send("").ok()?;
    Some((response.status, response.text()))
}

impl Request {
    pub fn new(method: &str, address: impl Display, path: &str) -> Request {
        Request {
            method: method.to_owned(),
            target: format!("{address}{path}"),
            headers: BTreeMap::new(),
            tls: Vec::new(),
            timeout: TIMEOUT,
        }
    }

    /// A header replaces an earlier one of the same name, and the `Host` that the address implies.
    pub fn headers(mut self, headers: &[(&str, &str)]) -> Request {
        let owned = headers.iter().map(|(name, value)| (name.to_lowercase(), (*value).to_owned()));
        self.headers.extend(owned);
        self
    }

    /// Uses TLS if `flags` has `--ca-path`, with a client certificate if it has `--cert-path` and `--key-path`.
    pub fn tls(mut self, flags: &[String]) -> Request {
        self.tls = flags.to_vec();
        self
    }

    /// Limits the time to connect, and that of each read and write.
    pub fn timeout(mut self, timeout: Duration) -> Request {
        self.timeout = timeout;
        self
    }

    /// Returns the whole response. Fails if the connection breaks before its end.
    pub fn send(self, body: impl AsRef<[u8]>) -> Result<Response> {
        let (head, stream) = self.open(body.as_ref())?.into_parts();
        let mut body = Vec::new();
        stream.into_reader().read_to_end(&mut body).context("read the response")?;
        let headers = head.headers.iter();
        let headers = headers.map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()));
        Ok(Response {
            status: head.status.as_u16(),
            headers: headers.collect(),
            body,
        })
    }

    /// Returns as soon as the head of the response has arrived.
    pub(crate) fn open(self, body: &[u8]) -> Result<ureq::http::Response<ureq::Body>> {
        let tls = tls_config(&self.tls)?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let agent = ureq::Agent::config_builder()
            .tls_config(tls.unwrap_or_default())
            .proxy(None)
            .http_status_as_error(false)
            .max_redirects(0)
            .allow_non_standard_methods(true)
            .accept("")
            .timeout_connect(Some(self.timeout))
            .timeout_per_read(Some(self.timeout))
            .timeout_per_write(Some(self.timeout))
            .build()
            .new_agent();
        let mut request = ureq::http::Request::builder()
            .method(self.method.as_str())
            .uri(format!("{scheme}://{}", self.target));
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let response = match self.method.as_str() {
            "GET" | "HEAD" if body.is_empty() => agent.run(request.body(())?),
            _ => agent.run(request.body(body)?),
        };
        response.with_context(|| format!("{} {}", self.method, self.target))
    }
}

impl Response {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Extracts the TLS flags and their files from `args`: CA, certificate and key. The result is empty without TLS.
pub(crate) fn tls_flags(args: &[impl AsRef<str>]) -> Vec<String> {
    let given = ["--ca-path", "--cert-path", "--key-path"].map(|flag| Some([flag, value_of(args, flag)?].map(str::to_owned)));
    given.into_iter().flatten().flatten().collect()
}

fn value_of<'a>(args: &'a [impl AsRef<str>], flag: &str) -> Option<&'a str> {
    args.windows(2).find(|two| two[0].as_ref() == flag).map(|two| two[1].as_ref())
}

fn tls_config(flags: &[String]) -> Result<Option<TlsConfig>> {
    let Some(ca) = value_of(flags, "--ca-path") else {
        return Ok(None);
    };
    let identity = match value_of(flags, "--cert-path").zip(value_of(flags, "--key-path")) {
        Some((cert, key)) => Some(ClientCert::new_with_certs(
            &certificates(cert)?,
            PrivateKey::from_pem(&std::fs::read(key)?)?,
        )),
        None => None,
    };
    let config = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(tls::provider())
        .root_certs(RootCerts::new_with_certs(&certificates(ca)?))
        .client_cert(identity);
    Ok(Some(config.build()))
}

fn certificates(path: &str) -> Result<Vec<Certificate<'static>>> {
    let mut found = Vec::new();
    for item in ureq::tls::parse_pem(&std::fs::read(path).with_context(|| format!("read {path}"))?) {
        if let PemItem::Certificate(certificate) = item? {
            found.push(certificate);
        }
    }
    Ok(found)
}
