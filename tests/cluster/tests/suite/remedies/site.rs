//! [`Site`]: the cluster of a case, the operator's view of it, and the writes that it has acknowledged.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use dashboard::{Condition, Health, Reason, Verdict};
use tempfile::TempDir;
use test_cluster::{Cluster, Launch, Part, Wait};

/// A passing case never waits this long.
const TIMEOUT: Duration = Duration::from_secs(150);
/// Most polls start a process, and the status changes only once per second.
const POLL_PAUSE_MS: u64 = 400;
/// The flags that select raw and transactional keys.
const KINDS: [&[&str]; 2] = [&["--raw"], &["--txn"]];

/// Nodes that each run a PD member and a store, as in the deployment guide, with short timers.
pub struct Site {
    pub cluster: Cluster,
    /// The longest wait of each method.
    pub timeout: Duration,
    /// While a case waits, a node that exits by itself is started again, as systemd does.
    pub is_supervised: bool,
    dir: TempDir,
    /// The flags that select the keyspace of the site's own writes.
    keyspace: &'static [&'static str],
    writes: usize,
    /// Each is a raw and a transactional key, and its own value.
    acknowledged: BTreeSet<String>,
    reported: BTreeSet<Condition>,
}

#[must_use]
pub enum Outcome {
    Resolved(BTreeSet<Condition>),
    /// The machine lacks a capability, and `testkit` has recorded the skip.
    Skipped,
}

impl Outcome {
    pub fn must_cover(self, declared: &[Condition]) {
        if let Outcome::Resolved(resolved) = self {
            let missing = Vec::from_iter(declared.iter().filter(|condition| !resolved.contains(condition)));
            assert!(missing.is_empty(), "the case never waited for {missing:?}");
        }
    }
}

impl Site {
    /// Starts three nodes with the TOML text `config`. See [`Site::boot`].
    pub fn start(config: &str) -> Site {
        let mut site = Site::stopped(config, |_, _| {});
        site.boot();
        site
    }

    /// Prepares three nodes. `adjust` can add arguments or a wrapper, and gets [`Site::dir`].
    pub fn stopped(config: &str, adjust: impl FnOnce(&mut Launch, &Path)) -> Site {
        Site::with_parts(&[Part::Both; 3], config, adjust)
    }

    /// Like [`Site::stopped`], for a condition that the usual layout cannot have.
    pub fn with_parts(parts: &[Part], config: &str, adjust: impl FnOnce(&mut Launch, &Path)) -> Site {
        let dir = TempDir::with_prefix("ferrite-remedy").expect("a temporary directory");
        let (mut launch, file) = (Launch::for_tests(&[]), dir.path().join("ferrite.toml"));
        std::fs::write(&file, config).expect("write the configuration");
        (launch.config, launch.has_short_timings, launch.timeout) = (Some(file.into()), true, TIMEOUT);
        adjust(&mut launch, dir.path());
        let is_v2 = launch.args.iter().any(|arg| arg == "v2");
        Site {
            cluster: launch.stopped(parts).expect("prepare the nodes"),
            timeout: TIMEOUT,
            is_supervised: false,
            dir,
            keyspace: if is_v2 { &["--keyspace", "0"] } else { &[] },
            writes: 0,
            acknowledged: BTreeSet::new(),
            reported: BTreeSet::new(),
        }
    }

    /// Starts all nodes, waits until each has a replica of every region, and writes.
    pub fn boot(&mut self) {
        self.cluster.start_all();
        self.cluster.must_be_replicated();
        self.write();
    }

    /// Stops a node gracefully, and starts it with `args` added for this run.
    pub fn restart(&mut self, node: usize, args: &[&str]) {
        let node = &mut self.cluster.nodes[node];
        node.stop();
        node.try_start_with(args).expect("start the node");
        node.must_be_ready();
    }

    /// Follows the manual's steps for a lost disk, on a node that ran the store `store`.
    pub fn replace_disk(&mut self, node: usize, store: u64) {
        self.cluster.nodes[node].kill();
        self.retry(&["store", "remove", &store.to_string(), "--yes"]);
        self.cluster.nodes[node].wipe();
        self.cluster.nodes[node].start();
    }

    /// Returns a client of API V1 and its runtime, for what `ferrite ctl` cannot do.
    pub fn connect(&self) -> (tokio::runtime::Runtime, client::TxnClient) {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let client = runtime.block_on(cluster_tests::connect_ferrite(&self.cluster.endpoints(), &client::Api::V1));
        (runtime, client)
    }

    /// Returns a directory for the case's own files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the configuration file that the nodes share.
    pub fn config(&self) -> PathBuf {
        self.dir().join("ferrite.toml")
    }

    /// Writes a new raw and transactional key that starts with `remedy/`, until both are acknowledged. Returns the key.
    #[track_caller]
    pub fn write(&mut self) -> String {
        self.writes += 1;
        let key = format!("remedy/{:04}", self.writes);
        for kind in KINDS {
            self.retry(&[&["put", &key, &key], kind, self.keyspace].concat());
        }
        self.acknowledged.insert(key.clone());
        key
    }

    /// [`Site::retry`] cannot do this, because an attempt that timed out may have taken the name.
    #[track_caller]
    pub fn create_keyspace(&mut self, name: &str) {
        self.until("the keyspace exists", |site| {
            let is_created = site.cluster.ctl(&["keyspace", "create", name]).status.success();
            (is_created || site.cluster.ctl_json(&["keyspace"]).iter().any(|row| row["name"] == name)).then_some(())
        });
    }

    /// Stops requiring a key of [`Site::write`], because a command has announced its loss.
    pub fn give_up(&mut self, key: &str) {
        assert!(self.acknowledged.remove(key), "{key} was never acknowledged");
    }

    /// Runs `ferrite ctl`, which must succeed. Returns its output, followed by its diagnostics.
    #[track_caller]
    pub fn ctl(&self, args: &[&str]) -> String {
        // There is no second attempt, so this one must outlast elections and a busy machine.
        printed(&self.cluster.new_ctl().timeout("60s").args(args).must_exit(0))
    }

    /// Like [`Site::ctl`], but repeats the command until it succeeds.
    #[track_caller]
    pub fn retry(&self, args: &[&str]) -> String {
        let mut text = String::new();
        let found = self.wait().poll(|| {
            let output = self.cluster.ctl(args);
            text = printed(&output);
            output.status.success().then_some(())
        });
        assert!(found.is_some(), "{args:?} keeps failing: {text}{:#?}", self.health());
        text
    }

    /// Returns what `ferrite ctl status` reports, or else a status port, which needs no PD member.
    pub fn health(&self) -> Option<Health> {
        let status = self.cluster.ctl_json(&["status", "--timeout", "2s"]).pop().or_else(|| {
            let page = self.cluster.nodes.iter().find_map(|node| node.page("/status").ok())?;
            Some(serde_json::from_str::<serde_json::Value>(&page).expect("JSON")["health"].take())
                .filter(|health| !health.is_null())
        });
        status.map(|status| serde_json::from_value(status).expect("a verdict and its reasons"))
    }

    /// Polls until `poll` returns a value. `what` completes the sentence "waited until".
    #[track_caller]
    pub fn until<T>(&mut self, what: &str, mut poll: impl FnMut(&mut Site) -> Option<T>) -> T {
        let found = self.wait().poll(|| {
            for node in self.cluster.nodes.iter_mut().filter(|_| self.is_supervised) {
                if node.try_wait().is_ok_and(|exit| exit.is_some()) {
                    node.start();
                }
            }
            poll(self)
        });
        let Some(value) = found else {
            panic!("gave up waiting until {what}: {:#?}", self.health());
        };
        value
    }

    /// Returns the reason if the status reports `condition`, and recommends `advice`: the words that the case then follows.
    pub fn reason(&mut self, condition: Condition, advice: &str) -> Option<Reason> {
        let is_it = |reason: &Reason| reason.is(condition) && reason.action.contains(advice);
        let reason = self.health()?.reasons.into_iter().find(is_it)?;
        self.reported.insert(condition);
        Some(reason)
    }

    /// Waits until there is a [`Site::reason`].
    #[track_caller]
    pub fn must_report(&mut self, condition: Condition, advice: &str) -> Reason {
        let what = format!("the status reports {condition:?} and recommends {advice:?}");
        self.until(&what, |site| site.reason(condition, advice))
    }

    /// Runs the command that `reason` quotes and that starts with `ferrite ctl {start}`, with `more` arguments. It must succeed.
    #[track_caller]
    pub fn follow(&self, reason: &Reason, start: &str, more: &[&str]) -> String {
        let mut commands = reason
            .action
            .split('`')
            .filter_map(|quote| quote.strip_prefix("ferrite ctl "));
        let Some(command) = commands.find(|command| command.starts_with(start)) else {
            panic!("the status does not recommend `{start}`: {reason:?}");
        };
        self.ctl(&Vec::from_iter(command.split(' ').chain(more.iter().copied())))
    }

    /// Waits until the verdict is healthy, and no condition remains that the case has waited for, not even a notice.
    #[track_caller]
    pub fn must_be_healthy(&mut self) {
        self.until("the cluster is healthy", |site| {
            let health = site.health()?;
            let remains = |reason: &Reason| site.reported.iter().any(|condition| reason.is(*condition));
            (health.verdict == Verdict::Healthy && !health.reasons.iter().any(remains)).then_some(())
        });
    }

    /// Waits until every replica has caught up, and has the same data as the others.
    #[track_caller]
    pub fn must_have_equal_replicas(&self) {
        self.retry(&["region", "--compare", "--timeout", "20s"]);
    }

    /// Requires a healthy cluster that takes a new write, and has every acknowledged one in all replicas.
    #[track_caller]
    pub fn finish(mut self) -> Outcome {
        self.must_be_healthy();
        self.write();
        for kind in KINDS {
            let found = self.retry(&[&["scan", "--prefix", "remedy/", "--limit", "9999"], kind, self.keyspace].concat());
            let is_lost = |key: &&String| !found.contains(&format!("{key}\t{key}"));
            let lost = Vec::from_iter(self.acknowledged.iter().filter(is_lost));
            assert!(
                lost.is_empty(),
                "a scan {kind:?} lacks the acknowledged keys {lost:?}:\n{found}"
            );
        }
        self.must_have_equal_replicas();
        Outcome::Resolved(self.reported)
    }

    fn wait(&self) -> Wait {
        Wait::up_to(self.timeout).every_ms(POLL_PAUSE_MS)
    }
}

/// Returns a command's output, followed by its diagnostics.
pub fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}
