//! Results of sources that were deleted, made private or only half written do not stay in the cache.

use std::sync::{Arc, Mutex};

use thumbnails::codec::Meta;

use crate::common::{Server, call, is_on_disk, noise_png, quarters, to_jpeg, to_png, wait_until};
use crate::origin::Origin;

#[test]
fn a_withdrawn_source_is_not_served_in_an_outage() {
    let picture = to_png(&quarters(40, 20));
    let status = Arc::new(Mutex::new(""));
    let current = status.clone();
    let origin = Origin::start(move |_, _| ((*current.lock().expect("locks")).to_owned(), picture.clone()));
    let dir = tempfile::tempdir().expect("a directory");
    let server = Server::start(dir.path(), "[http]\nallow-loopback = true\n[cache]\nfresh = \"0s\"\n");
    let get = |reply: &'static str, name: &str, width: u32| {
        *status.lock().expect("locks") = reply;
        server
            .get(&format!("/_/w:{width}/plain/http://{}/{name}", origin.addr))
            .status
    };
    // The request that learns of it asks either for the cached size or for another one.
    for (number, (reply, width, in_outage)) in [
        ("200 OK", 10, 200),
        ("404 Not Found", 10, 502),
        ("404 Not Found", 11, 502),
        ("403 Forbidden", 10, 502),
        ("200 OK\r\ncache-control: no-store", 10, 502),
        ("200 OK\r\ncache-control: private", 11, 502),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("{number}.png");
        assert_eq!([get("200 OK", &name, 9), get("200 OK", &name, 10)], [200, 200]);
        get(reply, &name, width);
        assert_eq!(get("503 Later", &name, 9), in_outage, "{reply}, width {width}");
    }
}

#[test]
fn a_truncated_source_gets_a_short_lifetime() {
    let dir = tempfile::tempdir().expect("a directory");
    let jpeg = to_jpeg(&quarters(400, 300), Meta::default(), false);
    std::fs::write(dir.path().join("a.jpg"), &jpeg[..jpeg.len() * 3 / 4]).expect("writes");
    let server = Server::start(dir.path(), "");
    for options in ["w:40", "raw:1"] {
        let response = server.get(&format!("/_/{options}/plain/local:///a.jpg"));
        assert_eq!(
            (
                response.status,
                response.header("cache-control"),
                response.header("last-modified")
            ),
            (200, "public, max-age=10", ""),
            "{options}"
        );
    }
}

#[test]
fn a_withdrawal_outlasts_a_restart_and_a_rate_limit_counts_as_an_outage() {
    let (picture, status) = (to_png(&quarters(40, 20)), Arc::new(Mutex::new("")));
    let current = status.clone();
    let origin = Origin::start(move |_, _| ((*current.lock().expect("locks")).to_owned(), picture.clone()));
    let dir = tempfile::tempdir().expect("a directory");
    let cache = dir.path().join("cache");
    let config = format!("[http]\nallow-loopback = true\n[cache]\nfresh = \"0s\"\ndir = {cache:?}\n");
    let start = || Server::start(dir.path(), &config);
    let get = |server: &Server, reply: &'static str, width: u32| {
        *status.lock().expect("locks") = reply;
        server.get(&format!("/_/w:{width}/plain/http://{}/a.png", origin.addr)).status
    };
    let first = start();
    assert_eq!(get(&first, "200 OK", 9), 200);
    let is_stored = || Ok((first.metric("ferrite_thumbnails_cache_disk_bytes") > 0.0).then_some(()));
    testkit::wait_until("the result is on disk", std::time::Duration::from_secs(60), is_stored).expect("in time");
    drop(first);
    for (reply, width, expected) in [("429 Later", 9, 200), ("404 Not Found", 10, 404), ("429 Later", 9, 429)] {
        assert_eq!(get(&start(), reply, width), expected, "{reply}");
    }
}

#[test]
fn a_purge_covers_every_spelling_and_reports_what_it_found() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("a.png"), to_png(&quarters(40, 20))).expect("writes");
    let (server, path) = (Server::start(dir.path(), ""), "/_/w:9/plain/local:///a.png%3Fv=2");
    assert_eq!(server.get(path).status, 200);
    std::fs::remove_file(dir.path().join("a.png")).expect("removes");
    let purge = |source: &str| call(&server.status_addr, "DELETE", &format!("/purge/{source}"), &[]);
    purge("a.png").must_fail(400, "scheme");
    assert_eq!(purge("local:///b.png").text(), "purged local:///b.png\nfound no results\n");
    assert_eq!(
        purge("local:///a.png").text(),
        "purged local:///a.png\nfound results on this server\n"
    );
    assert_eq!(server.get(path).status, 404);
}

#[test]
fn a_purge_ignores_the_format_of_a_url_and_rejects_a_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(dir.path().join("photos")).expect("creates");
    std::fs::write(dir.path().join("photos/a.png"), to_png(&quarters(40, 20))).expect("writes");
    let (server, path) = (Server::start(dir.path(), ""), "/_/w:9/plain/local:///photos/a.png@jpg");
    assert_eq!(server.get(path).status, 200);
    std::fs::remove_file(dir.path().join("photos/a.png")).expect("removes");
    let purge = |source: &str| call(&server.status_addr, "DELETE", &format!("/purge/{source}"), &[]);
    purge("local:///photos/").must_fail(400, "directory");
    assert_eq!(purge("local:///photos/a.png@jpg").status, 200);
    assert_eq!(server.get(path).status, 404);
}

#[test]
fn a_deleted_or_replaced_file_is_noticed_without_a_purge() {
    let dir = tempfile::tempdir().expect("a directory");
    // All versions have the same time and length, as in a reproducible build.
    let write = |name: &str, seed: u8| {
        let (path, mut bytes) = (dir.path().join(name), noise_png(seed, 8));
        bytes.resize(1000, 0);
        std::fs::write(&path, &bytes).expect("writes");
        let file = std::fs::File::open(path).expect("opens");
        file.set_modified(std::time::UNIX_EPOCH).expect("sets the time");
        bytes
    };
    let names = ["kept.png", "deleted.png", "replaced.png"];
    let old = names.map(|name| write(name, 1));
    let server = Server::start(dir.path(), "");
    let get = |name: &str| server.get(&format!("/_/raw:1/plain/local:///{name}%3Fv=1"));
    assert_eq!(names.map(|name| get(name).body), old);
    std::fs::remove_file(dir.path().join("deleted.png")).expect("removes");
    wait_until("the deletion is noticed", || get("deleted.png").status == 404);
    let new = write("replaced.png", 2);
    wait_until("the replacement is noticed", || get("replaced.png").body == new);
    assert_eq!(
        get("kept.png").header("cache-status"),
        "ferrite-thumbnails; hit; detail=memory"
    );
}

#[test]
fn results_are_served_as_stale_while_the_root_is_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    let root = dir.path().join("photos");
    std::fs::create_dir(&root).expect("creates");
    std::fs::write(root.join("a.png"), noise_png(1, 8)).expect("writes");
    let (server, path) = (Server::start(&root, ""), "/_/w:4/plain/local:///a.png");
    assert_eq!(server.get(path).status, 200);
    std::fs::rename(&root, dir.path().join("away")).expect("renames");
    wait_until("the outage is noticed", || {
        let response = server.get(path);
        assert_eq!(response.status, 200);
        response.header("cache-control") == "public, max-age=10"
    });
}

#[test]
fn a_purge_erases_small_and_large_results_from_the_disk() {
    let (dir, cache) = (
        tempfile::tempdir().expect("a directory"),
        tempfile::tempdir().expect("a directory"),
    );
    let [small, large, kept] = [(1, 30), (2, 200), (3, 30)].map(|(seed, side)| noise_png(seed, side));
    let start = || {
        Server::start(
            dir.path(),
            &format!("[cache]\ndir = {:?}\nmemory-max = \"0B\"\n", cache.path()),
        )
    };
    let get = |server: &Server, name: &str| server.get(&format!("/_/raw:1/plain/local:///{name}%3Fv=1"));
    let server = start();
    for (name, bytes) in [("small", &small), ("kept", &kept), ("large", &large)] {
        std::fs::write(dir.path().join(name), bytes).expect("writes");
        wait_until("it is stored", || {
            get(&server, name).header("cache-status").ends_with("detail=disk")
        });
        assert!(is_on_disk(cache.path(), bytes), "{name}");
    }
    let purge = |server: &Server, name: &str| call(&server.status_addr, "DELETE", &format!("/purge/local:///{name}"), &[]).status;
    assert_eq!(purge(&server, "large"), 200);
    wait_until("the large result is erased", || !is_on_disk(cache.path(), &large));
    // The server pauses after it has erased something, so this is left to the next start.
    assert_eq!(purge(&server, "small"), 200);
    drop(server);
    let server = start();
    wait_until("the small result is erased", || !is_on_disk(cache.path(), &small));
    let hit = get(&server, "kept");
    assert_eq!(hit.header("cache-status"), "ferrite-thumbnails; hit; detail=disk");
    assert_eq!(hit.body, kept);
}
