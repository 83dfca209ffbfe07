//! Tests mutual TLS on every connection of a cluster with one PD and three store processes. It covers Ferrite's client,
//! `ctl`, and certificate rotation under load.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use client::{ClientOptions, Hint, Identity, Pem, RawClient, TlsOptions, TxnClient, TxnOptions};
use proto::tso_frames::PREFACE;
use test_cluster::{Cluster, TIMEOUT};
use tls::authority::{Authority, Files};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::wait_until;

/// Writes a new certificate for `name`, signed by `issuer`, and a CA file that trusts `trusted`.
fn issue_certificate(files: &Files, trusted: &[&Authority], issuer: &Authority, name: &str) {
    files.write(trusted, &issuer.issue(name)).expect("writes");
}

/// Returns the `ferrite` flags for these files.
fn flags(files: &Files) -> Vec<String> {
    let flags = [
        ("--ca-path", &files.ca),
        ("--cert-path", &files.cert),
        ("--key-path", &files.key),
    ];
    let words = flags.map(|(flag, path)| [flag.to_owned(), path.display().to_string()]);
    words.into_iter().flatten().collect()
}

/// A cluster and a client certificate that share one CA.
struct Secure {
    cluster: Cluster,
    dir: tempfile::TempDir,
    issuer: Authority,
    servers: Files,
    client: Files,
}

impl Secure {
    fn start(more: &[&str]) -> Secure {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let issuer = Authority::new("first");
        let (servers, client) = (Files::new(dir.path(), "server"), Files::new(dir.path(), "client"));
        issue_certificate(&servers, &[&issuer], &issuer, "ferrite");
        issue_certificate(&client, &[&issuer], &issuer, "application");
        let flags = flags(&servers);
        let args: Vec<&str> = flags.iter().map(String::as_str).chain(more.iter().copied()).collect();
        let cluster = Cluster::three(&args);
        cluster.must_be_replicated();
        Secure {
            cluster,
            dir,
            issuer,
            servers,
            client,
        }
    }

    async fn raw(&self, tls: Option<TlsOptions>, deadline: Duration) -> Result<RawClient, client::Error> {
        let options = ClientOptions {
            tls,
            deadline,
            // Each key has one writer, which must outlast the kill of a store.
            retry_undetermined: true,
            ..ClientOptions::default()
        };
        RawClient::connect(&self.cluster.endpoints(), options).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_clients_with_valid_certificates_connect() {
    let secure = Secure::start(&["--config", &allowed_names_config().path().display().to_string()]);
    let tls = secure.client.client_options();
    let raw = secure.raw(Some(tls.clone()), TIMEOUT).await.expect("connects");
    raw.put("raw", "1").await.expect("put");
    assert_eq!(raw.get("raw").await.expect("get").as_deref(), Some(&b"1"[..]));
    let options = ClientOptions {
        tls: Some(tls.clone()),
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let txns = TxnClient::connect(&secure.cluster.endpoints(), options)
        .await
        .expect("connects");
    let mut txn = txns.begin(TxnOptions::default());
    txn.put("a", "1").await.expect("put");
    txn.put("z", "2").await.expect("put");
    txn.commit().await.expect("commit");
    timestamps_come_in_frames(txns.pd()).await;

    let refused = async |tls: Option<TlsOptions>| {
        let error = secure.raw(tls, Duration::from_secs(3)).await.err().expect("is rejected");
        (base::log::chain(&error).to_string(), error.hint())
    };
    let no_certificate = TlsOptions {
        identity: None,
        ..tls.clone()
    };
    let (reported, hint) = refused(Some(no_certificate)).await;
    assert!(
        reported.contains("requires a client certificate") && hint == Hint::Configuration,
        "{reported}"
    );
    let other = Authority::new("other");
    let untrusted = Files::new(secure.dir.path(), "stranger");
    issue_certificate(&untrusted, &[&secure.issuer], &other, "application");
    let (reported, hint) = refused(Some(untrusted.client_options())).await;
    assert!(
        reported.contains("not signed by the server's CA") && hint == Hint::Configuration,
        "{reported}"
    );
    issue_certificate(&untrusted, &[&other], &secure.issuer, "application");
    let (reported, hint) = refused(Some(untrusted.client_options())).await;
    assert!(
        reported.contains("not signed by the given CA") && hint == Hint::Configuration,
        "{reported}"
    );
    issue_certificate(&untrusted, &[&secure.issuer], &secure.issuer, "somebody");
    let (reported, hint) = refused(Some(untrusted.client_options())).await;
    assert!(
        reported.contains("name is not allowed to connect") && hint == Hint::Configuration,
        "{reported}"
    );
    // Plaintext connections get no response.
    let (reported, _) = refused(None).await;
    assert!(reported.contains("no placement driver responded"), "{reported}");
    assert!(reported.contains("if the cluster uses TLS"), "{reported}");

    // Pass PEM text instead of file paths.
    let read = |path: &Path| Pem::from_option(&std::fs::read_to_string(path).expect("reads"));
    let of_text = TlsOptions {
        authority: read(&secure.client.ca),
        identity: Some(Identity {
            certificate: read(&secure.client.cert),
            key: read(&secure.client.key),
        }),
    };
    secure.raw(Some(of_text), TIMEOUT).await.expect("connects");

    ctl_works(&secure);
}

/// Checks the framed TSO protocol directly, because a client would silently fall back to gRPC.
async fn timestamps_come_in_frames(pd: &client::Pd) {
    let mut stream = pd.dialer().stream(&pd.leader_url(), |_| Ok(())).await.expect("connects");
    stream.write_all(PREFACE).await.expect("writes");
    stream.flush().await.expect("writes");
    assert_eq!(stream.read_u64().await.expect("is greeted").to_be_bytes(), *PREFACE);
}

/// Returns a configuration that allows only the cluster's certificate and one application's.
fn allowed_names_config() -> tempfile::NamedTempFile {
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    let text = "[security]\nopen-access = true\ncert-allowed-cn = [\"ferrite\", \"application\"]\n";
    std::fs::write(config.path(), text).expect("writes");
    config
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_certificate_cannot_act_as_a_store_or_an_operator() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &config,
        "[security]\nopen-access = true\npeer-allowed-cn = [\"ferrite\"]\nadmin-allowed-cn = [\"ops\"]\n",
    )
    .unwrap();
    let secure = Secure::start(&["--config", config.path().to_str().unwrap()]);
    let operator = Files::new(secure.dir.path(), "ops");
    issue_certificate(&operator, &[&secure.issuer], &secure.issuer, "ops");
    let ctl = |files: &Files, args: &[&str]| secure.cluster.new_ctl_bare().args(flags(files)).args(args).output();
    assert!(ctl(&secure.client, &["put", "k", "v"]).status.success());
    let schedule = ["placement", "scheduler", "location-labels", "zone"];
    let denied = String::from_utf8(ctl(&secure.client, &schedule).stderr).unwrap();
    assert!(denied.contains("security.admin-allowed-cn"), "{denied}");
    assert!(ctl(&operator, &schedule).status.success());

    let (backup, rejected) = (secure.dir.path().join("backup"), secure.dir.path().join("rejected"));
    let create = |files, to: &Path| ctl(files, &["backup", "create", "--to", to.to_str().unwrap()]);
    let restore = |files| ctl(files, &["restore", "--yes", "--from", backup.to_str().unwrap()]);
    assert!(create(&operator, &backup).status.success());
    assert!(ctl(&secure.client, &["put", "k", "later"]).status.success());
    for output in [create(&secure.client, &rejected), restore(&secure.client)] {
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("security.admin-allowed-cn"),
            "{output:?}"
        );
    }
    assert!(restore(&operator).status.success());
    assert_eq!(ctl(&secure.client, &["get", "k"]).stdout, b"v");

    let store = &secure.cluster.nodes[1];
    let address = store.report()["stores"][0]["address"].as_str().unwrap().to_owned();
    let dialer = tls::Dialer::new(Some(&operator.client_options())).unwrap();
    a_batched_flashback_requires_the_admin_role(&address, &secure.client, &operator).await;
    let mut link = dialer.stream(&address, |_| Ok(())).await.unwrap();
    link.write_all(b"ferraft1").await.unwrap();
    link.flush().await.unwrap();
    wait_until("the Raft link is rejected", async || {
        store.log().contains("security.peer-allowed-cn")
    })
    .await;
    assert!(link.read_u8().await.is_err());
}

/// TiDB sends these commands in `BatchCommands`, which any client may call. Another store may forward the stream.
async fn a_batched_flashback_requires_the_admin_role(address: &str, client: &Files, operator: &Files) {
    use proto::tikvpb::batch_commands_request::Request;
    use proto::tikvpb::batch_commands_request::request::Cmd;

    let commands = [
        Cmd::PrepareFlashbackToVersion(Default::default()),
        Cmd::FlashbackToVersion(Default::default()),
    ];
    let batch = proto::tikvpb::BatchCommandsRequest {
        requests: commands.map(|cmd| Request { cmd: Some(cmd) }).into(),
        request_ids: vec![1, 2],
    };
    for (files, is_forwarded, expected) in [
        (client, false, 2),
        (client, true, 2),
        (operator, false, 0),
        (operator, true, 0),
    ] {
        let dialer = tls::Dialer::new(Some(&files.client_options())).unwrap();
        let mut store = proto::tikvpb::tikv_client::TikvClient::new(dialer.connect_lazy(dialer.endpoint(address).unwrap()));
        let mut request = tonic::Request::new(futures::stream::iter([batch.clone()]));
        if is_forwarded {
            request.metadata_mut().insert("tikv-forwarded-host", address.parse().unwrap());
        }
        let (mut stream, mut responses) = (store.batch_commands(request).await.unwrap().into_inner(), Vec::new());
        while responses.len() < 2 {
            responses.extend(stream.message().await.unwrap().unwrap().responses);
        }
        let denials = format!("{responses:?}").matches("security.admin-allowed-cn").count();
        assert_eq!(denials, expected, "{responses:?}");
    }
}

fn ctl_works(secure: &Secure) {
    let (flags, bare) = (
        flags(&secure.client),
        secure.cluster.ctl_bare(&["get", "raw", "--timeout", "2s"]),
    );
    assert_eq!(bare.status.code(), Some(2));
    let ctl = |args: &[&str]| secure.cluster.new_ctl_bare().args(&flags).args(args).must_succeed();
    assert_eq!(ctl(&["get", "--raw", "raw"]), "1");
    // These commands bypass the client library, and call the stores and PD's own service directly.
    assert!(ctl(&["debug", "mvcc", "a", "--json"]).contains("commit_ts"));
    assert!(ctl(&["member"]).contains("https://"));
    ctl(&["placement", "operator"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn certificates_are_rotated_under_load() {
    let mut secure = Secure::start(&[]);
    secure.cluster.must_run("grants off --yes");
    let second = Authority::new("second");
    // This client keeps its certificate from the first CA.
    let late = Files::new(secure.dir.path(), "late");
    issue_certificate(&late, &[&secure.issuer, &second], &secure.issuer, "late");
    let raw = secure
        .raw(Some(secure.client.client_options()), TIMEOUT)
        .await
        .expect("connects");
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let work = tokio::spawn({
        let (raw, stop, done) = (raw.clone(), stop.clone(), done.clone());
        async move {
            let mut at = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                at += 1;
                raw.put(format!("k{}", at % 64), at.to_string()).await?;
                done.store(at, Ordering::Relaxed);
            }
            Ok::<u64, client::Error>(at)
        }
    });
    let has_worked_on = async || {
        let before = done.load(Ordering::Relaxed);
        wait_until("the client goes on", async || done.load(Ordering::Relaxed) > before + 50).await;
    };
    has_worked_on().await;

    // Rotate in three steps: all trust both CAs, all present new certificates, and all stop trusting the old CA.
    let (first, both) = (&secure.issuer, [&secure.issuer, &second]);
    issue_certificate(&secure.servers, &both, first, "ferrite");
    issue_certificate(&secure.client, &both, first, "application");
    let connects = async |files: &Files| secure.raw(Some(files.client_options()), Duration::from_secs(3)).await.is_ok();
    let of_second = Files::new(secure.dir.path(), "second");
    issue_certificate(&of_second, &both, &second, "application");
    wait_until("the second authority is believed", async || connects(&of_second).await).await;
    issue_certificate(&secure.servers, &both, &second, "ferrite");
    issue_certificate(&secure.client, &both, &second, "application");
    has_worked_on().await;
    issue_certificate(&secure.servers, &[&second], &second, "ferrite");
    issue_certificate(&secure.client, &[&second], &second, "application");
    wait_until("the first authority is believed no more", async || !connects(&late).await).await;
    let error = secure.raw(Some(late.client_options()), Duration::from_secs(3)).await.err();
    let reported = error.map(|error| base::log::chain(&error).to_string()).unwrap_or_default();
    assert!(reported.contains("not signed by the server's CA"), "{reported}");
    has_worked_on().await;

    // A restarted store, and all that connect to it, use the new certificates.
    let store = *secure.cluster.stores().first().expect("there are stores");
    secure.cluster.nodes[store].kill();
    secure.cluster.nodes[store].start();
    secure.cluster.nodes[store].must_be_ready();
    has_worked_on().await;
    stop.store(true, Ordering::Relaxed);
    let count = work.await.expect("no panic").expect("no call of the client failed");
    eprintln!("{count} writes, none failed, over two authorities and a restart");
}
