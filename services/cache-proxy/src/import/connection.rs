//! A RESP2 client that pipelines requests and reconnects after a failure. None of its errors contains a password.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::resp::reply::{Found, ReplyScanner, Value};
use crate::resp::write;

const EXPECTED_URL: &str = "expected redis://[[USER]:PASSWORD@]HOST[:PORT][/DB], with special characters percent-encoded";
/// How long a server may send and accept nothing.
const TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The bytes of requests that are sent before their replies are read.
const PIPELINE_BYTES_MAX: usize = 1 << 20;
const REPLY_BYTES_MAX: usize = 4 << 30;
/// The most databases that are looked for. A Ferrite pool has no more.
const DATABASES_MAX: u32 = redis_model::DATABASES as u32;
/// The starts of the error replies after which a request can succeed.
const TRANSIENT_REPLIES: [&str; 6] = [
    "TRYAGAIN",
    "LOADING",
    "BUSY ",
    "ERR the Ferrite cluster is unavailable",
    "ERR it is unknown whether",
    "ERR the command was not run",
];

/// An encoded request.
pub type Request = Vec<u8>;

pub struct Address {
    /// `HOST:PORT`.
    endpoint: String,
    pub db: Option<u32>,
    /// The `AUTH` request.
    login: Option<Request>,
    tls: Option<tls::Connector>,
}

/// An error reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ErrorReply(String);

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

pub struct Connection {
    pub address: Address,
    db: u32,
    link: Option<Link>,
    /// False once the server has turned out to be older than Redis 7.
    pub has_expire_time: bool,
    /// How far the clock by which the pool's keys expire is ahead of this machine's.
    pub clock_offset_ms: i64,
}

struct Link {
    stream: Box<dyn Stream>,
    input: Vec<u8>,
    db: u32,
}

pub fn request<const N: usize>(args: [&[u8]; N]) -> Request {
    encode(&args)
}

pub fn encode(args: &[&[u8]]) -> Request {
    let mut request = Vec::new();
    write::request(&mut request, args);
    request
}

/// Returns the strings of an array.
pub fn texts(reply: Value) -> Result<Vec<Vec<u8>>> {
    let Value::List(items) = reply else {
        bail!("expected an array in a reply")
    };
    let text = |item| match item {
        Value::Text(text) => Ok(text),
        _ => bail!("expected strings in a reply"),
    };
    items.into_iter().map(text).collect()
}

/// Returns the cursor and the strings in the reply to one of the `SCAN` commands.
pub fn scan_page(reply: Value) -> Result<(Vec<u8>, Vec<Vec<u8>>)> {
    if let Value::List(parts) = reply
        && let Ok([Value::Text(cursor), items]) = <[Value; 2]>::try_from(parts)
    {
        return Ok((cursor, texts(items)?));
    }
    bail!("expected a cursor and an array in a reply")
}

/// Returns true if repeating the request may help. A key that changes its type while it is read counts as well.
pub fn is_transient(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<ErrorReply>() {
        Some(ErrorReply(text)) => {
            let changed = ["WRONGTYPE", "NOGROUP", "ERR no such key"];
            TRANSIENT_REPLIES.iter().chain(&changed).any(|start| text.starts_with(start))
        }
        None => error.is::<std::io::Error>() || error.is::<tokio::time::error::Elapsed>(),
    }
}

impl Address {
    /// The errors do not repeat the URL.
    pub fn parse(text: &str, tls_ca: &Path) -> Result<Address> {
        let url = url::Url::parse(text).map_err(|error| anyhow!("{error}: {EXPECTED_URL}"))?;
        let is_plain = matches!(url.scheme(), "redis" | "rediss") && url.query().is_none() && url.fragment().is_none();
        let host = url.host_str().filter(|_| is_plain).context(EXPECTED_URL)?;
        let db = match url.path().trim_start_matches('/') {
            "" => None,
            number => Some(number.parse().ok().context(EXPECTED_URL)?),
        };
        let decoded = |text: &str| percent_encoding::percent_decode_str(text).collect::<Vec<u8>>();
        let login = match (url.username(), url.password()) {
            ("", None) => None,
            // Like redis-cli, this takes a single word for the password.
            ("", Some(password)) | (password, None) => Some(request([b"AUTH", &decoded(password)])),
            (user, Some(password)) => Some(request([b"AUTH", &decoded(user), &decoded(password)])),
        };
        let options = tls::ClientOptions {
            authority: tls_ca.to_owned().into(),
            identity: None,
        };
        let tls = (url.scheme() == "rediss").then(|| tls::Connector::new(&options, &[]));
        Ok(Address {
            endpoint: format!("{host}:{}", url.port().unwrap_or(6379)),
            db,
            login,
            tls: tls.transpose().context("read --tls-ca")?,
        })
    }

    async fn connect(&self) -> Result<Link> {
        let tcp = TcpStream::connect(&self.endpoint).await?;
        tcp.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match &self.tls {
            Some(tls) => {
                let name = crate::tls::server_name(&self.endpoint, "").map_err(anyhow::Error::msg)?;
                Box::new(tls.connect(name, tcp).await?)
            }
            None => Box::new(tcp),
        };
        let mut link = Link {
            stream,
            input: Vec::new(),
            // A pool can start its clients in any database.
            db: u32::MAX,
        };
        // The text of the reply is dropped, because a server can repeat the arguments in it.
        if let Some(login) = &self.login
            && let [Value::Error(_)] = &link.exchange(login, 1).await?[..]
        {
            bail!("authentication failed: check the user and the password");
        }
        Ok(link)
    }
}

impl Link {
    async fn exchange(&mut self, requests: &[u8], count: usize) -> Result<Vec<Value>> {
        for part in requests.chunks(PIPELINE_BYTES_MAX) {
            tokio::time::timeout(TIMEOUT, self.stream.write_all(part)).await??;
        }
        tokio::time::timeout(TIMEOUT, self.stream.flush()).await??;
        let (mut replies, mut scanner, mut start) = (Vec::with_capacity(count), ReplyScanner::default(), 0);
        while replies.len() < count {
            if let Found::Reply(len) = scanner
                .scan(&self.input[start..], REPLY_BYTES_MAX)
                .context("the server does not speak RESP")?
            {
                replies.push(Value::read(&self.input[start..start + len]).context("unexpected reply")?);
                start += len;
                continue;
            }
            self.input.drain(..std::mem::take(&mut start));
            self.input.reserve(64 << 10);
            if tokio::time::timeout(TIMEOUT, self.stream.read_buf(&mut self.input)).await?? == 0 {
                return Err(std::io::Error::new(std::io::ErrorKind::UnexpectedEof, "the server closed the connection").into());
            }
        }
        self.input.drain(..start);
        Ok(replies)
    }
}

impl Connection {
    pub fn new(address: Address) -> Connection {
        Connection {
            address,
            db: 0,
            link: None,
            has_expire_time: true,
            clock_offset_ms: 0,
        }
    }

    /// Sets the database of later requests.
    pub fn select(&mut self, db: u32) {
        self.db = db;
    }

    pub fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    pub async fn call(&mut self, request: Request) -> Result<Value> {
        Ok(self.pipeline(vec![request]).await?.remove(0))
    }

    /// Returns a reply for each request. An error reply is an error.
    pub async fn pipeline(&mut self, requests: Vec<Request>) -> Result<Vec<Value>> {
        let replies = self.try_pipeline(requests).await?;
        check(&replies).with_context(|| self.to_string())?;
        Ok(replies)
    }

    /// Like [`Connection::pipeline`], but returns error replies.
    pub async fn try_pipeline(&mut self, requests: Vec<Request>) -> Result<Vec<Value>> {
        self.exchange(requests).await.with_context(|| self.to_string())
    }

    async fn exchange(&mut self, requests: Vec<Request>) -> Result<Vec<Value>> {
        // The link is put back only if it is still in step with the server.
        let mut link = match self.link.take() {
            Some(link) => link,
            None => tokio::time::timeout(CONNECT_TIMEOUT, self.address.connect()).await??,
        };
        if link.db != self.db {
            check(
                &link
                    .exchange(&request([b"SELECT", self.db.to_string().as_bytes()]), 1)
                    .await?,
            )?;
            link.db = self.db;
        }
        let (mut replies, mut batch, mut count) = (Vec::new(), Vec::new(), 0);
        let total = requests.len();
        for request in requests {
            batch.extend(request);
            count += 1;
            if batch.len() >= PIPELINE_BYTES_MAX || replies.len() + count == total {
                replies.extend(link.exchange(&std::mem::take(&mut batch), std::mem::take(&mut count)).await?);
            }
        }
        self.link = Some(link);
        Ok(replies)
    }

    /// Returns the fields of `INFO`.
    pub async fn info(&mut self) -> Result<BTreeMap<String, String>> {
        let reply = self.call(request([b"INFO"])).await?;
        let fields = reply
            .text()
            .unwrap_or_default()
            .lines()
            .filter_map(|line| line.split_once(':'));
        let fields: BTreeMap<_, _> = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let major = fields
            .get("redis_version")
            .and_then(|version| version.split('.').next()?.parse::<u32>().ok());
        self.has_expire_time = major.is_some_and(|major| major >= 7);
        Ok(fields)
    }

    /// Returns how far the server's clock is ahead of this machine's, unless it does not offer `TIME`.
    pub async fn measure_clock(&mut self) -> Result<Option<i64>> {
        let reply = self.try_pipeline(vec![request([b"TIME"])]).await?.remove(0);
        let parts: Vec<i64> = reply.list().iter().filter_map(Value::integer).collect();
        let [seconds, micros] = parts[..] else { return Ok(None) };
        let time_ms = seconds.saturating_mul(1000).saturating_add(micros / 1000);
        Ok(Some(time_ms.saturating_sub(base::WallTime::now().0 as i64)))
    }

    /// Returns the pool's time in Unix milliseconds.
    pub fn now_ms(&self) -> i64 {
        (base::WallTime::now().0 as i64).saturating_add(self.clock_offset_ms)
    }

    /// Returns how many databases can be selected, up to the number that a Ferrite pool can have.
    pub async fn databases(&mut self) -> Result<u32> {
        let selects = (0..DATABASES_MAX).map(|db| request([b"SELECT", db.to_string().as_bytes()]));
        let replies = self.try_pipeline(selects.collect()).await?;
        self.link = None;
        let count = replies.iter().take_while(|reply| !matches!(reply, Value::Error(_))).count();
        ensure!(count > 0, "{self} does not allow SELECT");
        Ok(count as u32)
    }

    /// Returns true if the selected database has no keys.
    pub async fn is_empty(&mut self) -> Result<bool> {
        let mut cursor = b"0".to_vec();
        loop {
            let (next, keys) = scan_page(self.call(request([b"SCAN", &cursor, b"COUNT", b"1000"])).await?)?;
            if next == b"0" || !keys.is_empty() {
                return Ok(keys.is_empty());
            }
            cursor = next;
        }
    }
}

/// Fails at the first error reply.
pub fn check(replies: &[Value]) -> Result<()> {
    match replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
        Some(Value::Error(text)) => Err(ErrorReply(text.clone()).into()),
        _ => Ok(()),
    }
}

impl std::fmt::Display for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address.endpoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Address> {
        Address::parse(url, Path::new(""))
    }

    #[test]
    fn urls_have_defaults_and_escapes() {
        let plain = parse("redis://cache").expect("is valid");
        assert_eq!((plain.endpoint.as_str(), plain.db, plain.login), ("cache:6379", None, None));
        let full = parse("redis://me:p%40ss@[::1]:7000/3").expect("is valid");
        assert_eq!((full.endpoint.as_str(), full.db), ("[::1]:7000", Some(3)));
        assert_eq!(full.login, Some(request([b"AUTH", b"me", b"p@ss"])));
        for url in ["redis://:word@cache/", "redis://word@cache"] {
            assert_eq!(parse(url).expect("is valid").login, Some(request([b"AUTH", b"word"])));
        }
    }

    #[test]
    fn errors_do_not_repeat_a_malformed_url() {
        for url in [
            "me:secret@cache",
            "http://me:secret@cache",
            "redis://me:secret/x@cache",
            "redis://secret:1/x@cache",
            "redis://secret#x@cache",
            "redis://cache?password=secret",
            "redis://:secret@",
        ] {
            let error = format!("{:#}", parse(url).err().expect("is invalid"));
            assert!(error.contains("expected redis://") && !error.contains("secret"), "{error}");
        }
    }
}
