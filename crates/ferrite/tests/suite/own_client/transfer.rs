//! `ferrite ctl data import`, `export` and `migrate`.

mod files;

use std::process::Output;

use base::Ts;
use recovery::breaks::{self, Cause};
use recovery::{Connections, Selection};
use serde_json::Value;
use tempfile::TempDir;
use test_cluster::{Cluster, TIMEOUT, rows};

/// A server, and a working directory for `ctl`.
struct Site {
    cluster: Cluster,
    dir: TempDir,
}

impl Site {
    fn start(api: &str, config: &str) -> Site {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        std::fs::write(&path, config).unwrap();
        let cluster = Cluster::one(&["--api-version", api, "--config", path.to_str().unwrap()]);
        Site { cluster, dir }
    }

    fn address(&self) -> String {
        self.cluster.endpoints().join(",")
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn run(&self, line: &str, input: &str, code: i32) -> Output {
        let ctl = self.cluster.new_ctl().timeout("30s").line("--json").dir(self.dir.path());
        ctl.args(line.split_whitespace()).input(input).must_exit(code)
    }

    fn must(&self, line: &str) -> Vec<Value> {
        rows(&self.run(line, "", 0))
    }

    fn must_fail(&self, line: &str, code: i32, expected: &str) {
        let message = String::from_utf8(self.run(line, "", code).stderr).unwrap();
        assert!(message.contains(expected), "{line}: {message}");
    }

    /// Advances GC as far as service safe points allow.
    async fn advance_gc(&self) -> Ts {
        let pd = client::Pd::connect(&self.cluster.endpoints(), TIMEOUT).await.unwrap();
        pd.update_gc_safe_point(pd.timestamp().await.unwrap()).await.unwrap()
    }
}

/// The time until an exported record expires, to the nearest hour.
fn hours_left(record: &Value) -> Option<i64> {
    let expires_at: jiff::Timestamp = record["expires_at"].as_str()?.parse().unwrap();
    Some((expires_at.duration_since(jiff::Timestamp::now()).as_mins() + 30) / 60)
}

/// A CSV file with 600 keys that fill more than one chunk of a migration.
fn large_csv() -> String {
    let rows = (0..600).map(|number| format!("k{number:03},{number:08000}\n"));
    format!("key,value\n{}", rows.collect::<String>())
}

#[test]
fn files_round_trip_with_binary_data_and_ttls() {
    let site = Site::start("v2", "");
    let input = "Key;Value;TTL;Encoding\r\na;007;1h\r\nb;=1+1\r\nc;\r\nff00;800d0a;2h;hex\r\n";
    assert_eq!(rows(&site.run("data import - --keyspace 1", input, 0))[0]["pairs"], 4);
    for (keyspace, file) in [(2, "out.csv"), (3, "out.jsonl")] {
        assert_eq!(site.must(&format!("data export {file} --keyspace 1"))[0]["pairs"], 4);
        site.must(&format!("data import {file} --keyspace {keyspace}"));
        let pairs = site.must(&format!("scan --escaped --keyspace {keyspace}"));
        assert_eq!(
            Vec::from_iter(pairs.iter().map(|pair| &pair["value"])),
            ["007", "=1+1", "", r"\x80\r\n"]
        );
        let records = site.must(&format!("data export --keyspace {keyspace}"));
        assert_eq!(Vec::from_iter(records.iter().map(hours_left)), [Some(1), None, None, Some(2)]);
    }
    site.must_fail("data export out.csv --keyspace 1", 2, "pass --yes");
    site.must_fail("data export out.csv --yes", 2, "API V2 requires a keyspace");
    assert_eq!(
        site.must("data import out.csv --dry-run")[0]["pairs"],
        4,
        "a failed export keeps the old file"
    );
}

#[test]
fn import_validates_first_and_the_last_value_wins() {
    let site = Site::start("v1", "raft.entry-max = \"1MiB\"");
    // An import has larger chunks. What follows these rows is in the second one.
    let large_csv = || large_csv() + &format!("k000,{}\n", "x".repeat(1_000_000)).repeat(12);
    site.write("large.csv", &format!("{}z,{}\n", large_csv(), "x".repeat(1 << 20)));
    site.write("bad.csv", &(large_csv() + "z,1,5\n"));
    site.write("ttl.csv", "key,value,ttl\na,1\nb,2,1h\n");
    site.write("good.csv", &(large_csv() + "k000,last\nk599,last\n"));
    site.must_fail("data import ttl.csv --raw", 2, "ttl.csv: line 3");
    for mode in ["--raw", "--txn"] {
        site.must_fail(&format!("data import bad.csv {mode}"), 2, "bad.csv: line 614");
        site.must_fail(
            &format!("data import large.csv {mode}"),
            2,
            "line 614: the value has 1048576 bytes",
        );
        assert!(site.must(&format!("data export {mode}")).is_empty());
        site.must(&format!("data import good.csv {mode}"));
        let records = site.must(&format!("data export {mode}"));
        assert_eq!(records.len(), 600);
        assert_eq!([&records[0]["value"], &records[599]["value"]], ["last"; 2]);
    }
    // Transactional keys have a TTL on every API version.
    site.must("data import ttl.csv --txn");
    let records = site.must("data export --txn");
    assert_eq!(Vec::from_iter(records[..2].iter().map(hours_left)), [None, Some(1)]);
}

#[test]
fn an_expired_row_replaces_earlier_values_with_none() {
    let site = Site::start("v2", "");
    for kind in ["--txn", "--raw"] {
        site.must(&format!("put existing 1 {kind} --keyspace 1"));
        let rows = "existing,2,1\nrepeated,1,\nrepeated,2,1\nrenewed,1,1\nrenewed,2,\n";
        site.run(
            &format!("data import - {kind} --keyspace 1"),
            &format!("key,value,expires_at\n{rows}"),
            0,
        );
        let pairs = site.must(&format!("scan {kind} --keyspace 1"));
        let found = Vec::from_iter(pairs.iter().map(|pair| [&pair["key"], &pair["value"]]));
        assert_eq!(found, [["renewed", "2"]]);
    }
}

#[test]
fn migrate_keeps_ttls_and_reports_differences() {
    let (source, target) = (Site::start("v1ttl", "pd.split-keys = [\"b\"]"), Site::start("v2", ""));
    source.run("data import -", "key,value,ttl\na,1,1h\nb,2\nc,3\n", 0);
    source.must_fail(&format!("data migrate --from {}", source.address()), 2, "are the same");
    let nothing = format!("data migrate --from {} --keyspace 5 --prefix x", source.address());
    target.must_fail(&nothing, 2, "the source has no data");
    target.must(&format!("{nothing} --allow-empty"));
    let migrate = format!("data migrate --from {} --keyspace 5 --end c", source.address());
    let summary = &target.must(&migrate)[0];
    assert_eq!([&summary["source_pairs"], &summary["target_pairs"]], [2, 2]);
    assert_eq!(summary["source_checksum"].as_str().unwrap(), summary["target_checksum"]);
    let records = target.must("data export --keyspace 5");
    assert_eq!(Vec::from_iter(records.iter().map(hours_left)), [Some(1), None]);

    target.must_fail(&migrate, 2, "pass --yes");
    target.must("put --raw aa extra --keyspace 5");
    target.must_fail(&format!("{migrate} --yes"), 1, "key \"aa\" exists only in the target");

    target.run("data import - --txn --keyspace 5", "key,value\nt,1\n", 0);
    target.must(&format!(
        "data migrate --txn --from {} --from-keyspace 5 --keyspace 6",
        target.address()
    ));
    assert_eq!(target.must("data export --txn --keyspace 6")[0]["key"], "t");
}

#[test]
fn export_and_migrate_cover_both_kinds_of_keys() {
    let (source, target, copy) = (Site::start("v1", ""), Site::start("v1", ""), Site::start("v1", ""));
    for line in ["put a txn", "put --raw a raw", "put --raw b raw"] {
        source.must(line);
    }
    let summaries = target.must(&format!("data migrate --from {}", source.address()));
    assert_eq!(
        Vec::from_iter(summaries.iter().map(|summary| &summary["target_pairs"])),
        [1, 2]
    );
    let exported = String::from_utf8(source.run("data export --format csv", "", 0).stdout).unwrap();
    copy.run("data import -", &exported, 0);
    for site in [target, copy] {
        let values = |line| Vec::from_iter(site.must(line).into_iter().map(|mut pair| pair["value"].take()));
        assert_eq!(values("scan"), ["txn"]);
        assert_eq!(values("scan --raw"), ["raw", "raw"]);
    }
}

#[tokio::test]
async fn migrate_resumes_at_its_snapshot_and_compares_with_the_current_source() {
    // The target rejects the last value, which interrupts the migration in its second chunk.
    let (source, mut target) = (Site::start("v1", ""), Site::start("v1", "raft.entry-max = \"1MiB\""));
    source.run(
        "data import - --txn",
        &format!("{}y,old\nz,{}\n", large_csv(), "x".repeat(2 << 20)),
        0,
    );
    let migrate = format!("data migrate --txn --from {}", source.address());
    target.must_fail(&migrate, 2, "run the same command to resume");
    target.must_fail(&format!("{migrate} --prefix k"), 2, "other clusters or options");
    let path = target.dir.path().join("ferrite-migrate.json");
    let checkpoint = std::fs::read_to_string(&path).unwrap();

    source.run("data import - --txn", "key,value\ny,new\n", 0);
    let held = source.advance_gc().await;
    target.write("config.toml", "");
    target.cluster.nodes[0].kill();
    target.cluster.start_all();
    assert_eq!(target.must("job")[0]["state"], "unfinished");
    target.must_fail("data export", 2, "is unfinished");
    let summary = rows(&target.run(&migrate, "", 1)).remove(0);
    assert_eq!(summary["differences"], 1);
    assert_eq!(summary["snapshot_ts"], held.0);
    assert!(
        summary["resumed"] == true && summary["pairs"].as_u64().unwrap() < 100,
        "{summary}"
    );
    assert_eq!(summary["target_pairs"], 602);
    assert_eq!(target.must("get y")[0]["value"], "old");
    assert!(!path.exists());
    target.must(&format!("{migrate} --yes"));
    assert_eq!(target.must("job")[0]["state"], "succeeded");

    std::fs::write(&path, &checkpoint).unwrap();
    let pd = client::Pd::connect(&source.cluster.endpoints(), TIMEOUT).await.unwrap();
    let (spans, now) = (
        [Selection::client_span(None, &(..).into(), true)],
        pd.timestamp().await.unwrap(),
    );
    breaks::record(&Connections::new(&pd), &spans, Cause::Restore, now)
        .await
        .unwrap();
    target.must_fail(&migrate, 2, "cannot resume at its snapshot");

    assert!(source.advance_gc().await > held, "the safe point is released");
    std::fs::write(&path, checkpoint).unwrap();
    target.must_fail(&migrate, 2, "past the snapshot");
}
