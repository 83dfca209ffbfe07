//! The format of the case files.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::TimeSpan;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    case: Vec<Case>,
}

/// The API that a runner tests.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum Api {
    /// `open` and the raw client of a language that uses the Rust client.
    Native,
    /// Python's blocking `open`, whose calls cannot be cancelled.
    Blocking,
    /// Go's `Open`, which uses the HTTP API.
    Http,
}

/// A sequence of steps.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Case {
    pub name: String,
    /// What the case checks. It is printed on failure.
    pub shows: String,
    /// Whether it needs only what the HTTP API has: no raw keys and no pessimistic locks.
    #[serde(default)]
    http: bool,
    /// The APIs that run it, instead of those that `http` selects.
    apis: Option<Vec<Api>>,
    pub steps: Vec<Step>,
}

/// An operation, a wait, a fault, or a sleep. Exactly one of `do`, `await`, `race`, `waiters`, `fault` and `sleep` is set.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Step {
    /// An operation of [`crate::protocol`].
    pub r#do: Option<String>,
    /// Waits for an operation that was started with `start`.
    pub r#await: Option<String>,
    /// Waits for the first of two started operations. From then on, `first` and `second` stand for their names, also as the names
    /// of handles and savepoints.
    pub race: Option<[String; 2]>,
    /// Waits until this many lock requests for `key` are queued in the stores.
    pub waiters: Option<usize>,
    /// Injects or heals a fault; see `Cluster::fault`.
    pub fault: Option<String>,
    /// Runs the operation in the background under this name.
    pub start: Option<String>,
    /// A pause, for the duration of a fault or to show that something does not happen.
    pub sleep: Option<TimeSpan>,
    /// Cancels the operation of this name.
    pub call: Option<String>,
    /// The APIs that run this step, if not all of its case. Only the native ones run raw operations.
    apis: Option<Vec<Api>>,

    pub on: Option<String>,
    pub r#as: Option<String>,
    pub options: Option<String>,
    /// A key such as `(user,7)` is a tuple of text and integers.
    pub key: Option<String>,
    pub value: Option<String>,
    /// Replaces `value` with a generated value of this size.
    pub value_bytes: Option<usize>,
    pub keys: Option<Vec<String>>,
    pub pairs: Option<Vec<(String, String)>>,
    /// Replaces `pairs` with generated pairs of the form `prefix00000 = value`.
    pub pairs_numbered: Option<Numbered>,
    pub start_key: Option<String>,
    /// If absent, the range includes all remaining keys of the case.
    pub end_key: Option<String>,
    pub expected: Option<String>,
    pub new: Option<String>,
    pub limit: Option<u64>,
    pub reverse: Option<bool>,
    pub keys_only: Option<bool>,
    pub stop: Option<u64>,
    pub leave: Option<u64>,
    pub deadline_ms: Option<u64>,
    pub ttl_ms: Option<u64>,
    /// A number, or the name of a saved one with `+n` or `-n`.
    pub ts: Option<String>,
    pub savepoint: Option<String>,
    /// The replicas that serve a snapshot.
    pub read_from: Option<String>,
    /// Watches or scans this prefix instead of a range.
    pub prefix: Option<String>,
    /// In milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    /// The name of a saved checkpoint, or else its text.
    pub after: Option<String>,
    pub lease: Option<String>,
    /// Each is `exists a`, `absent a`, `value a=1`, `at_least a=1`, `at_most a=1` or `commit_ts a=NUMBER`, as in `ts`.
    pub checks: Option<Vec<String>>,
    /// Each is `put a=1`, `delete a`, `add a=1`, `min a=1` or `max a=1`, and may end with `ttl_ms=N` or `expires_at=N`.
    /// `keep a=1` is a put that keeps the TTL.
    pub mutations: Option<Vec<String>>,
    pub conflicts: Option<u64>,
    pub then: Option<String>,
    /// The name of a saved token, or else its text.
    pub token: Option<String>,

    /// Each is `a=1`, and may continue with `commit_ts=NUMBER`, and with `expires_at=N` or the approximate `ttl_ms=N`.
    pub gives_entries: Option<Vec<String>>,
    pub gives_counters: Option<Vec<i64>>,
    /// The returned number must exceed this one, which is given as in `ts`.
    pub gives_above: Option<String>,
    /// A saved commit timestamp, and the milliseconds from it to the returned expiry.
    pub gives_expiry: Option<(String, u64)>,
    /// The index of the check that must fail. Without it, a batch must commit.
    pub fails_check: Option<u64>,
    /// The name of a saved outcome. If that was a rollback, the step expects no value instead of `gives`.
    pub if_committed: Option<String>,
    /// The changes that a watch must deliver next, in the form of [`crate::changes`]. The step reads as many batches as needed.
    pub gives_changes: Option<Vec<String>>,
    /// The expected value or pairs, or `false` for no value.
    pub gives: Option<ExpectedValue>,
    /// A line that the returned text must contain.
    pub gives_line: Option<String>,
    /// The expected number of pairs, or the expected count.
    pub gives_count: Option<usize>,
    /// The expected error class.
    pub fails: Option<ExpectedError>,
    /// The expected error code.
    pub reason: Option<String>,
    pub retryable: Option<bool>,
    pub swapped: Option<bool>,
    pub ttl: Option<Lifetime>,
    /// Saves the returned number, checkpoint, outcome or token under this name.
    pub save: Option<String>,
    /// The timeout for the response.
    pub within: Option<TimeSpan>,
    /// Repeats the operation until it meets the expectation or `within` expires. Use it to wait for background work.
    #[serde(default)]
    pub until: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Numbered {
    pub prefix: String,
    pub count: usize,
    pub value: String,
}

/// An expected result.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum ExpectedValue {
    /// Always `false`: no value.
    Nothing(#[expect(dead_code, reason = "the variant says it all")] bool),
    Value(String),
    /// The generated value of this size.
    Bytes(usize),
    Pairs(Vec<(String, String)>),
}

/// The acceptable error classes.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum ExpectedError {
    One(String),
    Any(Vec<String>),
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum Lifetime {
    Word(String),
    /// A positive number of seconds up to this limit.
    AtMost(u64),
}

impl Case {
    pub fn applies_to(&self, api: Api) -> bool {
        match (&self.apis, api) {
            (Some(apis), _) => apis.contains(&api),
            (None, Api::Native) => true,
            (None, Api::Blocking) => self.http || !self.steps.iter().any(|step| step.is_raw() || step.call.is_some()),
            (None, Api::Http) => self.http,
        }
    }
}

impl Step {
    pub fn timeout(&self) -> Duration {
        self.within.map_or(Duration::from_secs(30), |within| within.0)
    }

    pub fn applies_to(&self, api: Api) -> bool {
        self.apis
            .as_ref()
            .map_or(!self.is_raw() || api == Api::Native, |apis| apis.contains(&api))
    }

    fn is_raw(&self) -> bool {
        self.r#do.as_ref().is_some_and(|operation| operation.starts_with("raw."))
    }

    fn check(&self) -> Result<()> {
        let kinds = [
            self.r#do.is_some(),
            self.r#await.is_some(),
            self.race.is_some(),
            self.waiters.is_some(),
            self.fault.is_some(),
            self.sleep.is_some(),
        ];
        if kinds.iter().filter(|kind| **kind).count() != 1 {
            bail!("expected one of do, await, race, waiters, fault, sleep in {self:?}");
        }
        if self.until && self.start.is_some() {
            bail!("a step cannot have both `start` and `until`: {self:?}");
        }
        Ok(())
    }
}

/// Loads the cases of all files in `folder`, in the order of the file names.
pub fn load(folder: &Path) -> Result<Vec<Case>> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))?;
    let mut paths = Vec::new();
    for entry in entries {
        paths.push(entry?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "toml"));
    paths.sort();
    let mut cases: Vec<Case> = Vec::new();
    let mut names = BTreeMap::new();
    for path in paths {
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let file: File = toml::from_str(&text).with_context(|| format!("cases of {}", path.display()))?;
        for case in file.case {
            for step in &case.steps {
                step.check()
                    .with_context(|| format!("case {} of {}", case.name, path.display()))?;
            }
            if let Some(other) = names.insert(case.name.clone(), path.clone()) {
                bail!("case {} is in {} and in {}", case.name, other.display(), path.display());
            }
            cases.push(case);
        }
    }
    Ok(cases)
}
