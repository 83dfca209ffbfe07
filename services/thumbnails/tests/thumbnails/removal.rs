//! Results of sources that were deleted, made private or only half written do not stay in the cache.

use std::sync::{Arc, Mutex};

use thumbnails::codec::Meta;

use crate::common::{Server, quarters, to_jpeg, to_png};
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
    let purge = |source: &str| crate::common::call(&server.status_addr, "DELETE", &format!("/purge/{source}"), &[]);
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
    let purge = |source: &str| crate::common::call(&server.status_addr, "DELETE", &format!("/purge/{source}"), &[]);
    purge("local:///photos/").must_fail(400, "directory");
    assert_eq!(purge("local:///photos/a.png@jpg").status, 200);
    assert_eq!(server.get(path).status, 404);
}
