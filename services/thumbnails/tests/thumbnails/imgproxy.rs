//! Compatibility with imgproxy: its URLs, its dimensions, its origins and its environment variables.

use std::io::Write as _;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use tempfile::TempDir;
use thumbnails::picture::Picture;

use crate::common::{Server, quarters, to_png};
use crate::golden::decode;
use crate::origin::Origin;

fn sources() -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, bytes) in [
        ("a.png", to_png(&quarters(400, 200))),
        ("what?.png", to_png(&quarters(4, 2))),
        ("long.png", to_png(&quarters(10, 20_000))),
        (
            "a.svg",
            b"<svg xmlns='http://www.w3.org/2000/svg' width='8' height='8'/>".to_vec(),
        ),
        ("a.pdf", b"%PDF-1.4".to_vec()),
    ] {
        std::fs::write(dir.path().join(name), bytes).expect("writes");
    }
    dir
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("writes");
    encoder.finish().expect("writes")
}

/// Runs the binary, and returns its exit code and all of its output.
pub fn run(args: &[&str], env: &[(&str, &str)]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_ferrite-thumbnails"))
        .args(args)
        .envs(env.iter().copied())
        .output()
        .expect("starts");
    (
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8"),
    )
}

#[test]
fn urls_give_the_dimensions_that_imgproxy_gives() {
    let dir = sources();
    let server = Server::start(dir.path(), "");
    for (options, source, expected) in [
        ("w:10/eth:1/ph:0/fq:jxl:70:heic:60/skp:heic", "a.png", ("png", 10, 5)),
        ("w:99999999999/el:no/exp:-1/fn:/bl:500", "a.png", ("png", 400, 200)),
        ("w:10", "a.png%3Fv=2", ("png", 10, 5)),
        ("w:10", "what%3F.png", ("png", 4, 2)),
        ("w:0", "a.png@ico", ("ico", 256, 128)),
        ("w:0", "long.png", ("png", 10, 20_000)),
        ("w:0", "long.png@webp", ("webp", 8, 16_383)),
        ("w:800/dpr:0.5", "a.png", ("png", 400, 200)),
        ("w:800/dpr:0.5/ex:1", "a.png", ("png", 400, 100)),
        ("w:10/dpr:20", "a.png", ("png", 200, 100)),
        ("w:100/dpr:0.5/pd:5", "a.png", ("png", 54, 29)),
        ("c:10.9:20.9", "a.png", ("png", 10, 20)),
        ("c:10:20/c:30", "a.png", ("png", 30, 20)),
        ("ex:1/s:500:500:0:", "a.png", ("png", 500, 500)),
    ] {
        assert_eq!(
            server.get(&format!("/_/{options}/plain/local:///{source}")).picture(),
            expected,
            "{options} {source}"
        );
    }
    let blurred = |size: &str| server.get(&format!("/_/{size}/bl:3/sh:1/plain/local:///a.png")).body;
    assert!(blurred("w:50/dpr:2") == blurred("w:100"), "dpr does not scale filters");
}

#[test]
fn signed_raw_serves_any_file_and_downloads_are_named_after_the_source() {
    let dir = sources();
    let server = Server::start(dir.path(), "[url]\ntrusted-signatures = [\"_\"]\n");
    let raw = server.get("/_/raw:1/plain/local:///a.pdf@pdf");
    assert_eq!(
        (raw.text(), raw.header("content-type")),
        ("%PDF-1.4".into(), "application/pdf")
    );
    assert!(raw.header("content-security-policy").contains("sandbox"));
    let part = server.call("GET", "/_/raw:1/plain/local:///a.pdf", &[("range", "bytes=1-3")]);
    assert_eq!(
        (part.status, part.text(), part.header("content-range")),
        (206, "PDF".into(), "bytes 1-3/8")
    );
    for (path, expected) in [
        ("att:1/plain/local:///a.png%3Fv=1.2@webp", "attachment; filename=\"a.webp\""),
        ("raw:1/fn:b/plain/local:///a.pdf", "inline; filename=\"b.pdf\""),
        ("fn:b%22%0D%0Ac/plain/local:///a.png", "inline; filename=\"b___c.png\""),
    ] {
        assert_eq!(server.get(&format!("/_/{path}")).header("content-disposition"), expected);
    }
}

#[test]
fn origins_may_compress_redirect_and_deny() {
    let origin = Origin::start(|path, _| match path {
        "/moved" => ("302 Found\r\nlocation: /café.png".into(), Vec::new()),
        "/caf%C3%A9.png" => ("200 OK\r\ncontent-encoding: gzip".into(), gzip(&to_png(&quarters(8, 4)))),
        "/large" => ("200 OK\r\ncontent-encoding: gzip".into(), gzip(&vec![0; 2 << 20])),
        "/cut" => ("200 OK\r\ncontent-encoding: gzip".into(), gzip(&[0; 999])[..15].to_vec()),
        _ => ("403 Forbidden".into(), Vec::new()),
    });
    let dir = sources();
    let server = Server::start(dir.path(), "[http]\nallow-loopback = true\n[limits]\nsource-max = \"1MiB\"\n");
    let get = |start: &str, name: &str| server.get(&format!("{start}/plain/http://{}/{name}", origin.addr));
    assert_eq!(get("/_", "moved").picture(), ("png", 8, 4));
    assert!(get("/info/_", "moved").text().contains("\"width\":8"));
    get("/_", "large").must_fail(422, "limits.source-max");
    get("/_", "cut").must_fail(502, "invalid compressed body");
    get("/_", "private").must_fail(403, "status 403");
}

#[test]
fn variables_restrict_access() {
    let env = [
        ("IMGPROXY_KEY", "736563726574"),
        ("IMGPROXY_SALT", "68656c6c6f"),
        ("IMGPROXY_SECRET", "token"),
        ("IMGPROXY_PATH_PREFIX", "/images/"),
        ("IMGPROXY_ALLOWED_SOURCES", "local:///a.*, s3://"),
        ("IMGPROXY_ALLOWED_PROCESSING_OPTIONS", "w,height"),
    ];
    let dir = sources();
    let server = Server::with_env(dir.path(), &env);
    let sign = |path: &str| run(&["sign", path], &env).1.trim().to_owned();
    let get = |path: &str| server.call("GET", path, &[("authorization", "Bearer token")]);
    let good = sign("/w:10/plain/local:///a.png");
    assert_eq!(get(&good).picture(), ("png", 10, 5));
    server.get(&good).must_fail(403, "bearer token");
    server
        .get(&good.replace("/images", "/images/info"))
        .must_fail(403, "bearer token");
    get(&good.replace("w:10", "w:11")).must_fail(403, "signature");
    get(&good.replace("/images", "")).must_fail(404, "not found");
    get(&sign("/plain/local:///long.png")).must_fail(403, "allowed-sources");
    get(&sign("/bl:1/plain/local:///a.png")).must_fail(400, "not allowed");
    assert_eq!(server.get("/images/health").status, 200);
}

#[test]
fn variables_shape_urls_and_results() {
    let dir = sources();
    let black = BASE64_STANDARD.encode(to_png(&Picture::filled(9, 9, &[0; 3])));
    let server = Server::with_env(
        dir.path(),
        &[
            ("IMGPROXY_BASE_URL", "local:///"),
            ("IMGPROXY_URL_REPLACEMENTS", "old/*/=${1}."),
            ("IMGPROXY_ARGUMENTS_SEPARATOR", "~"),
            ("IMGPROXY_BASE64_URL_INCLUDES_FILENAME", "true"),
            ("IMGPROXY_PRESETS", "small=w~20, square=rs~fill~9~9"),
            ("IMGPROXY_MAX_RESULT_DIMENSION", "100"),
            ("IMGPROXY_PREFERRED_FORMATS", "gif,jpeg"),
            ("IMGPROXY_ENFORCE_WEBP", "1"),
            ("IMGPROXY_ENABLE_CLIENT_HINTS", "true"),
            ("IMGPROXY_WATERMARK_DATA", &black),
            ("IMGPROXY_WATERMARK_OPACITY", "0.5"),
            ("IMGPROXY_FALLBACK_IMAGE_URL", "local:///a.png"),
            ("IMGPROXY_FALLBACK_IMAGE_HTTP_CODE", "0"),
            ("IMGPROXY_TTL", "77"),
        ],
    );
    let get = |path: &str, headers: &[(&str, &str)]| {
        let response = server.call("GET", path, headers);
        assert_eq!(
            (response.status, response.header("cache-control")),
            (200, "public, max-age=77"),
            "{path}"
        );
        assert!(response.header("vary").starts_with("Accept, Sec-CH-DPR"));
        response
    };
    assert_eq!(get("/_/plain/old/a/png", &[]).picture(), ("gif", 100, 50));
    assert_eq!(
        get(
            &format!("/_/pr~small/{}/name.jpg", BASE64_URL_SAFE_NO_PAD.encode("a.png")),
            &[]
        )
        .picture(),
        ("gif", 20, 10)
    );
    assert_eq!(
        get("/_/plain/a.png@png", &[("accept", "image/webp"), ("sec-ch-width", "60")]).picture(),
        ("webp", 60, 30)
    );
    assert_eq!(get("/_/w~4/plain/a.svg", &[]).header("content-type"), "image/svg+xml");
    assert_eq!(
        decode(&get("/_/wm~1~nowe/plain/a.png@png", &[]).body).pixel(0, 0),
        [110, 15, 15]
    );
    let outside_the_base = server.get("/_/pr~square/plain/s3://bucket/a.png");
    assert_eq!((outside_the_base.status, outside_the_base.picture()), (404, ("gif", 9, 9)));
}

#[test]
fn variables_enable_all_buckets_except_the_denied_ones() {
    let origin = Origin::start(|path, _| match path {
        "/photos/a.png" | "/private/a.png" | "/photos/b.png?versionId=7" => {
            let head = "200 OK\r\netag: \"a\"\r\nlast-modified: Sun, 06 Nov 1994 08:49:37 GMT\r\ncontent-encoding: gzip";
            (head.into(), gzip(&to_png(&quarters(8, 4))))
        }
        _ => ("404 Not Found".into(), Vec::new()),
    });
    let dir = sources();
    let server = Server::with_env(
        dir.path(),
        &[
            ("IMGPROXY_USE_S3", "true"),
            ("IMGPROXY_S3_ENDPOINT", &origin.addr),
            ("IMGPROXY_S3_DENIED_BUCKETS", "private"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
        ],
    );
    for source in ["photos/a.png", "photos/b.png%3F7"] {
        assert_eq!(server.get(&format!("/_/plain/s3://{source}")).picture(), ("png", 8, 4));
    }
    for source in ["private/a.png", "%2570rivate/a.png", "./private/a.png"] {
        server.get(&format!("/_/plain/s3://{source}")).must_fail(403, "the bucket");
    }
}

#[test]
fn unsupported_variables_warn_or_stop_the_start() {
    for (name, code, message) in [
        ("IMGPROXY_SENTRY_DSN", 0, "is ignored"),
        ("IMGPROXY_SOURCE_URL_ENCRYPTION_KEY", 1, "may restrict access"),
        ("IMGPROXY_ENV_LOCAL_FILE_PATH", 1, "may restrict access"),
        ("IMGPROXY_COOKIE_PASSTHROUGH", 1, "may restrict access"),
        ("IMGPROXY_CUSTOM_RESPONSE_HEADERS", 1, "may restrict access"),
        ("IMGPROXY_ONLY_PRESETS", 1, "expected true or false"),
    ] {
        let (found, output) = run(&["serve", "--allow-unsigned", "--check-config"], &[(name, "hunter2")]);
        assert_eq!(found, Some(code), "{output}");
        assert!(
            output.contains(name) && output.contains(message) && !output.contains("hunter2"),
            "{output}"
        );
    }
    let (_, printed) = run(
        &["serve", "--print-config"],
        &[("IMGPROXY_SECRET", "hunter2"), ("IMGPROXY_BIND", ":8080")],
    );
    assert!(
        printed.contains("addr = \"0.0.0.0:8080\"") && !printed.contains("hunter2"),
        "{printed}"
    );
}
