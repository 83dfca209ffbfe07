//! The arguments and expectations of runs, batches, outcomes and entries.

use anyhow::{Context, Result, bail, ensure};
use base::{Ts, WallTime};

use super::{Participant, bytes};
use crate::case::Step;
use crate::protocol::{Line, hex, list};

/// How far an expiry may be from the one that the suite computes, in milliseconds. It allows for a busy machine.
const EXPIRY_ERROR_MAX: u64 = 120_000;

/// Adds the step's arguments to its request.
pub(super) fn with_arguments(mut line: Line, participant: &Participant, step: &Step) -> Result<Line> {
    let checks: Result<Vec<String>> = step
        .checks
        .iter()
        .flatten()
        .map(|text| check_text(participant, text))
        .collect();
    let mutations: Result<Vec<String>> = step
        .mutations
        .iter()
        .flatten()
        .map(|text| mutation_text(participant, text))
        .collect();
    let token = step
        .token
        .as_ref()
        .map(|name| participant.tokens.get(name).unwrap_or(name).clone());
    let parts = [
        ("checks", Some(checks?.join(",")).filter(|text| !text.is_empty())),
        ("mutations", Some(mutations?.join(",")).filter(|text| !text.is_empty())),
        ("expires_at", step.expires_at.map(|time| time.to_string())),
        ("conflicts", step.conflicts.map(|count| count.to_string())),
        ("then", step.then.clone()),
        ("lease", step.lease.clone()),
        ("token", token),
    ];
    for (name, value) in parts {
        line.parts.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(line)
}

/// Saves the token of an expected error, if the step has a name for it.
pub(super) fn save_token(participant: &mut Participant, step: &Step, answer: &Line) -> Result<()> {
    if let Some(name) = &step.save {
        let token = answer
            .parts
            .get("token")
            .with_context(|| format!("expected a token: {answer}"))?;
        participant.tokens.insert(name.clone(), token.clone());
    }
    Ok(())
}

/// Saves the commit timestamp of an outcome, or 0 for a rollback. An outcome that was saved before must not change.
pub(super) fn save_outcome(participant: &mut Participant, step: &Step, answer: &Line) -> Result<()> {
    let commit_ts = answer.number("number")?;
    let expected = if commit_ts == 0 { "rolled_back" } else { "committed" };
    ensure!(answer.text("outcome") == expected, "expected outcome={expected}: {answer}");
    let name = step.save.clone().context("an outcome must be saved")?;
    let first = *participant.saved.entry(name).or_insert(commit_ts);
    ensure!(first == commit_ts, "the outcome has changed from {first}: {answer}");
    Ok(())
}

/// Checks a response's failed check, counters and entries.
pub(super) fn check(participant: &Participant, step: &Step, answer: &Line) -> Result<()> {
    let failed = step.fails_check.map(|index| index.to_string()).unwrap_or_default();
    ensure!(answer.text("failed") == failed, "expected failed={failed}: {answer}");
    if let Some(name) = &step.gives_above {
        let bound = participant.number(name)?;
        ensure!(answer.number("number")? > bound, "expected more than {bound}: {answer}");
    }
    if let Some((name, ttl_ms)) = &step.gives_expiry {
        let expiry = Ts(participant.number(name)?).physical_ms() + ttl_ms;
        ensure!(answer.number("number")? == expiry, "expected number={expiry}: {answer}");
    }
    if let Some(counters) = &step.gives_counters {
        let counters = Vec::from_iter(counters.iter().map(i64::to_string)).join(",");
        ensure!(answer.text("counters") == counters, "expected counters={counters}: {answer}");
    }
    if let Some(expected) = &step.gives_entries {
        let entries = Vec::from_iter(list(answer.text("entries")));
        ensure!(entries.len() == expected.len(), "expected {expected:?}: {answer}");
        for (entry, expected) in entries.into_iter().zip(expected) {
            ensure!(is_entry(participant, entry, expected)?, "expected {expected}: {answer}");
        }
    }
    Ok(())
}

/// Returns whether an entry of a response matches its description in a case.
fn is_entry(participant: &Participant, entry: &str, description: &str) -> Result<bool> {
    let [key, value, commit_ts, expires_at] = Vec::from_iter(entry.split(':'))[..] else {
        bail!("`{entry}` is not an entry");
    };
    let (commit_ts, expires_at): (u64, u64) = (commit_ts.parse()?, expires_at.parse()?);
    let (expected_key, expected_value, options) = parse(description)?;
    let is_commit_ts = match options.text("commit_ts") {
        "" => commit_ts > 0,
        number => commit_ts == participant.number(number)?,
    };
    let is_expiry = match options.number("ttl_ms")? {
        0 => expires_at == options.number("expires_at")?,
        ttl_ms => expires_at.abs_diff(WallTime::now().seconds() * 1000 + ttl_ms) <= EXPIRY_ERROR_MAX,
    };
    let is_key = key.is_empty() || key == hex(&participant.key(expected_key)?);
    Ok(is_key && value == hex(&bytes(expected_value)?) && is_commit_ts && is_expiry)
}

fn check_text(participant: &Participant, description: &str) -> Result<String> {
    let (kind, rest) = description.split_once(' ').context("a check has a kind and a key")?;
    let (key, operand, _) = parse(rest)?;
    let (value, commit_ts) = match kind {
        "commit_ts" => (String::new(), participant.number(operand)?),
        _ => (hex(&bytes(operand)?), 0),
    };
    Ok(format!("{kind}:{}:{value}:{commit_ts}", hex(&participant.key(key)?)))
}

fn mutation_text(participant: &Participant, description: &str) -> Result<String> {
    let (kind, rest) = description.split_once(' ').context("a mutation has a kind and a key")?;
    let (key, operand, options) = parse(rest)?;
    let (value, operand) = match kind {
        "put" | "keep" | "delete" => (hex(&bytes(operand)?), 0),
        _ => (String::new(), operand.parse::<i64>()?),
    };
    let (key, ttl_ms, expires_at) = (
        hex(&participant.key(key)?),
        options.number("ttl_ms")?,
        options.number("expires_at")?,
    );
    Ok(format!("{kind}:{key}:{value}:{operand}:{ttl_ms}:{expires_at}"))
}

/// Splits `key[=value] [name=value ...]` into the key, its value and the options.
fn parse(description: &str) -> Result<(&str, &str, Line)> {
    let (pair, options) = description.split_once(' ').unwrap_or((description, ""));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    Ok((key, value, Line::parse(&format!("0 options {options}"))?))
}
