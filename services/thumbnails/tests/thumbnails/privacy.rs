//! What shared caches, callers without a signature and other users of the machine can get.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use crate::common::{Server, quarters, to_png, wait_until};
use crate::imgproxy::run;
use crate::origin::Origin;

/// Serves an image whose `Cache-Control` is its path, with `+` between the directives.
fn origin() -> Origin {
    Origin::start(|path, _| {
        let head = match &path[1..] {
            "none" => "200 OK".to_owned(),
            "expires" => "200 OK\r\nexpires: Thu, 01 Jan 1970 00:00:00 GMT".to_owned(),
            control => format!("200 OK\r\ncache-control: {}", control.replace('+', ", ")),
        };
        (head, to_png(&quarters(8, 4)))
    })
}

/// Returns the directives of `Cache-Control`. A lifetime is rounded up to a multiple of 100 s, because it counts down.
fn directives(control: &str) -> String {
    let round = |directive: &str| match directive.split_once('=') {
        Some((name, seconds)) => format!("{name}={}", seconds.parse::<u64>().expect("a number").next_multiple_of(100)),
        None => directive.to_owned(),
    };
    control.split(", ").map(round).collect::<Vec<_>>().join(", ")
}

#[test]
fn a_protected_response_is_never_offered_to_shared_caches() {
    let (dir, origin) = (tempfile::tempdir().expect("a directory"), origin());
    let image = dir.path().join("a.png");
    fs::write(&image, to_png(&quarters(8, 4))).expect("writes");
    let toml = format!("server.secret = 'token'\nhttp.allow-loopback = true\nfallback.path = {image:?}\n");
    let server = Server::start(dir.path(), &toml);
    let remote = |control: &str| format!("/_/plain/http://{}/{control}", origin.addr);
    for (path, expected) in [
        ("/_/plain/local:///a.png".to_owned(), "private, max-age=31536000"),
        ("/_/plain/local:///missing.png".to_owned(), "private, max-age=100"),
        ("/info/_/plain/local:///a.png".to_owned(), "no-store"),
        ("/_/w:x/plain/local:///a.png".to_owned(), "no-store"),
        (remote("public+max-age=500+s-maxage=200"), "private, max-age=500"),
        (remote("must-revalidate+max-age=500"), "private, must-revalidate, max-age=500"),
        (remote("private+no-store"), "private, no-store, max-age=0"),
        (remote("expires"), "private, max-age=0"),
    ] {
        for condition in ["\"other\"", "*"] {
            let response = server.call(
                "GET",
                &path,
                &[("authorization", "Bearer token"), ("if-none-match", condition)],
            );
            assert_eq!(directives(response.header("cache-control")), expected, "{path}");
        }
    }
}

#[test]
fn an_origin_restricts_caching_also_without_passthrough() {
    let (dir, origin) = (tempfile::tempdir().expect("a directory"), origin());
    let env = [("IMGPROXY_ALLOW_LOOPBACK_SOURCE_ADDRESSES", "true"), ("IMGPROXY_TTL", "1000")];
    let server = Server::with_env(dir.path(), &env);
    for (control, expected) in [
        ("none", "public, max-age=1000"),
        ("public+max-age=9000", "public, max-age=1000"),
        ("max-age=500", "public, max-age=500"),
        ("max-age=500+s-maxage=0", "public, max-age=500, s-maxage=0"),
        ("private", "private, max-age=1000"),
        ("private+no-store", "private, no-store, max-age=0"),
        ("no-cache+no-transform", "no-cache, no-transform, max-age=0"),
        ("expires", "public, max-age=0"),
    ] {
        let response = server.get(&format!("/_/plain/http://{}/{control}", origin.addr));
        assert_eq!(directives(response.header("cache-control")), expected, "{control}");
    }
}

#[test]
fn unsigned_raw_serves_only_images_whatever_the_cache_has() {
    let (dir, cache) = (
        tempfile::tempdir().expect("a directory"),
        tempfile::tempdir().expect("a directory"),
    );
    let files = [
        (".env", "PASSWORD=hunter2"),
        ("cars.csv", "BMW,owner,address,phone,hunter2,more"),
    ];
    let toml = format!("cache.dir = {:?}\ncache.memory-max = '0B'\n", cache.path());
    let signed = Server::start(dir.path(), &format!("{toml}url.trusted-signatures = ['_']\n"));
    for (name, text) in files {
        fs::write(dir.path().join(name), text).expect("writes");
        wait_until("it is stored", || {
            let response = signed.get(&format!("/_/raw:1/plain/local:///{name}"));
            response.text() == text && response.header("cache-status").ends_with("detail=disk")
        });
    }
    drop(signed);
    let unsigned = Server::start(dir.path(), &toml);
    for (name, _) in files {
        for options in ["raw:1", "raw:1/cb:new"] {
            unsigned
                .get(&format!("/_/{options}/plain/local:///{name}"))
                .must_fail(403, "only with a signature");
        }
    }
}

#[test]
fn the_packaged_configuration_creates_a_key_and_requires_signatures() {
    let dir = tempfile::tempdir().expect("a directory");
    let packaged = include_str!("../../../../packaging/config/thumbnails.toml");
    let toml = packaged.replace("\"/var/", &format!("\"{}/", dir.path().display()));
    let (config, root) = (dir.path().join("thumbnails.toml"), dir.path().join("lib/ferrite-thumbnails"));
    fs::write(&config, &toml).expect("writes");
    fs::create_dir_all(&root).expect("creates");
    fs::write(root.join("a.png"), to_png(&quarters(8, 4))).expect("writes");
    let with_config = |args: &[&str]| run(&[args, &["--config", config.to_str().expect("UTF-8")]].concat(), &[]);
    let (path, key) = (
        "/plain/local:///a.png",
        dir.path().join("lib/ferrite-thumbnails-key/key.toml"),
    );
    assert_eq!(with_config(&["serve", "--check-config"]).0, Some(0));
    assert_eq!(with_config(&["sign", path]).0, Some(2));
    assert!(!key.exists());

    let server = Server::start(&root, &toml);
    server.get(&format!("/_{path}")).must_fail(403, "signature");
    let signed = with_config(&["sign", path]).1;
    drop(server);
    assert_eq!(Server::start(&root, &toml).get(signed.trim()).status, 200, "the key is kept");
    for private in [key.clone(), dir.path().join("cache/ferrite-thumbnails")] {
        assert_eq!(private.metadata().expect("exists").mode() & 0o077, 0, "{private:?}");
    }

    for damaged in ["", "keys = []\nsalts = []", "keys = [\"hunter2"] {
        fs::write(&key, damaged).expect("writes");
        let (code, output) = with_config(&["sign", path]);
        assert!(
            code == Some(2) && output.contains("url.key-file") && !output.contains("hunter2"),
            "{output}"
        );
    }
}
