//! Backups on Azurite, Microsoft's emulator of Azure Blob Storage.

use tokio::net::TcpStream;

use super::follower::{CONTINUOUS_BACKUP, follow_log, must_catch_up, stop};
use super::s3::{loaded_cluster, must_be_equal};
use super::schedules::{ctl, words};
use super::*;

const ACCOUNTS: [&str; 2] = ["first", "second"];
/// In base 64.
const KEY: &str = "dGVzdC1rZXkh";
/// Creates the container `backups` of an account, with a request that is signed with its key.
const CREATE_CONTAINER: &str = r#"
const [port, account, key] = process.argv.slice(1);
const headers = { 'x-ms-date': new Date().toUTCString(), 'x-ms-version': '2023-11-03' };
const signed = `PUT${'\n'.repeat(12)}${Object.entries(headers).map(pair => pair.join(':')).join('\n')}`
  + `\n/${account}/${account}/backups\nrestype:container`;
const signature = require('crypto').createHmac('sha256', Buffer.from(key, 'base64')).update(signed).digest('base64');
headers.authorization = `SharedKey ${account}:${signature}`;
fetch(`http://127.0.0.1:${port}/${account}/backups?restype=container`, { method: 'PUT', headers })
  .then(response => process.exit(response.ok ? 0 : 1));
"#;

struct Azurite {
    _server: Background,
    port: u16,
}

impl Azurite {
    async fn start() -> Option<Azurite> {
        let Some(program) = std::env::var_os("FERRITE_TEST_AZURITE").filter(|path| Path::new(path).exists()) else {
            testkit::skip_missing("Azurite");
            return None;
        };
        let (port, mut command) = (testkit::free_port(), Command::new(program));
        command.args([
            "--inMemoryPersistence",
            "--disableTelemetry",
            "--silent",
            "--blobPort",
            &port.to_string(),
        ]);
        command.env("AZURITE_ACCOUNTS", ACCOUNTS.map(|name| format!("{name}:{KEY}")).join(";"));
        let _server = Background(command.stdout(Stdio::null()).spawn().unwrap());
        wait_until("Azurite", async || TcpStream::connect(("127.0.0.1", port)).await.is_ok()).await;
        for account in ACCOUNTS {
            let created = Command::new("node")
                .args(["-e", CREATE_CONTAINER, &port.to_string(), account, KEY])
                .status();
            assert!(created.unwrap().success());
        }
        Some(Azurite { _server, port })
    }

    fn url(&self, account: &str, path: &str) -> String {
        let endpoint = format!("http://127.0.0.1:{}/{account}", self.port);
        format!("azure://backups/{path}?endpoint={endpoint}&account-name={account}&account-key={KEY}")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn backups_and_logs_are_pruned_copied_to_another_account_and_restored() {
    let Some(azure) = Azurite::start().await else { return };
    let (source, target) = (loaded_cluster().await, Cluster::one(&[]));
    let (clients, [all, copy]) = (Clients::of(&source).await, ACCOUNTS.map(|account| azure.url(account, "all")));
    let [old, full, increment] = ["old", "full", "increment"].map(|name| azure.url("first", &format!("all/{name}")));
    ctl(&source, &format!("backup create --to {old}"));
    let follower = follow_log(&source, &all, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &clients, &clients).await;
    ctl(&source, &format!("backup create --to {full}"));
    let elsewhere = format!("backup create --to {} --base {full}", azure.url("second", "all/increment"));
    must_fail(&source, &words(&elsewhere), 2, "same service");
    ctl(&source, &format!("backup create --to {increment} --base {full}"));
    clients.put_both("logged", "1").await;
    assert_eq!(stop(follower), Some(0));

    ctl(&source, &format!("backup prune {all} --keep 0 --yes"));
    must_fail(&source, &["backup", "list", &old], 1, "no backups");
    ctl(&source, &format!("backup copy {all} --to {copy}"));
    ctl(&target, &format!("backup verify {copy}"));
    ctl(&target, &format!("restore --from {copy} --to-time latest"));
    must_be_equal(&source, &target).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_archived_backup_names_its_tier_and_can_be_pruned() {
    let Some(azure) = Azurite::start().await else { return };
    let cluster = loaded_cluster().await;
    let [all, old, new] = ["all", "all/old", "all/new"].map(|path| azure.url("first", path));
    ctl(&cluster, &format!("backup create --to {old}&access-tier=Archive"));
    ctl(&cluster, &format!("backup create --to {new}"));
    must_fail(&cluster, &["restore", "--from", &old, "--yes"], 2, "archive tier");
    ctl(&cluster, &format!("restore --from {all} --to-time latest --yes"));
    ctl(&cluster, &format!("backup prune {all} --keep 0 --yes"));
    must_fail(&cluster, &["backup", "list", &old], 1, "no backups");
}
