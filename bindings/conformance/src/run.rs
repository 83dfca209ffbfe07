//! Executes every case in all runners, one step at a time.

mod applications;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::MonoTime;
use client::tuple::{self, Element, Tuple};

use crate::case::{Api, Case, ExpectedError, ExpectedValue, Lifetime, Step, load};
use crate::cluster::Cluster;
use crate::link::Link;
use crate::protocol::{Line, hex, hex_pairs, unhex};
use crate::runner::Runner;
use crate::table::Table;

pub struct Setup {
    /// The `ferrite` binary.
    pub ferrite: PathBuf,
    /// The directory of the cases.
    pub cases: PathBuf,
    /// Each runner's API, language and command.
    pub runners: Vec<(Api, String, String)>,
    /// Runs only the cases whose name contains this text.
    pub only: Option<String>,
    /// Connects through a slow link, which pauses in the first call of each kind. This leaves out the cases that stop processes,
    /// because the link ends at the stores' entry ports.
    pub has_slow_link: bool,
    /// The binary that acts as a crashing client when run as `BINARY victim ENDPOINT KEYS`.
    pub victim: PathBuf,
}

/// A runner and its state in the current case.
struct Participant {
    runner: Runner,
    api: Api,
    endpoints: String,
    /// The prefix of all its keys in this case.
    prefix: String,
    saved: BTreeMap<String, u64>,
    tokens: BTreeMap<String, String>,
    started: BTreeMap<String, (u64, MonoTime)>,
    /// The names in the latest `race`, in the order of their responses.
    order: [String; 2],
    /// The checkpoint of each watch.
    checkpoints: BTreeMap<String, u64>,
    fault: Option<String>,
}

impl Participant {
    /// Replaces `first` and `second` after a race.
    fn resolve<'a>(&'a self, name: &'a str) -> &'a str {
        let position = ["first", "second"].iter().position(|alias| *alias == name);
        position
            .map(|index| &*self.order[index])
            .filter(|name| !name.is_empty())
            .unwrap_or(name)
    }

    fn take_started(&mut self, name: &str) -> Result<(u64, MonoTime)> {
        let name = self.resolve(name).to_owned();
        self.started
            .remove(&name)
            .with_context(|| format!("`{name}` was not started"))
    }

    fn race(&mut self, names: &[String; 2], timeout: Duration) -> Result<(u64, MonoTime)> {
        let id = |name: &String| Ok(self.started.get(name).with_context(|| format!("`{name}` was not started"))?.0);
        let ids: Vec<u64> = names.iter().map(id).collect::<Result<_>>()?;
        self.order = names.clone();
        self.order.rotate_left(self.runner.first_of(&ids, timeout)?);
        self.take_started("first")
    }
}

/// Runs the suite and prints the results. Returns whether everything passed.
pub fn run(setup: &Setup) -> Result<bool> {
    let mut cases = load(&setup.cases)?;
    if let Some(only) = &setup.only {
        cases.retain(|case| case.name.contains(only.as_str()));
    }
    cases.retain(|case| !setup.has_slow_link || !case.name.starts_with("fault-"));
    ensure!(!cases.is_empty(), "no case in {}", setup.cases.display());
    ensure!(!setup.runners.is_empty(), "no runner was given");
    let runners = &setup.runners;
    let begun = MonoTime::now();
    // In a case that spans regions, each language has keys on both sides of a region boundary.
    let spans = |case: &&Case| case.name.contains("spans-regions");
    let boundaries = cases
        .iter()
        .filter(spans)
        .flat_map(|case| runners.iter().map(|(_, language, _)| prefix(case, language) + "m"));
    let has_entry_ports = setup.has_slow_link || runners.iter().any(|(api, ..)| *api == Api::Http);
    let mut cluster = Cluster::start_with(&setup.ferrite, &Vec::from_iter(boundaries), has_entry_ports)?;
    cluster.keep_leaders()?;
    let link = setup.has_slow_link.then(|| Link::start(&cluster.entry_ports)).transpose()?;
    let mut participants = Vec::new();
    for (api, language, command) in runners {
        participants.push(Participant {
            runner: Runner::start(language, command)?,
            api: *api,
            endpoints: match (&link, api) {
                (Some(link), _) => link.endpoints.join(","),
                (None, Api::Http) => cluster.entry_ports.join(","),
                (None, _) => cluster.endpoint.clone(),
            },
            prefix: String::new(),
            saved: BTreeMap::new(),
            tokens: BTreeMap::new(),
            started: BTreeMap::new(),
            order: Default::default(),
            checkpoints: BTreeMap::new(),
            fault: None,
        });
    }
    let mut table = Table::new(runners.iter().map(|(_, language, _)| language.clone()));
    let mut paused = BTreeSet::new();
    let mut before_call = |operation: &str| {
        if let Some(link) = &link
            && paused.insert(operation.to_owned())
        {
            link.pause();
        }
    };
    for case in &cases {
        participants.sort_by_key(|participant| !case.applies_to(participant.api));
        let count = participants.partition_point(|participant| case.applies_to(participant.api));
        let (running, exempt) = participants.split_at_mut(count);
        for participant in exempt {
            table.exempt(&case.name, &participant.runner.language);
        }
        if running.is_empty() {
            table.add(&case.name, BTreeMap::new());
            continue;
        }
        let outcomes = run_case(setup, &mut cluster, running, case, &mut before_call)?;
        let failed = outcomes.values().flatten().count();
        match failed {
            0 => eprintln!("ok   {}", case.name),
            _ => eprintln!("FAIL {}: expected: {}", case.name, case.shows),
        }
        table.add(&case.name, outcomes);
    }
    let mut ended = true;
    for participant in participants {
        if let Err(error) = participant.runner.stop(Duration::from_secs(20)) {
            eprintln!("{error:#}");
            ended = false;
        }
    }
    let (passed, all) = table.counts();
    print!("{table}");
    println!(
        "{passed} of {all} passed: {} cases, {} languages, {} processes of the cluster, {:.0?}",
        cases.len(),
        runners.len(),
        4,
        MonoTime::now().since(begun)
    );
    Ok(ended && table.all_green())
}

fn prefix(case: &Case, language: &str) -> String {
    format!("{}/{language}/", case.name)
}

/// Runs one case in all languages, and returns each language's failure, if any.
fn run_case(
    setup: &Setup,
    cluster: &mut Cluster,
    participants: &mut [Participant],
    case: &Case,
    before_call: &mut impl FnMut(&str),
) -> Result<BTreeMap<String, Option<String>>> {
    for participant in participants.iter_mut() {
        participant.prefix = prefix(case, &participant.runner.language);
        participant.saved.clear();
        participant.tokens.clear();
        participant.started.clear();
        participant.order = Default::default();
        participant.fault = None;
    }
    for (number, step) in case.steps.iter().enumerate() {
        if let Some(fault) = &step.fault {
            inject_fault(setup, cluster, participants, fault, step).with_context(|| format!("step {number} of {}", case.name))?;
        } else if let Some(count) = step.waiters {
            for participant in participants.iter_mut().filter(|participant| participant.fault.is_none()) {
                let key = participant.key(step.key.as_deref().context("`waiters` needs a key")?)?;
                if let Err(error) = cluster.wait_for_waiters(&key, count) {
                    participant.fault = Some(format!("step {number}: {error:#}"));
                }
            }
        } else if let Some(time) = step.sleep {
            std::thread::park_timeout(time.0);
        } else {
            if let Some(operation) = &step.r#do {
                before_call(operation);
            }
            run_step(participants, step, number);
        }
    }
    cluster.heal()?;
    let outcomes = participants
        .iter_mut()
        .map(|participant| (participant.runner.language.clone(), participant.fault.take()));
    Ok(outcomes.collect())
}

fn inject_fault(setup: &Setup, cluster: &mut Cluster, participants: &[Participant], fault: &str, step: &Step) -> Result<()> {
    let key = step.key.as_deref().unwrap_or("");
    let keys = participants
        .iter()
        .map(|participant| participant.key(key))
        .collect::<Result<Vec<_>>>()?;
    match fault {
        "dead-client" => leave_locks(setup, cluster, &keys),
        "dead-before-commit" => keys.iter().try_for_each(|key| cluster.leave_prewrite(key, false)),
        "dead-after-commit" => keys.iter().try_for_each(|key| cluster.leave_prewrite(key, true)),
        "enable-feeds" => keys.iter().try_for_each(|prefix| cluster.enable_raw_feed(prefix)),
        "become-standby" => cluster.become_standby(&keys),
        "split-regions" => cluster.split_at(&keys),
        _ => cluster.fault(fault, &keys[0]),
    }
}

/// Starts a client that locks `keys`, and kills it.
fn leave_locks(setup: &Setup, cluster: &Cluster, keys: &[Vec<u8>]) -> Result<()> {
    let keys: Vec<String> = keys.iter().map(|key| hex(key)).collect();
    let mut victim = Command::new(&setup.victim);
    victim.args(["victim", &cluster.endpoint, &keys.join(",")]);
    let mut victim = Victim(victim.stdout(Stdio::piped()).spawn()?);
    let mut reported = String::new();
    BufReader::new(victim.0.stdout.take().context("standard output is a pipe")?).read_line(&mut reported)?;
    ensure!(reported == "locked\n", "the crashing client took no lock: {reported}");
    Ok(())
}

/// Killed when dropped.
struct Victim(Child);

impl Drop for Victim {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Sends a step to every runner that has not failed yet, and then checks their responses.
fn run_step(participants: &mut [Participant], step: &Step, number: usize) {
    let mut sent = Vec::new();
    for participant in participants.iter_mut().filter(|participant| participant.fault.is_none()) {
        if !step.applies_to(participant.api) {
            continue;
        }
        match begin(participant, step) {
            Ok(call) => sent.push((participant, call)),
            Err(error) => participant.fault = Some(format!("step {number}: {error:#}")),
        }
    }
    for (participant, (id, at)) in sent {
        if let Err(error) = finish(participant, step, id, at) {
            participant.fault = Some(format!("step {number}: {error:#}"));
        }
    }
}

/// Sends the step's operation. Returns the ID to wait for and the time when it was sent.
fn begin(participant: &mut Participant, step: &Step) -> Result<(u64, MonoTime)> {
    if let Some(name) = &step.r#await {
        return participant.take_started(name);
    }
    if let Some(names) = &step.race {
        return participant.race(names, step.timeout());
    }
    let line = line(participant, step)?;
    let at = MonoTime::now();
    Ok((participant.runner.send(line)?, at))
}

fn finish(participant: &mut Participant, step: &Step, mut id: u64, begun: MonoTime) -> Result<()> {
    if let Some(name) = &step.start {
        participant.started.insert(name.clone(), (id, begun));
        return Ok(());
    }
    let mut changes = Vec::new();
    loop {
        // Wait beyond the step's timeout, so that a late response is reported with its content.
        let timeout = step.timeout() + Duration::from_secs(30);
        let (at, answer) = participant.runner.answer(id, timeout)?;
        let took = at.since(begun);
        ensure!(
            took <= step.timeout(),
            "took {took:.1?}, expected {:?}: {answer}",
            step.timeout()
        );
        if let (Some(watch), "ok") = (&step.on, answer.what.as_str())
            && answer.parts.contains_key("changes")
        {
            let checkpoint = participant.checkpoints.entry(watch.clone()).or_default();
            changes.extend(crate::changes::describe(
                &answer,
                &participant.prefix,
                &participant.saved,
                checkpoint,
            )?);
            let expected = step.gives_changes.as_deref().unwrap_or_default();
            ensure!(expected.starts_with(&changes), "delivered {changes:?}, expected {expected:?}");
            // A batch that reports progress may precede the changes or the error.
            if changes.len() < expected.len() || step.fails.is_some() {
                id = participant.runner.send(Line::new(0, "watch.next").with("on", watch))?;
                continue;
            }
        }
        match check(participant, step, &answer) {
            Err(_) if step.until && took < step.timeout() => {
                std::thread::park_timeout(Duration::from_millis(20));
                id = participant.runner.send(line(participant, step)?)?;
            }
            outcome => return outcome,
        }
    }
}

/// Builds the request for a step.
fn line(participant: &Participant, step: &Step) -> Result<Line> {
    let operation = step.r#do.as_deref().context("not an operation")?;
    let mut line = Line::new(0, operation);
    let mut set = |name: &str, value: Option<String>| {
        if let Some(value) = value {
            line.parts.insert(name.to_owned(), value);
        }
    };
    let key = |key: &String| participant.key(key).map(|key| hex(&key));
    set("on", step.on.as_ref().map(|name| participant.resolve(name).to_owned()));
    set("as", step.r#as.clone());
    set("options", step.options.clone());
    set("read_from", step.read_from.clone());
    set("key", step.key.as_ref().map(key).transpose()?);
    set("prefix", step.prefix.as_ref().map(key).transpose()?);
    let is_tuple = step.key.iter().chain(&step.prefix).any(|key| key.starts_with('('));
    set("tuple", is_tuple.then(|| "true".into()));
    set("value", step.value_bytes.map(long_value).or(hexed(&step.value)?));
    set("expected", hexed(&step.expected)?);
    set("new", hexed(&step.new)?);
    if let Some(keys) = &step.keys {
        let keys: Result<Vec<String>> = keys.iter().map(key).collect();
        set("keys", Some(keys?.join(",")));
    }
    if let Some(expected) = pairs(participant, step)? {
        set(
            "pairs",
            Some(hex_pairs(expected.iter().map(|(key, value)| (&key[..], &value[..])))),
        );
    }
    set("limit", step.limit.map(|limit| limit.to_string()));
    set("stop", step.stop.map(|stop| stop.to_string()));
    set("leave", step.leave.map(|leave| leave.to_string()));
    set("deadline_ms", step.deadline_ms.map(|deadline| deadline.to_string()));
    set("ttl_ms", step.ttl_ms.map(|ttl| ttl.to_string()));
    set("reverse", step.reverse.map(|reverse| reverse.to_string()));
    set("keys_only", step.keys_only.map(|keys_only| keys_only.to_string()));
    set(
        "ts",
        step.ts
            .as_ref()
            .map(|ts| participant.number(ts).map(|ts| ts.to_string()))
            .transpose()?,
    );
    let savepoint = step
        .savepoint
        .as_ref()
        .map(|name| participant.number(participant.resolve(name)).map(|number| number.to_string()));
    set("savepoint", savepoint.transpose()?);
    if let Some(name) = &step.call {
        let (call, _) = participant
            .started
            .get(name)
            .with_context(|| format!("`{name}` was not started"))?;
        set("call", Some(call.to_string()));
    }
    if operation.ends_with(".connect") {
        // The cluster runs API V2, so a keyspace is required.
        let options = [step.options.as_deref(), Some("keyspace=DEFAULT")];
        set("options", Some(options.into_iter().flatten().collect::<Vec<_>>().join(",")));
        set(
            "endpoints",
            Some(step.value.as_ref().unwrap_or(&participant.endpoints).clone()),
        );
    }
    if operation.ends_with(".watch") {
        let ts = step.ts.as_ref().map(|ts| participant.number(ts)).transpose()?;
        let saved = step
            .after
            .as_ref()
            .map(|name| participant.tokens.get(name).unwrap_or(name).clone());
        let after = saved.or(ts.map(|ts| ts.to_string()));
        let options = step
            .options
            .clone()
            .into_iter()
            .chain(after.map(|after| format!("after={after}")));
        set("options", Some(Vec::from_iter(options).join(",")));
        let (scope, start) = match (&step.key, &step.prefix) {
            (Some(key), _) => ("key", key),
            (_, Some(prefix)) => ("prefix", prefix),
            _ => (
                "range",
                step.start_key.as_ref().context("a watch needs a key, a prefix or a range")?,
            ),
        };
        set("match", Some(scope.into()));
        set("start", Some(key(start)?));
        set("end", Some(step.end_key.as_ref().map(key).transpose()?.unwrap_or_default()));
    }
    if [".scan", ".scan_entries", "_range", ".checksum"]
        .iter()
        .any(|about| operation.ends_with(about))
    {
        set("start", Some(hex(&participant.key(step.start_key.as_deref().unwrap_or(""))?)));
        let end = match &step.end_key {
            Some(end) => participant.key(end)?,
            // The prefix ends with `/`, and `0` is the next byte.
            None => [&participant.prefix.as_bytes()[..participant.prefix.len() - 1], b"0"].concat(),
        };
        set("end", Some(hex(&end)));
    }
    applications::with_arguments(line, participant, step)
}

/// Returns a value of `bytes` bytes, in hexadecimal.
fn long_value(bytes: usize) -> String {
    "2a".repeat(bytes)
}

fn hexed(value: &Option<String>) -> Result<Option<String>> {
    value.as_ref().map(|value| bytes(value).map(|value| hex(&value))).transpose()
}

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

fn pairs(participant: &Participant, step: &Step) -> Result<Option<Pairs>> {
    if let Some(numbered) = &step.pairs_numbered {
        let pair = |number| {
            let key = participant.key(&format!("{}{number:05}", numbered.prefix))?;
            Ok((key, bytes(&numbered.value)?))
        };
        return (0..numbered.count).map(pair).collect::<Result<_>>().map(Some);
    }
    let Some(pairs) = &step.pairs else { return Ok(None) };
    participant.pairs(pairs).map(Some)
}

/// Checks a response against the step's expectations.
fn check(participant: &mut Participant, step: &Step, answer: &Line) -> Result<()> {
    let failed = answer.what == "error";
    let class = answer.text("class");
    let reported = || -> Result<String> {
        let message = String::from_utf8_lossy(&answer.bytes("message")?).into_owned();
        Ok(format!("{class}: {message}"))
    };
    let expected = match &step.fails {
        None if failed => bail!("failed with {}", reported()?),
        None => None,
        Some(ExpectedError::One(class)) => Some(vec![class.clone()]),
        Some(ExpectedError::Any(classes)) => Some(classes.clone()),
    };
    if let Some(expected) = expected {
        ensure!(failed, "expected it to fail with {}, but: {answer}", expected.join(" or "));
        ensure!(
            expected.iter().any(|expected| expected == class),
            "failed with {}, expected {}",
            reported()?,
            expected.join(" or ")
        );
        // A language may report these classes in its own idiom, without a hint.
        let is_ours = !["cancelled", "closed"].contains(&class);
        ensure!(!is_ours || !answer.bytes("hint")?.is_empty(), "it has no hint: {answer}");
        if let Some(reason) = &step.reason {
            ensure!(answer.text("reason") == reason, "expected reason={reason}: {answer}");
        }
        if let Some(retryable) = step.retryable {
            ensure!(
                answer.flag("retryable") == retryable,
                "expected retryable={retryable}: {answer}"
            );
        }
        if step.fails_check.is_some() {
            applications::check(participant, step, answer)?;
        }
        return applications::save_token(participant, step, answer);
    }
    if step.token.is_some() {
        return applications::save_outcome(participant, step, answer);
    }
    applications::check(participant, step, answer)?;
    let commit_ts = step.if_committed.as_ref().map(|name| participant.number(name)).transpose()?;
    match &step.gives {
        None => {}
        Some(_) if commit_ts == Some(0) => ensure!(!answer.parts.contains_key("value"), "it was rolled back: {answer}"),
        Some(ExpectedValue::Nothing(_)) => ensure!(!answer.parts.contains_key("value"), "expected no value: {answer}"),
        Some(ExpectedValue::Value(value)) => {
            let value = hex(&bytes(value)?);
            ensure!(answer.parts.get("value") == Some(&value), "expected value={value}: {answer}");
        }
        Some(ExpectedValue::Bytes(bytes)) => ensure!(
            answer.text("value") == long_value(*bytes),
            "the value of {bytes} bytes is not as it was put"
        ),
        Some(ExpectedValue::Pairs(pairs)) => {
            let pairs = participant.pairs(pairs)?;
            let pairs = hex_pairs(pairs.iter().map(|(key, value)| (&key[..], &value[..])));
            ensure!(answer.text("pairs") == pairs, "expected pairs={pairs}: {answer}");
        }
    }
    if let Some(expected) = &step.gives_line {
        let text = String::from_utf8_lossy(&answer.bytes("value")?).into_owned();
        ensure!(
            text.lines().any(|line| line == expected),
            "expected the line {expected} in:\n{text}"
        );
    }
    if let Some(count) = step.gives_count {
        let found = if answer.parts.contains_key("number") {
            answer.number("number")? as usize
        } else {
            answer.pairs("pairs")?.len()
        };
        ensure!(found == count, "gave {found}, expected {count}");
    }
    if let Some(swapped) = step.swapped {
        ensure!(
            answer.text("swapped") == swapped.to_string(),
            "expected swapped={swapped}: {answer}"
        );
    }
    match (&step.ttl, answer.text("ttl")) {
        (None, _) => {}
        (Some(Lifetime::Word(word)), reported) => ensure!(reported == word, "expected ttl={word}: {answer}"),
        (Some(Lifetime::AtMost(most)), reported) => {
            let left: u64 = reported.parse().with_context(|| format!("expected seconds: {answer}"))?;
            ensure!((1..=*most).contains(&left), "expected 1 to {most} seconds: {answer}");
        }
    }
    if let Some(name) = step.r#as.as_ref().filter(|_| answer.parts.contains_key("number")) {
        participant.checkpoints.insert(name.clone(), answer.number("number")?);
    }
    if let Some(name) = &step.save {
        ensure!(answer.parts.contains_key("number"), "expected a number: {answer}");
        participant.saved.insert(name.clone(), answer.number("number")?);
        participant
            .tokens
            .extend(answer.parts.get("checkpoint").map(|text| (name.clone(), text.clone())));
    }
    Ok(())
}

impl Participant {
    /// Adds this language's prefix to a key of the case. In a tuple, it becomes the first element.
    fn key(&self, key: &str) -> Result<Vec<u8>> {
        if let Some(list) = key.strip_prefix('(').and_then(|key| key.strip_suffix(')')) {
            let texts = [self.prefix.as_str()].into_iter().chain(list.split(','));
            let elements = texts.map(|text| text.parse().map_or_else(|_| Element::from(text), Element::Int));
            return Ok(tuple::pack(Tuple(elements.collect())).into());
        }
        Ok([self.prefix.as_bytes(), &bytes(key)?].concat())
    }

    fn pairs(&self, pairs: &[(String, String)]) -> Result<Pairs> {
        pairs.iter().map(|(key, value)| Ok((self.key(key)?, bytes(value)?))).collect()
    }

    /// Parses a number, or a saved number with an offset, such as `committed-1`.
    fn number(&self, text: &str) -> Result<u64> {
        if let Ok(number) = text.parse() {
            return Ok(number);
        }
        let at = text.find(['+', '-']).unwrap_or(text.len());
        let saved = self
            .saved
            .get(&text[..at])
            .with_context(|| format!("`{}` was not saved", &text[..at]))?;
        let distance: i64 = match &text[at..] {
            "" => 0,
            distance => distance.parse().with_context(|| format!("{text}: not a distance"))?,
        };
        saved
            .checked_add_signed(distance)
            .with_context(|| format!("{text} is out of range"))
    }
}

/// Decodes `hex:00ff` as bytes, and anything else as literal text.
fn bytes(text: &str) -> Result<Vec<u8>> {
    match text.strip_prefix("hex:") {
        Some(digits) => unhex(digits),
        None => Ok(text.as_bytes().to_vec()),
    }
}
