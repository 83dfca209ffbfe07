//! The thumbnail service under the model of purges. Its sources are texts that `raw` passes through.
//!
//! A source keeps its ETag when it changes, so only a purge makes a server download one from the origin again.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::origin::{Origin, Reply};
use crate::purge_model::http::call;
use crate::purge_model::{self, Addrs, Service};

/// The spellings of each source, starting with the canonical one. Its file has its index as its name.
const SOURCES: [[&str; 3]; 4] = [
    ["local:///0", "local:///0?v=2", "local://./0"],
    ["local:///1", "local:////1?v=3", "local:/1"],
    ["http://ORIGIN/2", "http://ORIGIN/x/../2", "http://ORIGIN/2#top"],
    [
        "http://ORIGIN/image?id=3",
        "http://ORIGIN/./image?id=3",
        "http://ORIGIN/im%61ge?id=3",
    ],
];

#[derive(Clone)]
struct Thumbnails {
    root: PathBuf,
    origin: String,
    /// 0 while the origin is well.
    fault: Arc<AtomicU64>,
}

fn reply(root: &Path, fault: u64, path: &str, head: &str) -> Reply {
    let file = fs::read(root.join(&path[path.len() - 1..]));
    match (fault, file) {
        (1, _) => ("503 Later".into(), Vec::new()),
        (2, _) => ("429 Later".into(), Vec::new()),
        (_, Err(_)) => ("404 Not Found".into(), Vec::new()),
        (fault, Ok(body)) => {
            std::thread::park_timeout(Duration::from_millis(40 * fault));
            if head.contains("if-none-match") {
                ("304 Not Modified".into(), Vec::new())
            } else {
                ("200 OK\r\netag: \"1\"".into(), body)
            }
        }
    }
}

impl Thumbnails {
    fn source(&self, name: usize, choice: u64) -> String {
        SOURCES[name][choice as usize % 3].replace("ORIGIN", &self.origin)
    }

    fn write(&self, name: usize, version: u64) {
        let new = self.root.join("new");
        fs::write(&new, format!("{version:09}")).expect("writes");
        File::open(&new)
            .and_then(|file| file.set_modified(UNIX_EPOCH))
            .expect("sets the time");
        fs::rename(new, self.root.join(name.to_string())).expect("renames");
    }

    fn request(&self, server: &Addrs, name: usize, choice: u64, variant: u64) -> Option<(u16, String)> {
        let source = utf8_percent_encode(&self.source(name, choice), NON_ALPHANUMERIC).to_string();
        call(&server[0], "GET", &format!("/_/raw:1/cb:{variant}/plain/{source}"), b"")
    }
}

fn purge(server: &Addrs, source: &str) -> bool {
    matches!(call(&server[1], "DELETE", &format!("/purge/{source}"), b""), Some((200, _)))
}

impl Service for Thumbnails {
    const PROGRAM: &str = env!("CARGO_BIN_EXE_ferrite-thumbnails");
    const NAMES: usize = SOURCES.len();
    const DELAY: Duration = Duration::from_millis(300);

    fn new(_seed: u64, dir: &Path) -> Thumbnails {
        let (root, fault) = (dir.to_owned(), Arc::new(AtomicU64::new(0)));
        let shared = (root.clone(), fault.clone());
        let origin = Origin::start(move |path, head| reply(&shared.0, shared.1.load(Ordering::SeqCst), path, head)).addr;
        let service = Thumbnails { root, origin, fault };
        (0..Self::NAMES).for_each(|name| service.write(name, 1));
        service
    }

    fn config(&self, [addr, status]: &Addrs, disk: &Path, cluster: Option<&[String]>) -> String {
        let cluster =
            cluster.map(|endpoints| format!("[ferrite]\nendpoints = {endpoints:?}\nresults = \"r/\"\ntimeout = \"1s\"\n"));
        format!(
            "[server]\naddr = {addr:?}\nstatus-addr = {status:?}\n[url]\ntrusted-signatures = [\"_\"]\n\
             [http]\nallow-loopback = true\n[local]\nroot = {:?}\n[cache]\ndir = {disk:?}\nfresh = \"{:?}\"\n{}",
            self.root,
            Self::DELAY,
            cluster.unwrap_or_default()
        )
    }

    fn put(&self, server: &Addrs, name: usize, version: u64, choice: u64) {
        self.write(name, version);
        self.get(server, name, choice);
    }

    fn get(&self, server: &Addrs, name: usize, choice: u64) -> Option<u64> {
        let (status, body) = self.request(server, name, choice, choice / 3 % 2)?;
        assert!(matches!(status, 200 | 429 | 502 | 504), "{status} {body}");
        (status == 200).then(|| body.parse().expect("is a version"))
    }

    fn purge(&self, server: &Addrs, name: usize, next_version: u64, choice: u64) -> Vec<usize> {
        self.write(name, next_version);
        let typed = self.source(name, choice);
        let encoded = utf8_percent_encode(&typed, NON_ALPHANUMERIC).to_string();
        let source = if choice / 3 % 2 == 1 { typed } else { encoded };
        // An operator may copy the end of an image's URL.
        let format = if choice / 6 % 3 == 1 { "@webp" } else { "" };
        Vec::from_iter(purge(server, &format!("{source}{format}")).then_some(name))
    }

    fn purge_other(&self, server: &Addrs, number: u64) -> bool {
        purge(server, &format!("local:///other-{number}"))
    }

    fn withdraw(&self, server: &Addrs, name: usize, next_version: u64) -> bool {
        fs::remove_file(self.root.join(name.to_string())).expect("removes");
        // A withdrawal spares the downloads of its own millisecond.
        std::thread::park_timeout(Duration::from_millis(2));
        let response = self.request(server, name, 0, next_version);
        self.write(name, next_version);
        matches!(response, Some((404, _)))
    }

    fn disturb(&self, choice: Option<u64>) {
        self.fault.store(choice.map_or(0, |choice| 1 + choice % 4), Ordering::SeqCst);
    }
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn what_was_purged_stays_purged() {
    purge_model::run::<Thumbnails>();
}
