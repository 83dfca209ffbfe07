//! Backups on `rclone serve s3`, behind a proxy that fails, delays and holds requests.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use proto::backup::backup_client::BackupClient;
use proto::backup::storage_backend::Backend;
use proto::backup::{BackupRequest, StorageBackend};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::follower::{CONTINUOUS_BACKUP, follow_log, must_catch_up, stop};
use super::point_in_time::restore;
use super::*;

const ACCESS_KEY: &str = "test-access-key";
pub const SECRET: &str = "test-secret-key";
pub const REGIONS: usize = 6;
const EXPIRED: Fault = Fault::Code(400, "ExpiredToken");

pub struct S3 {
    _server: Background,
    pub(super) root: Backups,
    proxy: SocketAddr,
    policy: Arc<Mutex<Policy>>,
}

/// Chooses the fault for a request line and its headers.
type Policy = Box<dyn FnMut(&str) -> Option<Fault> + Send>;

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    Unavailable,
    Slow,
    /// The server handles the request, and the connection breaks shortly before the end of the response.
    Cut,
    /// No response until the client gives up.
    Hold,
    Forbidden,
    /// An error document with this status and code.
    Code(u16, &'static str),
    /// The response of STS, with credentials that the server accepts.
    AssumedRole,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn failed_and_slow_requests_are_retried_and_credentials_stay_secret() {
    let Some(s3) = S3::start().await else { return };
    let (source, target, url) = (loaded_cluster().await, Cluster::three(&[]), s3.url(SECRET));
    let message = must_fail(
        &source,
        &["backup", "create", "--to", &s3.url(&format!("{SECRET}-wrong"))],
        2,
        "s3://bucket/one",
    );

    let mut attempts = HashMap::<String, usize>::new();
    s3.set_policy(move |request| {
        let attempt = attempts.entry(request.lines().next().unwrap().to_owned()).or_default();
        *attempt += 1;
        [Fault::Unavailable, Fault::Cut, Fault::Slow].get(*attempt - 1).copied()
    });
    let summary = must_succeed(&source, &["backup", "create", "--to", &url]);
    target.must_be_replicated();
    must_succeed(&target, &["restore", "--from", &url]);
    must_succeed(&target, &["backup", "verify", &url]);
    must_be_equal(&source, &target).await;
    let regions = async || test_cluster::rows(&run(&target, &["region"], 0)).len();
    wait_until("the source's regions", async || regions().await >= REGIONS).await;

    let manifest = String::from_utf8_lossy(&std::fs::read(s3.root.at("bucket/one/MANIFEST")).unwrap()).into_owned();
    for text in [message, summary.to_string(), manifest, source.logs(), target.logs()] {
        assert!(!text.contains(SECRET) && !text.contains(ACCESS_KEY), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn interrupted_backups_and_restores_resume() {
    let Some(s3) = S3::start().await else { return };
    let (source, target, url) = (load(Cluster::one_short(&[])).await, Cluster::one(&[]), s3.url(SECRET));
    let (create, restore) = (["backup", "create", "--to", &url], ["restore", "--from", &url]);
    let directory = s3.root.at("bucket/one");

    // The raw keys come first, and have a checkpoint of their own.
    s3.fail_data_requests_after(REGIONS + 2, Fault::Hold);
    let backup = Background::ctl(&source, &create);
    let is_written = |path: &&PathBuf| path.metadata().is_ok_and(|file| file.len() > 0);
    wait_until("a checkpoint", async || {
        files(&directory, ".checkpoint").iter().filter(is_written).count() > 1
    })
    .await;
    drop(backup);
    s3.set_policy(|_| None);
    must_fail(&target, &restore, 2, "incomplete");
    assert_eq!(must_succeed(&target, &["backup", "list", &url])["state"], "incomplete");
    must_fail(&target, &create, 2, "cannot resume");

    // The barrier outlives the command, and the resumed backup keeps its snapshot.
    let clients = Clients::of(&source).await;
    clients.commit(&[("later", Some("1"))]).await;
    let safe_point = clients.txn.gc(clients.txn.timestamp().await.unwrap()).await.unwrap();
    let summary = must_succeed(&source, &create);
    assert!(summary["resumed_files"].as_u64() > Some(0), "{summary}");
    assert_eq!(snapshot_ts(&summary), safe_point);
    assert_eq!(files(&directory, "").len(), 2 * REGIONS + 1);
    clients.commit(&[("later", None)]).await;

    // Each file is read once to verify it, and once more to stage it.
    s3.fail_data_requests_after(4 * REGIONS - 1, Fault::Forbidden);
    must_fail(&target, &restore, 2, "the restore is incomplete");
    s3.set_policy(|_| None);
    assert!(must_succeed(&target, &restore)["resumed_files"].is_u64());
    must_be_equal(&source, &target).await;
    must_fail(&target, &restore, 2, "--yes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_interrupted_restore_of_the_latest_time_does_not_restore_its_own_changes() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, url) = (Cluster::one(&[]), s3.url(SECRET));
    let clients = Clients::of(&cluster).await;
    clients.commit(&[("base", Some("1"))]).await;
    let follower = follow_log(&cluster, &url, &["--txn"]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    clients.commit(&[("log", Some("2"))]).await;
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;

    // The base is read to check it, and again after the range is cleared. The follower records that.
    s3.fail_data_requests_after(1, Fault::Forbidden);
    let latest = restore(&url, "latest", &["--yes", "--allow=empty"]);
    must_fail(&cluster, &latest, 2, "the restore is incomplete");
    s3.set_policy(|_| None);
    assert_eq!(stop(follower), Some(1));
    // The last time before the restore is usually later than the one that it restores.
    let repeated = command(&cluster, &latest).output().unwrap();
    if !repeated.status.success() {
        let message = String::from_utf8(repeated.stderr).unwrap();
        assert!(message.contains("resume it with --to-time"), "{message}");
        let time = message.split([' ', ',']).skip_while(|word| *word != "--to-time").nth(1);
        assert_eq!(must_succeed(&cluster, &restore(&url, time.unwrap(), &[]))["resumed_files"], 0);
    }
    assert_eq!(clients.txn_pairs().await, pairs(&[("base", "1"), ("log", "2")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn uploads_use_the_role_and_storage_class_and_outlast_an_outage() {
    let Some(s3) = S3::start().await else { return };
    let cluster = Cluster::one(&[]);
    Clients::of(&cluster).await.commit(&[("key", Some("1"))]).await;
    let (uploads, roles) = (Arc::new(Mutex::new(Vec::new())), Arc::new(Mutex::new(0)));
    let (seen, assumed) = (uploads.clone(), roles.clone());
    s3.set_policy(move |request| {
        if request.starts_with("POST / ") {
            *assumed.lock().unwrap() += 1;
            return Some(Fault::AssumedRole);
        }
        let mut uploads = seen.lock().unwrap();
        let is_upload = is_data_upload(request);
        uploads.extend(is_upload.then(|| request.to_owned()));
        // The client's default is ten retries.
        (is_upload && uploads.len() <= 11).then_some(Fault::Unavailable)
    });
    let url = s3.url("only-for-sts") + "&role-arn=arn:aws:iam::1:role/backup&storage-class=STANDARD_IA&force-path-style=true";
    must_succeed(&cluster, &["backup", "create", "--to", &url]);
    let upload = uploads.lock().unwrap().pop().unwrap();
    for header in [
        "x-amz-checksum-sha256: ",
        "x-amz-storage-class: STANDARD_IA",
        "x-amz-security-token: token",
    ] {
        assert!(upload.contains(header), "{upload}");
    }
    assert_eq!(*roles.lock().unwrap(), 2, "the command and the store each keep their client");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_spans_regions_is_downloaded_once_for_staging() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, url) = (Cluster::one(&[]), s3.url(SECRET));
    let clients = Clients::of(&cluster).await;
    clients.commit(&["a", "b", "c", "d"].map(|key| (key, Some("1")))).await;
    must_succeed(&cluster, &["backup", "create", "--to", &url]);
    for key in ["b", "c", "d"] {
        clients.split(key).await;
    }
    // The other download is the check before the restore changes anything.
    s3.fail_data_requests_after(2, Fault::Forbidden);
    assert_eq!(
        must_succeed(&cluster, &["restore", "--from", &url, "--yes"])["verified_pairs"],
        4
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn error_codes_decide_about_retries_and_a_rejected_deletion_fails_a_prune() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, root) = (Cluster::one(&[]), s3.url(SECRET));
    Clients::of(&cluster).await.commit(&[("key", Some("1"))]).await;
    let mut faults = vec![Fault::Code(403, "RequestTimeTooSkewed"), Fault::Code(400, "RequestTimeout")];
    s3.set_policy(move |request| if is_data_upload(request) { faults.pop() } else { None });
    for name in ["/one/old?", "/one/new?"] {
        must_succeed(&cluster, &["backup", "create", "--to", &root.replace("/one?", name)]);
    }

    // This one would otherwise be read as an empty listing.
    let mut fault = Some(Fault::Code(200, "InternalError"));
    s3.set_policy(move |request| fault.take_if(|_| request.contains("list-type")));
    assert_eq!(column(&cluster, &["backup", "list", &root], "state"), ["complete"; 2]);

    let prune = ["backup", "prune", &root, "--keep", "0", "--yes"];
    s3.set_policy(|request| request.starts_with("POST").then_some(Fault::Code(403, "AccessDenied")));
    must_fail(&cluster, &prune, 2, "cannot delete from s3://bucket/one/old");
    s3.set_policy(|_| None);
    assert_eq!(column(&cluster, &prune, "reason"), ["old", "latest"]);
    assert!(files(s3.root.at("bucket/one/old"), "").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn expired_credentials_are_renewed_or_end_the_follower() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, url) = (Cluster::one(&[]), s3.url(SECRET));
    let clients = Clients::of(&cluster).await;
    clients.commit(&[("key", Some("1"))]).await;

    // The command and the store each assume the role once. Uploads succeed only after the store has done so again.
    let mut roles = 0;
    s3.set_policy(move |request| {
        if request.starts_with("POST / ") {
            roles += 1;
            return Some(Fault::AssumedRole);
        }
        (is_data_upload(request) && roles < 3).then_some(EXPIRED)
    });
    let with_role = url.replace("/one?", "/two?") + "&role-arn=arn:aws:iam::1:role/backup";
    must_succeed(&cluster, &["backup", "create", "--to", &with_role]);

    // Only the store notices, when it writes the follower's full backup.
    s3.set_policy(|request| is_data_upload(request).then_some(EXPIRED));
    let follow = ["backup", "follow", "--to", &url, "--txn", "--interval", "200ms"];
    must_fail(&cluster, &follow, 2, "credentials have expired");

    s3.set_policy(|_| None);
    let mut follower = Background::ctl(&cluster, &follow);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    s3.set_policy(|_| Some(EXPIRED));
    wait_until("the follower to exit", async || follower.0.try_wait().unwrap().is_some()).await;
    assert_eq!(follower.0.wait().unwrap().code(), Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn the_tables_of_br_get_its_acl() {
    let Some(s3) = S3::start().await else { return };
    let cluster = Cluster::one(&[]);
    let clients = Clients::of(&cluster).await;
    clients.commit(&[("key", Some("1"))]).await;
    s3.set_policy(|request| (!request.contains("x-amz-acl: private")).then_some(Fault::Forbidden));
    let backend = Backend::S3(proto::backup::S3 {
        endpoint: format!("http://{}", s3.proxy),
        bucket: "bucket".into(),
        access_key: ACCESS_KEY.into(),
        secret_access_key: SECRET.into(),
        acl: "private".into(),
        profile: "resolved-by-br".into(),
        ..Default::default()
    });
    let pd = clients.txn.pd();
    let request = BackupRequest {
        cluster_id: pd.cluster_id(),
        end_version: pd.timestamp().await.unwrap().0,
        storage_backend: Some(StorageBackend {
            backend: Some(backend),
            encrypted: None,
        }),
        ..BackupRequest::default()
    };
    let address = pd.stores(true).await.unwrap().remove(0).address;
    let channel = pd.dialer().connect_lazy(pd.dialer().endpoint(&address).unwrap());
    let responses = BackupClient::new(channel).backup(request).await.unwrap();
    let response = responses.into_inner().message().await.unwrap().unwrap();
    assert!(response.error.is_none() && !response.files.is_empty(), "{response:?}");
}

#[test]
fn errors_name_their_cause_and_no_credentials() {
    let closed = format!("127.0.0.1:{}", testkit::free_port());
    let url = format!("s3://bucket/one?endpoint=http://{closed}&access-key={ACCESS_KEY}&secret-access-key={SECRET}");
    for (args, expected) in [
        (&["backup", "list", &url][..], "refused"),
        (&["backup", "create", &url], "unexpected argument"),
        (&["data", "import", &url], "cannot read"),
    ] {
        let mut command = Command::new(test_cluster::ferrite());
        let output = command
            .env_clear()
            .args(["ctl", "--pd-addr", &closed])
            .args(args)
            .output()
            .unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(message.contains(expected) && !message.contains(SECRET), "{message}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_base_at_another_service_is_rejected() {
    let (Some(old), Some(new)) = (S3::start().await, S3::start().await) else {
        return;
    };
    let (cluster, base) = (Cluster::one(&[]), old.url(SECRET));
    Clients::of(&cluster).await.put_both("key", "1").await;
    must_succeed(&cluster, &["backup", "create", "--to", &base]);
    let increment = new.url(SECRET).replace("/one?", "/two?");
    must_fail(
        &cluster,
        &["backup", "create", "--to", &increment, "--base", &base],
        2,
        "same service",
    );
}

fn is_data_upload(request: &str) -> bool {
    request.starts_with("PUT") && request.contains(".data")
}

pub async fn loaded_cluster() -> Cluster {
    load(Cluster::one(&[])).await
}

async fn load(cluster: Cluster) -> Cluster {
    let clients = Clients::of(&cluster).await;
    for n in 0..REGIONS {
        clients.split(&n.to_string()).await;
        clients.put_both(&format!("{n}key"), &"value".repeat(1 + 30 * n)).await;
    }
    cluster
}

pub async fn must_be_equal(source: &Cluster, target: &Cluster) {
    let (source, target) = (Clients::of(source).await, Clients::of(target).await);
    assert_eq!(source.raw_pairs().await, target.raw_pairs().await);
    assert_eq!(source.txn_pairs().await, target.txn_pairs().await);
}

impl S3 {
    pub async fn start() -> Option<S3> {
        let rclone = std::env::var_os("FERRITE_TEST_RCLONE")
            .filter(|path| Path::new(path).exists())
            .unwrap_or("rclone".into());
        let help = Command::new(&rclone).args(["serve", "s3", "--help"]).output();
        if !help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--auth-key")) {
            testkit::skip_missing("rclone with `serve s3`");
            return None;
        }
        let (root, address) = (Backups::new(), SocketAddr::from(([127, 0, 0, 1], testkit::free_port())));
        std::fs::create_dir(root.at("bucket")).unwrap();
        let mut command = Command::new(rclone);
        command.args([
            "serve",
            "s3",
            &root.at(""),
            "--quiet",
            "--config",
            "",
            "--addr",
            &address.to_string(),
        ]);
        let _server = Background(command.arg(format!("--auth-key={ACCESS_KEY},{SECRET}")).spawn().unwrap());
        wait_until("rclone", async || TcpStream::connect(address).await.is_ok()).await;

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let s3 = S3 {
            _server,
            root,
            proxy: listener.local_addr().unwrap(),
            policy: Arc::new(Mutex::new(Box::new(|_| None))),
        };
        let policy = s3.policy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(BufReader::new(client), address, policy.clone()));
            }
        });
        Some(s3)
    }

    pub fn url(&self, secret: &str) -> String {
        format!(
            "s3://bucket/one?endpoint=http://{}&access-key={ACCESS_KEY}&secret-access-key={secret}",
            self.proxy
        )
    }

    pub fn set_policy(&self, policy: impl FnMut(&str) -> Option<Fault> + Send + 'static) {
        *self.policy.lock().unwrap() = Box::new(policy);
    }

    pub fn fail_data_requests_after(&self, allowed: usize, fault: Fault) {
        let mut count = 0..;
        self.set_policy(move |request| (request.contains(".data") && count.next() >= Some(allowed)).then_some(fault));
    }
}

/// Serves one request.
async fn relay(mut client: BufReader<TcpStream>, server: SocketAddr, policy: Arc<Mutex<Policy>>) -> std::io::Result<()> {
    let mut head = String::new();
    while client.read_line(&mut head).await? > "\r\n".len() {}
    let Some((request, headers)) = head.split_once("\r\n") else {
        return Ok(());
    };
    let length = headers
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body).await?;
    let status = |code| format!("HTTP/1.1 {code} Injected\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    let fault = policy.lock().unwrap()(&head);
    match fault {
        Some(Fault::Unavailable) => return client.write_all(status(503).as_bytes()).await,
        Some(Fault::Forbidden) => return client.write_all(status(403).as_bytes()).await,
        Some(Fault::Code(status, code)) => {
            let xml = format!("<Error><Code>{code}</Code></Error>");
            let response = format!(
                "HTTP/1.1 {status} Injected\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{xml}",
                xml.len()
            );
            return client.write_all(response.as_bytes()).await;
        }
        Some(Fault::AssumedRole) => {
            let keys = format!("<AccessKeyId>{ACCESS_KEY}</AccessKeyId><SecretAccessKey>{SECRET}</SecretAccessKey>");
            let xml = format!("<Credentials>{keys}<SessionToken>token</SessionToken></Credentials>");
            let response = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{xml}",
                xml.len()
            );
            return client.write_all(response.as_bytes()).await;
        }
        Some(Fault::Hold) => return client.read_u8().await.map(drop),
        Some(Fault::Slow) => tokio::time::sleep(Duration::from_millis(300)).await,
        Some(Fault::Cut) | None => {}
    }
    let (mut server, mut response) = (TcpStream::connect(server).await?, Vec::new());
    server
        .write_all(&[format!("{request}\r\nconnection: close\r\n{headers}").into_bytes(), body].concat())
        .await?;
    server.read_to_end(&mut response).await?;
    let lost = if fault == Some(Fault::Cut) { 5 } else { 0 };
    client.write_all(&response[..response.len() - lost]).await
}
