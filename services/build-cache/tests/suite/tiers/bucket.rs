//! A mock of an S3 bucket, without multipart uploads. It can fail, be slow, and apply writes long after their requests have failed.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use blob_store::Key;
use parking_lot::{Mutex, MutexGuard};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    Down,
    /// Each response is delayed.
    Slow,
    /// An upload of a blob fails, and is applied when the fault ends.
    LateBlobs,
    /// The same for all writes.
    LateWrites,
    /// A missing key is reported as forbidden.
    NoListing,
    /// Each 64 KiB of a request take this long.
    Uplink(Duration),
}

#[derive(Clone)]
pub struct Bucket {
    pub url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub struct State {
    objects: BTreeMap<String, Vec<u8>>,
    fault: Fault,
    pub late: Vec<Request>,
}

pub struct Request {
    head: String,
    body: Vec<u8>,
}

/// The status, further headers, and the body.
type Response = (u16, String, Vec<u8>);

impl Bucket {
    pub fn start(fault: Fault) -> Bucket {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let bucket = Bucket {
            url: format!("http://{}", listener.local_addr().expect("is bound")),
            state: Arc::default(),
        };
        bucket.set(fault);
        let accepted = std::iter::repeat(bucket.clone());
        base::thread::spawn("bucket", move || {
            for (io, bucket) in listener.incoming().flatten().zip(accepted) {
                base::thread::spawn("bucket-one", move || {
                    let mut io = BufReader::new(io);
                    while bucket.serve(&mut io).is_some() {}
                });
            }
        });
        bucket
    }

    pub fn options(&self) -> [(&str, &str); 5] {
        [
            ("AWS_ENDPOINT", &self.url),
            ("AWS_METADATA_ENDPOINT", &self.url),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]
    }

    /// Returns the `[upstream]` section.
    pub fn section(&self) -> String {
        let options = self.options().map(|(name, value)| format!("{name} = {value:?}")).join(", ");
        format!("[upstream]\nurl = \"s3://bucket/cache\"\noptions = {{ {options} }}\n")
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Changes the fault. [`Fault::None`] also applies the late writes.
    pub fn set(&self, fault: Fault) {
        let mut state = self.state();
        state.fault = fault;
        while let Some(request) = state.late.pop_if(|_| fault == Fault::None) {
            state.apply(&request);
        }
    }

    fn serve(&self, io: &mut BufReader<TcpStream>) -> Option<()> {
        let mut request = Request {
            head: String::new(),
            body: Vec::new(),
        };
        while !request.head.ends_with("\r\n\r\n") {
            io.read_line(&mut request.head).ok().filter(|len| *len > 0)?;
        }
        let fault = self.state().fault;
        request.body = vec![0; request.header("content-length").unwrap_or("0").parse().ok()?];
        let started = MonoTime::now();
        for (piece, count) in request.body.chunks_mut(64 << 10).zip(1..) {
            io.read_exact(piece).ok()?;
            if let Fault::Uplink(pause) = fault {
                // Late wake-ups must not add up, or the link would be slower on a busy machine.
                std::thread::park_timeout((started + pause * count).since(MonoTime::now()));
            }
        }
        let (status, headers, body) = self.state().answer(request);
        if fault == Fault::Slow {
            std::thread::park_timeout(Duration::from_millis(40));
        }
        let modified = "last-modified: Thu, 01 Jan 1970 00:00:00 GMT";
        let head = format!(
            "HTTP/1.1 {status} -\r\n{headers}{modified}\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        io.get_mut().write_all(&[head.as_bytes(), &body].concat()).ok()
    }
}

impl Request {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

impl State {
    fn answer(&mut self, request: Request) -> Response {
        match self.fault {
            Fault::Down => {}
            Fault::LateBlobs if request.body.starts_with(b"FBC1") => self.late.push(request),
            Fault::LateWrites if !request.head.starts_with("GET") => self.late.push(request),
            _ => return self.apply(&request),
        }
        text(503, "")
    }

    fn apply(&mut self, request: &Request) -> Response {
        let words: Vec<&str> = request.head.split(' ').collect();
        let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
        let key = path.trim_start_matches("/bucket/");
        let etag = self.objects.get(key).map(|object| format!("\"{}\"", Key::sha256(object)));
        match (words[0], etag) {
            ("GET", _) if query.contains("list-type") => self.list(query),
            ("POST", _) => self.delete(&String::from_utf8_lossy(&request.body)),
            ("PUT", Some(_)) if request.header("if-none-match").is_some() => text(412, ""),
            ("PUT", etag)
                if request
                    .header("if-match")
                    .is_some_and(|wanted| Some(wanted) != etag.as_deref()) =>
            {
                text(412, "")
            }
            ("PUT", _) => {
                self.objects.insert(key.to_owned(), request.body.clone());
                (200, "etag: \"new\"\r\n".into(), Vec::new())
            }
            ("GET", None) if self.fault == Fault::NoListing => text(403, "<Error><Code>AccessDenied</Code></Error>"),
            ("GET", None) => text(404, ""),
            ("GET", Some(etag)) if request.header("range").is_none() => {
                (200, format!("etag: {etag}\r\n"), self.objects[key].clone())
            }
            // The only range that the cache reads is its header.
            ("GET", Some(etag)) => {
                let headers = format!("etag: {etag}\r\ncontent-range: bytes 0-39/{}\r\n", self.objects[key].len());
                (206, headers, self.objects[key][..40].to_vec())
            }
            _ => text(405, ""),
        }
    }

    fn list(&self, query: &str) -> Response {
        let prefix = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("prefix="))
            .unwrap_or_default()
            .replace("%2F", "/");
        let details = "<Size>1</Size><LastModified>1970-01-01T00:00:00Z</LastModified>";
        let keys = self.objects.keys().filter(|key| key.starts_with(&prefix));
        let items: Vec<_> = keys
            .map(|key| format!("<Contents><Key>{key}</Key>{details}</Contents>"))
            .collect();
        text(200, &format!("<ListBucketResult>{}</ListBucketResult>", items.concat()))
    }

    fn delete(&mut self, xml: &str) -> Response {
        let mut items = String::new();
        for (key, _) in xml.split("<Key>").filter_map(|part| part.split_once("</Key>")) {
            self.objects.remove(key);
            items += &format!("<Deleted><Key>{key}</Key></Deleted>");
        }
        text(200, &format!("<DeleteResult>{items}</DeleteResult>"))
    }
}

fn text(status: u16, body: &str) -> Response {
    (status, String::new(), body.into())
}
