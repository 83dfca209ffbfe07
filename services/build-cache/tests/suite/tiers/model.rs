//! The build cache under the model of purges. Its upstream is a bucket or a share, and odd seeds have a cluster in front of that.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::bucket::{Bucket, Fault};
use super::share::Share;
use crate::purge_model::http::call;
use crate::purge_model::{self, Addrs, Service};

/// The spellings of each name. `DIGEST` is that of [`CONTENT`].
const PATHS: [[&str; 3]; 7] = [
    ["/ci/main/gradle/00aa", "/ci/main/cache/00aa", "//ci/m%61in/cache/00aa/"],
    [
        "/ci/main/v8/artifacts/ab?slug=team",
        "/ci/main/v8/artifacts/ab?teamId=team",
        "/ci/main/v8/artifacts/%61b?x=1&slug=team",
    ],
    ["/ci/main/v1/cache/1", "/ci/main/v1/cache/%31", "/ci//main/v1/cache/1"],
    ["/ci/main/ac/DIGEST", "/ci/main/%61c/DIGEST", "/ci/main/ac/DIGEST/"],
    ["/dev/dav/a/b.o", "/dev/dav/a//b.o", "/dev/dav/%61/b.o?x"],
    ["/cas/DIGEST", "/ci/main/cas/DIGEST", "/dev/cas/DIGEST"],
    [
        "/dev/maven/v1.1/org.example/app/00cc/buildinfo.xml",
        "/dev/maven//v1.1/org.example/app/00cc/buildinfo.xml",
        "/dev/maven/v1.1/org%2Eexample/app/00cc/buildinfo.xml",
    ],
];
/// The spellings of an instance, and its names.
const INSTANCE: [&str; 3] = ["ci/main", "ci/main/", "ci%2Fm%61in"];
const IN_INSTANCE: std::ops::Range<usize> = 0..4;
const CAS: usize = 5;
const CONTENT: &str = "content";

#[derive(Clone)]
struct BuildCache {
    bucket: Bucket,
    /// Replaces the bucket.
    share: Option<Share>,
    servers: Arc<Mutex<Vec<String>>>,
    mode: &'static str,
    /// All uploads of content are equal, so a hit counts as the latest.
    content_version: Arc<AtomicU64>,
}

fn path(name: usize, choice: u64) -> String {
    PATHS[name][choice as usize % 3].replace("DIGEST", &blob_store::Key::sha256(CONTENT.as_bytes()).to_string())
}

fn delete(server: &Addrs, path: &str) -> bool {
    matches!(call(&server[0], "DELETE", path, b""), Some((200 | 204, _)))
}

fn is_sending(addr: &str) -> bool {
    let (_, status) = call(addr, "GET", "/status", b"").expect("the server runs");
    let status: serde_json::Value = serde_json::from_str(&status).expect("is JSON");
    let upstream = status["tiers"].as_array().and_then(|tiers| tiers.last());
    upstream.expect("has a tier")["queued"] != 0
}

impl Service for BuildCache {
    const PROGRAM: &str = env!("CARGO_BIN_EXE_ferrite-build-cache");
    const NAMES: usize = PATHS.len();
    const DELAY: Duration = Duration::from_secs(2);

    fn new(seed: u64, dir: &Path) -> BuildCache {
        let share = (seed % 4 >= 2).then(|| Share::new(dir));
        if let Some(share) = &share {
            std::fs::create_dir_all(share.path().join("cache/named")).expect("creates");
        }
        BuildCache {
            bucket: Bucket::start(Fault::None),
            share,
            servers: Arc::default(),
            mode: if seed % 3 == 2 { "write-through" } else { "write-back" },
            content_version: Arc::default(),
        }
    }

    fn config(&self, [addr, _]: &Addrs, disk: &Path, cluster: Option<&[String]>) -> String {
        self.servers.lock().push(addr.clone());
        let limits = format!("mode = {:?}\ntimeout = \"1s\"\n", self.mode);
        let cluster = cluster.map(|endpoints| format!("[ferrite]\nendpoints = {endpoints:?}\n{limits}"));
        format!(
            "[server]\naddr = {addr:?}\ndrain = \"100ms\"\n[access]\nanonymous = \"admin\"\n\
             [store]\ndata-dir = {disk:?}\n{}{limits}{}",
            self.share
                .as_ref()
                .map_or_else(|| self.bucket.section(), |share| share.section("/cache")),
            cluster.unwrap_or_default()
        )
    }

    fn put(&self, server: &Addrs, name: usize, version: u64, choice: u64) {
        let body = if name == CAS {
            self.content_version.store(version, Ordering::SeqCst);
            CONTENT.to_owned()
        } else {
            // A large body is a file on disk, and has chunks in a cluster. No action result starts with this letter.
            let padding = crate::common::noise(2 * version, if choice % 8 == 7 { 300_000 } else { 0 });
            format!("w {version} {}", String::from_utf8_lossy(&padding))
        };
        call(&server[0], "PUT", &path(name, choice), body.as_bytes());
    }

    fn get(&self, server: &Addrs, name: usize, choice: u64) -> Option<u64> {
        let (200, body) = call(&server[0], "GET", &path(name, choice), b"")? else {
            return None;
        };
        if name == CAS {
            return Some(self.content_version.load(Ordering::SeqCst));
        }
        Some(
            body.split(' ')
                .nth(1)
                .and_then(|version| version.parse().ok())
                .expect("was put"),
        )
    }

    fn purge(&self, server: &Addrs, name: usize, _next_version: u64, choice: u64) -> Vec<usize> {
        let path = path(name, choice);
        let (request, names) = match choice / 3 % 8 {
            1 => (
                format!("/admin/instance/{}", INSTANCE[choice as usize % 3]),
                IN_INSTANCE.collect(),
            ),
            2 => (
                format!("/admin/key{}", path.split('?').next().unwrap_or_default()),
                vec![name],
            ),
            3 if path.contains("/dav/") => (path, vec![name]),
            // An operator's mistakes must either work or fail.
            4 => {
                let (directory, _) = path.trim_end_matches('/').rsplit_once('/').expect("has a directory");
                let requests = [format!("/admin/key{directory}"), format!("{directory}/")];
                (requests[choice as usize / 24 % 2].clone(), vec![name])
            }
            5 => ("/admin/instance/ci/main/cache/".into(), IN_INSTANCE.collect()),
            _ => (format!("/admin/key{path}"), vec![name]),
        };
        if delete(server, &request) { names } else { Vec::new() }
    }

    fn purge_other(&self, server: &Addrs, number: u64) -> bool {
        // The purge of a missing entry adds nothing to the disk, so a few are enough.
        number < 3 && delete(server, &format!("/admin/key/other/cache/{number}"))
    }

    fn withdraw(&self, _server: &Addrs, _name: usize, _next_version: u64) -> bool {
        false
    }

    fn before_new_disk(&self) {
        // A server that has never seen the share would start a new tier in the mount point.
        if let Some(share) = &self.share {
            share.set_mounted(true);
        }
    }

    fn disturb(&self, choice: Option<u64>) {
        // A share that is in use cannot be unmounted.
        if let Some(share) = &self.share
            && (choice.is_none() || !self.servers.lock().iter().any(|addr| is_sending(addr)))
        {
            share.set_mounted(choice.is_none());
        }
        let faults = [
            Fault::Down,
            Fault::Slow,
            Fault::LateBlobs,
            Fault::LateBlobs,
            Fault::LateWrites,
            Fault::NoListing,
        ];
        self.bucket
            .set(choice.map_or(Fault::None, |choice| faults[choice as usize % faults.len()]));
    }
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn what_was_purged_stays_purged() {
    purge_model::run::<BuildCache>();
}
