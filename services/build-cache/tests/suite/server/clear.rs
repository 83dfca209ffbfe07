//! Emptying a running cache, and the guards around it.

use crate::common::{Server, binary, fresh, noise};

const USERS: &str = "[access]\nanonymous = 'read'\n\
                     [[access.users]]\nname = 'ops'\npassword = 'secret'\ntoken = 'admin'\nrole = 'admin'\n\
                     [[access.users]]\ntoken = 'writer'\nrole = 'write'\n";
const TOKEN: &str = "FERRITE_BUILD_CACHE_TOKEN";

/// Runs `clear`, and returns its exit code and output.
fn clear(url: &str, args: &[&str], variables: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut command = binary();
    command.args(["clear", "--url", url]).args(args).env_remove(TOKEN);
    let output = command.envs(variables.iter().copied()).output().expect("runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    (output.status.code(), text)
}

fn put(server: &Server, path: &str, body: &[u8]) {
    assert_eq!(server.call("PUT", path, &[("authorization", "Bearer writer")], body).0, 201);
    assert!(server.call("GET", path, &[], b"").2 == body, "{path}");
}

fn blobs(server: &Server) -> u64 {
    server.stats()["store"]["blobs"].as_u64().expect("a number")
}

#[test]
fn clear_requires_confirmation_and_an_admin_outside_a_browser() {
    let (_dir, server) = fresh(USERS);
    put(&server, "/dav/small", b"small");
    put(&server, "/ci/dav/large", &noise(1, 200_000));
    let url = server.url();
    for (url, args, variables, expected) in [
        (&url, &[][..], &[(TOKEN, "admin")][..], "pass --yes"),
        (&url, &["--yes"], &[], "admin role"),
        (&url, &["--yes"], &[(TOKEN, "wrong")], "admin role"),
        (&url, &["--yes"], &[(TOKEN, "writer")], "permission denied"),
        (&format!("{url}/ci"), &["--yes"], &[(TOKEN, "admin")], "whole cache"),
    ] {
        let (code, text) = clear(url, args, variables);
        assert!(code == Some(2) && text.contains(expected), "{code:?}: {text}");
    }
    for browser in [
        ("origin", &*url),
        ("origin", "http://other.example"),
        ("sec-fetch-site", "same-origin"),
    ] {
        let headers = [("authorization", "Bearer admin"), browser];
        assert_eq!(server.call("DELETE", "/admin/cache", &headers, b"").0, 403, "{browser:?}");
    }
    assert_eq!(blobs(&server), 2);
    let (code, text) = clear(
        &url,
        &["--yes", "--user", "ops"],
        &[("FERRITE_BUILD_CACHE_PASSWORD", "secret")],
    );
    assert_eq!((code, text), (Some(0), format!("deleted 2 blobs from {url}\n")));
    assert_eq!(server.status("GET", "/dav/small", b""), 404);
    put(&server, "/dav/small", b"again");
    put(&server, "/ci/dav/large", &noise(3, 200_000));
}

#[test]
fn clear_leaves_the_shared_tier_unchanged_and_says_so() {
    let tier = tempfile::tempdir().expect("a directory");
    let upstream = format!(
        "[upstream]\nurl = 'file://{}'\nmode = 'write-through'\n",
        tier.path().display()
    );
    let (_dir, server) = fresh(&format!("{upstream}{USERS}"));
    put(&server, "/dav/a", b"shared");
    let (code, text) = clear(&server.url(), &["--yes"], &[(TOKEN, "admin")]);
    assert!(code == Some(0) && text.contains("is unchanged"), "{code:?}: {text}");
    assert_eq!(blobs(&server), 0);
    assert_eq!(server.call("GET", "/dav/a", &[], b"").2, b"shared");
}
