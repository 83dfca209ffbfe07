//! Tests of the service without its listeners.

use tokio::sync::oneshot;

use super::*;
use crate::codec::{Meta, png};
use crate::config::Config;
use crate::picture::Picture;

#[tokio::test]
async fn results_of_an_older_revision_are_rendered_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let picture = png::encode(
        &Picture::filled(2, 2, &[1, 2, 3]),
        png::Settings { colors: 0 },
        Meta::default(),
    );
    std::fs::write(dir.path().join("a.png"), picture.expect("encodes")).expect("writes");
    let mut config = Config::default();
    (config.local.root, config.fallback.path) = (dir.path().to_owned(), dir.path().join("a.png"));
    config.cache.fresh = base::TimeSpan::secs(0);
    config.server.request_timeout = base::TimeSpan::secs(600);
    let service = Arc::new(Service::new(&config).await.expect("starts"));
    let fallback = service.fallback.clone().expect("is configured").name;
    for (requested, cached) in [("local:///a.png", "local:///a.png"), ("local:///missing.png", &fallback)] {
        let request_and_look_up = async || {
            let request = Request::get(format!("/_/plain/{requested}")).body(()).expect("a request");
            service.clone().handle(request, IpAddr::from([127, 0, 0, 1])).await;
            let key = service.keys.of(
                &ParsedUrl {
                    source: cached.to_owned(),
                    options: Options::default(),
                },
                &[],
            );
            (key, service.cache.get(key, cached).await.expect("is cached").0)
        };
        let (key, correct) = request_and_look_up().await;
        for (revision, is_replaced) in [(REVISION, false), (REVISION - 1, true)] {
            let head = Head {
                revision,
                ..correct.head.clone()
            };
            service.cache.put(
                key,
                cached,
                &Arc::new(Entry {
                    head,
                    bytes: "wrong".into(),
                }),
            );
            assert_eq!(
                request_and_look_up().await.1.bytes == correct.bytes,
                is_replaced,
                "{requested}, revision {revision}"
            );
        }
    }
}

#[tokio::test]
async fn full_queue_rejects_only_images_and_drops_abandoned_jobs() {
    let folder = tempfile::tempdir().expect("a directory");
    let picture = png::encode(
        &Picture::filled(20, 20, &[1, 2, 3]),
        png::Settings { colors: 0 },
        Meta::default(),
    );
    std::fs::write(folder.path().join("a.png"), picture.expect("encodes")).expect("writes");
    let mut config = Config::default();
    config.local.root = folder.path().to_owned();
    (config.server.workers, config.server.queue_max) = (2, 1);
    config.server.request_timeout = base::TimeSpan::secs(600);
    let service = Arc::new(Service::new(&config).await.expect("starts"));
    // One job takes the whole memory budget, so others queue even though a thread is free.
    let (started, is_started) = oneshot::channel();
    let (_until_the_end, wait) = std::sync::mpsc::channel::<()>();
    let greedy = service.clone();
    let _runs = tokio::spawn(async move {
        let cancel = Cancel::at(MonoTime::now() + Duration::from_secs(600));
        let work = move || {
            started.send(()).expect("has a receiver");
            let _ended = wait.recv();
        };
        greedy.pool.run(greedy.pool.bytes_max(), cancel, work).await
    });
    is_started.await.expect("starts");
    let get = |path: &str| {
        let request = Request::get(path).body(()).expect("a request");
        service.clone().handle(request, IpAddr::from([127, 0, 0, 1]))
    };
    let request = tokio::spawn(get("/_/w:10/plain/local:///a.png"));
    while !service.pool.is_full() {
        tokio::task::yield_now().await;
    }
    assert_eq!(get("/_/w:11/plain/local:///a.png").await.status(), 503);
    assert_eq!(get("/health").await.status(), 200);
    request.abort();
    let drained = async {
        while service.pool.waiting() > 0 {
            tokio::task::yield_now().await;
        }
    };
    let drained = tokio::time::timeout(Duration::from_secs(30), drained).await;
    drained.expect("an abandoned job leaves the queue");
}
