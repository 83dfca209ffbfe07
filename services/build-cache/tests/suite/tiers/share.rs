//! A directory on a share that is not mounted is an outage of its tier.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::common::wait_until;
use crate::tiers::{Site, files, tier_stat};

/// A link that leads either to a share or to an empty mount point.
#[derive(Clone)]
pub struct Share {
    dir: PathBuf,
}

impl Share {
    /// The share starts mounted.
    pub fn new(dir: &Path) -> Share {
        for name in ["share", "empty"] {
            fs::create_dir_all(dir.join(name)).expect("creates");
        }
        let share = Share { dir: dir.to_owned() };
        share.set_mounted(true);
        share
    }

    pub fn path(&self) -> PathBuf {
        self.dir.join("mount")
    }

    pub fn set_mounted(&self, is_mounted: bool) {
        std::os::unix::fs::symlink(if is_mounted { "share" } else { "empty" }, self.dir.join("next")).expect("links");
        fs::rename(self.dir.join("next"), self.path()).expect("renames");
    }

    /// Returns an `[upstream]` section for `folder` of the share.
    pub fn section(&self, folder: &str) -> String {
        format!("[upstream]\nurl = \"file://{}{folder}\"\n", self.path().display())
    }
}

fn site_on_share(folder: &str) -> (Site, Share) {
    let mut site = Site::new(|_| String::new());
    let share = Share::new(site.dir.path());
    site.tiers = share.section(folder) + "mode = \"write-through\"\n";
    (site, share)
}

#[test]
fn purges_fail_and_uploads_wait_while_the_share_is_not_mounted() {
    for folder in ["/build%20cache", ""] {
        let (mut site, share) = site_on_share(folder);
        let first = site.server("a");
        assert_eq!(first.status("PUT", "/ci/dav/bad.o", b"bad"), 201);
        wait_until("it is sent", || tier_stat(&first, "sent") == 1);
        drop(first);
        share.set_mounted(false);
        let [restarted, new] = ["a", "new"].map(|name| site.server(name));
        assert_eq!(restarted.status("PUT", "/dev/cache/00", b"good"), 200);
        for path in ["/admin/key/ci/dav/bad.o", "/admin/instance/ci", "/ci/dav/bad.o"] {
            assert_eq!(
                [&restarted, &new].map(|server| server.status("DELETE", path, b"")),
                [503; 2],
                "{path}"
            );
        }
        assert!(restarted.log().contains("mount its share"));
        assert!(files(&site.dir.path().join("empty")).is_empty());
        site.tiers = site.tiers.replace("write-through", "read");
        assert_eq!(site.server("reader").status("DELETE", "/admin/key/ci/dav/bad.o", b""), 503);

        share.set_mounted(true);
        assert_eq!(restarted.status("DELETE", "/admin/key/ci/dav/bad.o", b""), 200);
        wait_until("it is sent", || tier_stat(&restarted, "sent") == 1);
        let reader = site.server("reader");
        assert_eq!(
            ["/ci/dav/bad.o", "/dev/cache/00"].map(|path| reader.status("GET", path, b"")),
            [404, 200]
        );
    }
}

#[test]
fn a_directory_that_was_emptied_or_created_again_is_still_the_tier() {
    let (site, share) = site_on_share("/cache");
    let (server, tier) = (site.server("a"), share.path().join("cache"));
    let purge = || server.status("DELETE", "/admin/key/cache/00", b"");
    assert_eq!(server.status("PUT", "/cache/00", b"bad"), 200);
    wait_until("it is sent", || tier_stat(&server, "sent") == 1);
    fs::remove_dir_all(tier.join("named")).expect("removes");
    assert_eq!(purge(), 200);
    fs::remove_dir_all(&tier).expect("removes");
    assert_eq!(purge(), 503);
    fs::create_dir_all(tier.join("named")).expect("creates");
    assert_eq!(purge(), 200);
}

#[test]
fn other_users_can_read_neither_the_share_nor_the_data_directory() {
    let (site, share) = site_on_share("/cache");
    let folders = [
        share.path().join("cache/named"),
        share.path().join("cache/purged"),
        site.dir.path().join("a/tiers"),
        site.dir.path().join("a/segments"),
    ];
    // The second start finds the directories open to everyone.
    for _ in 0..2 {
        let server = site.server("a");
        assert_eq!(server.status("PUT", "/cache/00", b"secret"), 200);
        wait_until("it is sent", || tier_stat(&server, "sent") == 1);
        assert_eq!(server.status("DELETE", "/admin/key/cache/01", b""), 200);
        drop(server);
        for folder in &folders {
            assert_eq!(
                folder.metadata().expect("exists").permissions().mode() & 0o007,
                0,
                "{folder:?}"
            );
            fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("sets the mode");
        }
    }
}
