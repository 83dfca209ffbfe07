//! Tests TLS setup: unusable files are reported before anything starts, and the playground and `ctl` can create certificates.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use tls::authority::{Authority, Files};

use crate::process::{Server, assert_rejected, ferrite, must, run, run_in, stderr};

#[test]
fn unusable_tls_files_are_reported_before_startup() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let authority = Authority::new("ours");
    let write = |name, last_year| {
        let files = Files::new(dir.path(), name);
        let issued = authority.issue_until(name, last_year);
        files.write(&[&authority], &issued).expect("writes");
        [files.ca, files.cert, files.key].map(|path| path.display().to_string())
    };
    let ([ca, cert, key], [_, old_cert, old_key]) = (write("good", 2099), write("old", 2001));
    let absent = dir.path().join("absent").display().to_string();
    let check = |files: [&str; 3]| {
        let [ca, cert, key] = files;
        let output = run(&[
            "server",
            "--check-config",
            "--ca-path",
            ca,
            "--cert-path",
            cert,
            "--key-path",
            key,
        ]);
        (output.status.code(), stderr(&output).trim_end().to_owned())
    };
    assert_eq!(check([&ca, &cert, &key]), (Some(0), "configuration is valid".to_owned()));
    let cases = [
        (
            [&ca, &cert, &absent],
            format!("security: read {absent}: No such file or directory (os error 2)"),
        ),
        (
            [&ca, &cert, &old_key],
            format!("security: the key in {old_key} does not match the certificate in {cert}: it belongs to another certificate"),
        ),
        (
            [&ca, &old_cert, &old_key],
            format!("security: the certificate in {old_cert} expired at 2001-12-31 00:00:00 UTC"),
        ),
        ([&key, &cert, &key], format!("security: {key} contains no certificate")),
    ];
    for (files, wanted) in cases {
        let files = files.map(String::as_str);
        assert_eq!(check(files), (Some(1), wanted.clone()));
        let data_dir = dir.path().join("data");
        let [ca, cert, key] = files;
        assert_rejected(
            &run_in(&data_dir, &["--ca-path", ca, "--cert-path", cert, "--key-path", key]),
            &wanted,
        );
        assert!(!data_dir.exists(), "something was started");
    }
    let output = run(&["server", "--check-config", "--ca-path", &ca]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("security.key-path = \"\": expected a file, because TLS requires"));
    // A non-loopback address requires TLS.
    let open = [
        "server",
        "--check-config",
        "--addr",
        "0.0.0.0:20160",
        "--advertise-addr",
        "localhost:20160",
    ];
    assert_eq!(run(&open).status.code(), Some(1));
    let flags = ["--ca-path", &ca, "--cert-path", &cert, "--key-path", &key];
    assert_eq!(run(&[&open[..], &flags[..]].concat()).status.code(), Some(0));
}

#[test]
fn a_certificate_that_does_not_fit_the_node_is_rejected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (authority, files) = (Authority::new("ours"), Files::new(dir.path(), "db"));
    let path = dir.path().join("ferrite.toml");
    let check = |trusted: &Authority, settings: &str| {
        files.write(&[trusted], &authority.issue("db")).expect("writes");
        let Files { ca, cert, key } = &files;
        let config = format!("security.ca-path = {ca:?}\nsecurity.cert-path = {cert:?}\nsecurity.key-path = {key:?}\n{settings}");
        std::fs::write(&path, config).expect("writes");
        run(&["server", "--check-config", "--config", path.to_str().expect("a plain path")])
    };
    assert!(check(&authority, "security.peer-allowed-cn = ['db']").status.success());
    for (trusted, settings, expected) in [
        (&authority, "server.advertise-addr = 'db-2:1'", "the advertised host db-2"),
        (&authority, "pd.advertise-addr = '[::1]:1'", "the advertised host ::1"),
        (
            &authority,
            "security.peer-allowed-cn = ['db-2']",
            "security.peer-allowed-cn = ",
        ),
        (
            &authority,
            "security.cert-allowed-cn = ['app']",
            "security.cert-allowed-cn = ",
        ),
        (
            &authority,
            "security.metrics-allowed-cn = ['db']",
            "could then only read metrics",
        ),
        (&Authority::new("theirs"), "", "signed by another CA"),
    ] {
        let output = check(trusted, settings);
        assert!(
            output.status.code() == Some(1) && stderr(&output).contains(expected),
            "{output:?}"
        );
    }
}

#[test]
fn tls_playground_creates_its_own_ca() {
    let mut command = ferrite(&["playground", "--tls", "--free-ports", "--json"]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the binary runs");
    let mut line = String::new();
    let read = BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line);
    let ended = scopeguard(&mut child);
    read.expect("it prints its addresses");
    let reported: serde_json::Value = serde_json::from_str(&line).expect("JSON");
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let (pd, tls) = (text(&reported["pd"]), &reported["tls"]);
    assert!(text(&reported["status"]).starts_with("https://"), "{line}");
    let flags = [
        ("--ca-path", text(&tls["ca"])),
        ("--cert-path", text(&tls["cert"])),
        ("--key-path", text(&tls["key"])),
    ];
    let flags: Vec<&str> = flags.iter().flat_map(|(flag, path)| [*flag, path]).collect();
    let ctl = |args: &[&str]| run(&[&["ctl", "--pd-addr", &pd], args].concat());
    let put = ctl(&[&["put", "greeting", "hello"], &flags[..]].concat());
    assert!(put.status.success(), "{}", stderr(&put));
    assert_eq!(ctl(&[&["get", "greeting"], &flags[..]].concat()).stdout, b"hello");
    must("each store has a replica", || {
        let region = ctl(&[&["region", "--json"], &flags[..]].concat()).stdout;
        let region: serde_json::Value = serde_json::from_slice(&region).ok()?;
        (region["voters"].as_array()?.len() == 3).then_some(())
    });
    let bare = ctl(&["get", "greeting", "--ca-path", flags[1]]);
    assert_eq!(bare.status.code(), Some(2));
    assert!(
        stderr(&bare).contains("the server requires a client certificate"),
        "{}",
        stderr(&bare)
    );
    drop(ended);
}

#[test]
fn ctl_makes_certificates_for_a_cluster() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let files = dir.path().join("certificates").display().to_string();
    let make = |names: &[&str]| run(&[&["ctl", "security", "certificates", "--json", "--dir", &files], names].concat());
    let flags = |name: &str| {
        let path = |file: String| format!("{files}/{file}");
        let (ca, cert, key) = (
            path("ca.pem".into()),
            path(format!("{name}.pem")),
            path(format!("{name}.key")),
        );
        ["--ca-path", &ca, "--cert-path", &cert, "--key-path", &key].map(str::to_owned)
    };
    assert!(make(&["db-1=db-1.example.com,10.0.0.1"]).status.success());
    // Reuse the server's CA to issue a client certificate and to renew the server's. Renewal keeps all host names.
    let again = make(&["app", "db-1", "--days", "20"]);
    assert!(
        String::from_utf8_lossy(&again.stdout).contains(r#"["db-1","db-1.example.com","10.0.0.1"]"#),
        "{again:?}"
    );
    let rights = |file: &str| std::fs::metadata(format!("{files}/{file}")).expect("it is there").mode() & 0o777;
    assert_eq!(
        ["ca.pem", "db-1.pem", "ca.key", "db-1.key"].map(rights),
        [0o644, 0o644, 0o600, 0o600]
    );
    let mut server = Server::start(&dir.path().join("data"), &flags("db-1").each_ref().map(String::as_str));
    let pd = server.logged("placement driver started", "address");
    server.logged("store started", "address");
    let ctl = |name: &str, line: &str| test_cluster::Ctl::at(&pd).timeout("30s").args(flags(name)).line(line);
    ctl("app", "put greeting hello").must_exit(2);
    ctl("db-1", "grants add app write --prefix greeting").must_succeed();
    ctl("app", "put greeting hello").must_succeed();
    server.logged("the TLS certificate expires soon: renew it", "days");

    // `ctl` must not create a new CA here, because its certificates would lock out all existing nodes and clients.
    let refused = |wanted: &str| {
        let refused = make(&["late"]);
        assert_eq!(refused.status.code(), Some(2));
        assert!(stderr(&refused).contains(wanted), "{}", stderr(&refused));
    };
    std::fs::copy(format!("{files}/db-1.pem"), format!("{files}/ca.pem")).expect("writes");
    refused("does not match the certificate");
    std::fs::remove_file(format!("{files}/ca.key")).expect("it was there");
    refused("ca.key");
}

/// Returns a guard that stops the child with SIGINT, so that it removes its temporary directory.
fn scopeguard(child: &mut std::process::Child) -> impl Drop + '_ {
    struct KillOnDrop<'a>(&'a mut std::process::Child);
    impl Drop for KillOnDrop<'_> {
        fn drop(&mut self) {
            let pid = rustix::process::Pid::from_child(self.0);
            let _gone = rustix::process::kill_process(pid, rustix::process::Signal::INT);
            let _status = self.0.wait();
        }
    }
    KillOnDrop(child)
}
