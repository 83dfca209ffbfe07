//! Requests wait for a download slot and for memory, in a bounded queue for each kind of source.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use crate::common::{Server, quarters, to_png};
use crate::origin::Origin;

/// Sends `count` requests for different images to an origin that hangs until `release` returns true. Returns their statuses.
fn burst(config: &str, count: usize, padding: usize, release: impl Fn(&Server, usize) -> bool) -> Vec<u16> {
    let (dir, gate) = (tempfile::tempdir().expect("a directory"), Arc::new(RwLock::new(())));
    let (picture, awaited) = (to_png(&quarters(16, 16)), gate.clone());
    std::fs::write(dir.path().join("a.png"), &picture).expect("writes");
    let origin = Origin::start(move |_, _| {
        drop(awaited.read());
        ("200 OK".into(), [picture.clone(), vec![0; padding]].concat())
    });
    let patient = "http.allow-loopback = true\nserver.request-timeout = \"2m\"\nlimits.download-timeout = \"2m\"\n";
    let server = &Server::start(dir.path(), &format!("{patient}{config}"));
    std::thread::scope(|scope| {
        let closed = gate.write();
        let paths = (0..count).map(|number| format!("/_/w:8/plain/http://{}/{number}.png", origin.addr));
        let requests: Vec<_> = paths.map(|path| scope.spawn(move || status(server, &path))).collect();
        let is_due = || Ok(release(server, requests.iter().filter(|request| request.is_finished()).count()).then_some(()));
        testkit::wait_until("the requests have arrived", Duration::from_secs(60), is_due).expect("in time");
        assert_eq!(
            server.get("/_/w:8/plain/local:///a.png").status,
            200,
            "other sources do not wait"
        );
        drop(closed);
        let mut statuses: Vec<u16> = requests
            .into_iter()
            .map(|request| request.join().expect("responds"))
            .collect();
        statuses.sort_unstable();
        statuses
    })
}

fn status(server: &Server, path: &str) -> u16 {
    let response = server.get(path);
    assert_eq!(response.header("retry-after"), if response.status == 503 { "1" } else { "" });
    response.status
}

fn have_arrived(count: usize) -> impl Fn(&Server, usize) -> bool {
    move |server, answered| server.metric("ferrite_thumbnails_connections") as usize + answered > count
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn a_page_of_new_images_loads_with_the_default_limits() {
    assert_eq!(burst("", 100, 0, have_arrived(100)), [200; 100]);
}

#[test]
fn downloads_wait_for_memory() {
    assert_eq!(
        burst("server.memory-max = \"16MiB\"", 10, 6 << 20, have_arrived(10)),
        [200; 10]
    );
}

#[test]
fn a_full_queue_rejects_requests() {
    let statuses = burst("server.queue-max = 4\nlimits.downloads-max = 1", 7, 0, |_, answered| {
        answered == 2
    });
    assert_eq!((&statuses[..4], &statuses[5..]), (&[200; 4][..], &[503; 2][..]));
}
