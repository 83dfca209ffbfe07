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
