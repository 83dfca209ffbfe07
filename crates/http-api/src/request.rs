//! Converts the query and the body of a request to an [`Operation`], without I/O.

#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;
use std::time::{Duration, UNIX_EPOCH};

use base::Ts;
use bytes::Bytes;
use client::{Check, Checkpoint, CommitToken, KeyRange, Mutation, ScanOptions, WatchOptions};
use net::limits::KEY_BYTES_MAX;
use net::listen::MESSAGE_MAX;

use crate::document::{EXACT_MAX, Fields, Node};
use crate::failure::{Code, Failure};
use crate::response::Format;
use crate::stale::{self, StaleSnapshot};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
pub const TIMEOUT_MS_MAX: u64 = 60_000;
const KEYSPACE_BYTES_MAX: usize = 64;
const LIMIT_DEFAULT: u64 = 1000;
pub const LIMIT_MAX: usize = 10_000;
const TTL_MS_MAX: u64 = 1000 << 36;
const WAIT_MS_MAX: u64 = 300_000;
const TOOK_MS_MAX: u64 = 3_600_000;
const PROGRESS_MS_MAX: u64 = 3_600_000;
/// This excludes [`Ts::MAX`], which reads no snapshot.
const DIGITS_MAX: usize = 19;

pub type Parser = fn(&mut Fields) -> Result<Operation, Failure>;

/// By the last segment of their path.
pub const PARSERS: [(&str, Parser); 15] = [
    ("get", get),
    ("batch-get", batch_get),
    ("scan", |fields| {
        scan(fields, LIMIT_DEFAULT, LIMIT_MAX as u64).map(Operation::Scan)
    }),
    ("scan-all", |fields| {
        scan(fields, u64::MAX, EXACT_MAX as u64).map(Operation::ScanAll)
    }),
    ("put", |fields| unconditional(put(fields)?, fields)),
    ("delete", |fields| unconditional(delete(fields)?, fields)),
    ("apply", |fields| write(fields, None, None)),
    ("commit", commit),
    ("token", |fields| fields.required("key", key).map(Operation::Token)),
    ("outcome", |fields| fields.required("token", token).map(Operation::Outcome)),
    ("end-run", |fields| fields.required("run", run_id).map(Operation::EndRun)),
    ("await-lock", await_lock),
    ("timestamp", |_| Ok(Operation::Timestamp)),
    ("stale-snapshot", |fields| span(fields).map(Operation::StaleSnapshot)),
    ("watch", watch),
];

/// The query of a URL.
#[derive(Debug)]
pub struct Parameters {
    pub keyspace: Option<String>,
    pub timeout: Duration,
}

#[derive(Debug)]
pub enum Operation {
    Get { key: Bytes, moment: Moment },
    BatchGet { keys: Vec<Bytes>, moment: Moment },
    Scan(Scan),
    ScanAll(Scan),
    Write(Write),
    Token(Bytes),
    Outcome(CommitToken),
    EndRun(RunId),
    AwaitLock { key: Bytes, ticket: Option<Ts>, wait: Duration },
    Timestamp,
    StaleSnapshot(KeyRange),
    Watch(KeyRange, WatchOptions),
}

#[derive(Debug)]
pub struct Scan {
    pub range: KeyRange,
    pub options: ScanOptions,
    pub moment: Moment,
}

/// The snapshot that a read names.
#[derive(Debug)]
pub enum Moment {
    /// The first read of a run names that run.
    Now(Option<RunId>),
    At(Ts),
    Stale(Box<StaleSnapshot>),
}

/// The caller chooses it at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RunId(u64);

/// What a commit says about its run.
#[derive(Debug)]
pub struct Attempt {
    pub run: RunId,
    pub took: Duration,
    /// The ranges of reverse scans, by their index in the reads.
    pub reversed: Vec<(usize, KeyRange)>,
}

#[derive(Debug, Default)]
pub struct Write {
    /// What a transaction has read, and when.
    pub reads: Option<(Ts, Vec<KeyRange>)>,
    pub checks: Vec<Check>,
    pub mutations: Vec<Mutation>,
    pub token: Option<CommitToken>,
    /// Replaces the token.
    pub hold: Option<CommitToken>,
    pub attempt: Option<Attempt>,
}

impl Parameters {
    /// No valid name or value needs percent-encoding.
    pub fn parse(query: &str) -> Result<Parameters, Failure> {
        let (mut keyspace, mut timeout) = (None, None);
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let parsed = match name {
                "keyspace" if keyspace.is_none() => keyspace_name(value).map(|name| keyspace = Some(name)),
                "timeout_ms" if timeout.is_none() => {
                    let number = value.parse().map_or(Node::Other, Node::Integer);
                    within(number, 1..=TIMEOUT_MS_MAX).map(|ms| timeout = Some(Duration::from_millis(ms)))
                }
                _ => Err(Failure::invalid("the query can have only keyspace and timeout_ms, once each")),
            };
            parsed.map_err(|failure| failure.in_field(name))?;
        }
        let timeout = timeout.unwrap_or(TIMEOUT_DEFAULT);
        Ok(Parameters { keyspace, timeout })
    }
}

pub fn parse(body: &Bytes, format: Format, parser: Parser) -> Result<Operation, Failure> {
    match Node::parse(body, format)? {
        node @ Node::Object(_) => node.object(parser),
        _ => Err(Failure::invalid("expected a JSON object").in_field("body")),
    }
}

pub fn parse_ts(text: &str) -> Result<Ts, Failure> {
    let ts = text.parse().ok().filter(|_| is_digits(text)).map(Ts);
    ts.ok_or_else(|| Failure::invalid("expected a timestamp from an earlier response, as a string of digits"))
}

pub fn parse_checkpoint(text: &str) -> Result<Checkpoint, Failure> {
    let (ts, _) = text.split_once('@').unwrap_or((text, ""));
    let checkpoint = text.parse().ok().filter(|_| is_digits(ts));
    checkpoint.ok_or_else(|| Failure::invalid("expected a checkpoint or a timestamp from an earlier response, as a string"))
}

fn get(fields: &mut Fields) -> Result<Operation, Failure> {
    let (key, moment) = (fields.required("key", key)?, moment(fields)?);
    Ok(Operation::Get { key, moment })
}

fn batch_get(fields: &mut Fields) -> Result<Operation, Failure> {
    let keys = fields.required("keys", |keys| keys.list(key))?;
    let moment = moment(fields)?;
    Ok(Operation::BatchGet { keys, moment })
}

fn scan(fields: &mut Fields, limit_default: u64, limit_max: u64) -> Result<Scan, Failure> {
    let limit = fields.optional("limit", |limit| within(limit, 1..=limit_max))?;
    let options = ScanOptions {
        limit: limit.unwrap_or(limit_default) as usize,
        reverse: flag(fields, "reverse")?,
        keys_only: flag(fields, "keys_only")?,
    };
    let (range, moment) = (span(fields)?, moment(fields)?);
    Ok(Scan { range, options, moment })
}

fn watch(fields: &mut Fields) -> Result<Operation, Failure> {
    let defaults = WatchOptions::default();
    let progress_ms = fields.optional("progress_ms", |ms| within(ms, 0..=PROGRESS_MS_MAX))?;
    let options = WatchOptions {
        after: fields.optional("after", |after| parse_checkpoint(&text(after).unwrap_or_default()))?,
        snapshot: flag(fields, "snapshot")?,
        old_values: flag(fields, "old_values")?,
        progress_interval: progress_ms.map_or(defaults.progress_interval, Duration::from_millis),
        split_transactions: flag(fields, "split_transactions")?,
        skip_erased: flag(fields, "skip_erased")?,
        name: "http".into(),
        ..defaults
    };
    Ok(Operation::Watch(span(fields)?, options))
}

fn await_lock(fields: &mut Fields) -> Result<Operation, Failure> {
    let (key, ticket) = (fields.required("key", key)?, fields.optional("ticket", timestamp)?);
    let wait = Duration::from_millis(fields.required("wait_ms", |ms| within(ms, 0..=WAIT_MS_MAX))?);
    Ok(Operation::AwaitLock { key, ticket, wait })
}

fn commit(fields: &mut Fields) -> Result<Operation, Failure> {
    let ts = fields.required("ts", timestamp)?;
    let read = |fields: &mut Fields| Ok((span(fields)?, fields.optional("reverse_of", |whole| whole.object(span))?));
    let reads = fields.required("reads", |reads| reads.list(|item| item.object(read)))?;
    let (reads, wholes): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
    let mut attempt = None;
    if let Some(run) = fields.optional("run", run_id)? {
        let took = Duration::from_millis(fields.optional("took_ms", |ms| within(ms, 0..=TOOK_MS_MAX))?.unwrap_or(0));
        let reversed = wholes
            .into_iter()
            .enumerate()
            .filter_map(|(index, whole)| Some((index, whole?)));
        let reversed = reversed.collect();
        attempt = Some(Attempt { run, took, reversed });
    }
    write(fields, Some((ts, reads)), attempt)
}

fn write(fields: &mut Fields, reads: Option<(Ts, Vec<KeyRange>)>, attempt: Option<Attempt>) -> Result<Operation, Failure> {
    let checks = fields.optional("checks", |checks| checks.list(|item| item.object(check)))?;
    let mutations = fields.optional("mutations", |mutations| mutations.list(|item| item.object(mutation)))?;
    let hold = if attempt.is_some() {
        fields.optional("hold", token)?
    } else {
        None
    };
    Ok(Operation::Write(Write {
        reads,
        checks: checks.unwrap_or_default(),
        mutations: mutations.unwrap_or_default(),
        token: if hold.is_none() {
            fields.optional("token", token)?
        } else {
            None
        },
        hold,
        attempt,
    }))
}

fn unconditional(mutation: Mutation, fields: &mut Fields) -> Result<Operation, Failure> {
    Ok(Operation::Write(Write {
        mutations: vec![mutation],
        token: fields.optional("token", token)?,
        ..Write::default()
    }))
}

/// Like the functions below, this takes one of the alternatives. Any other is left over, and rejected.
fn span(fields: &mut Fields) -> Result<KeyRange, Failure> {
    if let Some(key) = fields.optional("key", key)? {
        return Ok(KeyRange::key(key));
    }
    if let Some(prefix) = fields.optional("prefix", key)? {
        return Ok(KeyRange::prefix(prefix));
    }
    // The bound after a key has one more byte.
    let mut bound = |name| fields.optional(name, |bound| bytes_up_to(bound, KEY_BYTES_MAX + 1));
    Ok(KeyRange::from(
        bound("start")?.unwrap_or_default()..bound("end")?.unwrap_or_default(),
    ))
}

fn moment(fields: &mut Fields) -> Result<Moment, Failure> {
    if let Some(point) = fields.optional("stale_snapshot", |node| stale::parse(&text(node)?))? {
        return Ok(Moment::Stale(Box::new(point)));
    }
    let ts = fields.optional("ts", timestamp)?.map(Moment::At);
    ts.map_or_else(|| fields.optional("run", run_id).map(Moment::Now), Ok)
}

fn check(fields: &mut Fields) -> Result<Check, Failure> {
    let key = fields.required("key", key)?;
    if let Some(exists) = fields.optional("exists", boolean)? {
        Ok(if exists { Check::exists(key) } else { Check::absent(key) })
    } else if let Some(value) = fields.optional("value", value)? {
        Ok(Check::value(key, value))
    } else if let Some(commit_ts) = fields.optional("commit_ts", timestamp)? {
        Ok(Check::commit_ts(key, commit_ts))
    } else if let Some(bound) = fields.optional("at_least", integer)? {
        Ok(Check::at_least(key, bound))
    } else if let Some(bound) = fields.optional("at_most", integer)? {
        Ok(Check::at_most(key, bound))
    } else {
        Err(Failure::invalid(
            "a check needs one of exists, value, commit_ts, at_least and at_most",
        ))
    }
}

fn mutation(fields: &mut Fields) -> Result<Mutation, Failure> {
    let counter: fn(Bytes, i64) -> Mutation = match fields.required("op", text)?.as_str() {
        "put" => return put(fields),
        "delete" => return delete(fields),
        "add" => Mutation::add,
        "min" => Mutation::min,
        "max" => Mutation::max,
        _ => return Err(Failure::invalid("expected put, delete, add, min or max").in_field("op")),
    };
    let mutation = counter(fields.required("key", key)?, fields.required("amount", integer)?);
    with_expiry(mutation, fields)
}

fn put(fields: &mut Fields) -> Result<Mutation, Failure> {
    let put = Mutation::put(fields.required("key", key)?, fields.required("value", value)?);
    with_expiry(if flag(fields, "keep_ttl")? { put.keep_ttl() } else { put }, fields)
}

fn delete(fields: &mut Fields) -> Result<Mutation, Failure> {
    fields.required("key", key).map(Mutation::delete)
}

fn with_expiry(mutation: Mutation, fields: &mut Fields) -> Result<Mutation, Failure> {
    let mut milliseconds = |name| fields.optional(name, |ms| within(ms, 1..=TTL_MS_MAX));
    if let Some(ttl_ms) = milliseconds("ttl_ms")? {
        Ok(mutation.with_ttl(Duration::from_millis(ttl_ms)))
    } else if let Some(expires_at_ms) = milliseconds("expires_at_ms")? {
        Ok(mutation.with_ttl(UNIX_EPOCH + Duration::from_millis(expires_at_ms)))
    } else {
        Ok(mutation)
    }
}

fn key(node: Node) -> Result<Bytes, Failure> {
    bytes_up_to(node, KEY_BYTES_MAX)
}

/// The stores have a lower limit, which depends on their configuration.
fn value(node: Node) -> Result<Bytes, Failure> {
    bytes_up_to(node, MESSAGE_MAX)
}

fn bytes_up_to(node: Node, max: usize) -> Result<Bytes, Failure> {
    let bytes = bytes(node)?;
    if bytes.len() > max {
        return Err(Failure::new(
            Code::TooLarge,
            format!("has {} bytes, and the limit is {max}", bytes.len()),
        ));
    }
    Ok(bytes)
}

fn bytes(node: Node) -> Result<Bytes, Failure> {
    let from_hex = |digits| hex::decode(text(digits)?).map_err(|_| Failure::invalid("expected pairs of hexadecimal digits"));
    let expected = || Failure::invalid(r#"expected a string or {"hex": "..."}; to store JSON, encode it as a string"#);
    match node {
        Node::Text(text) => Ok(text.into()),
        Node::Binary(bytes) => Ok(bytes),
        Node::Object(_) => node.object(|fields| Ok(fields.optional("hex", from_hex)?.ok_or_else(expected)?.into())),
        _ => Err(expected()),
    }
}

fn text(node: Node) -> Result<String, Failure> {
    match node {
        Node::Text(text) => Ok(text),
        _ => Err(Failure::invalid("expected a string")),
    }
}

fn boolean(node: Node) -> Result<bool, Failure> {
    match node {
        Node::Bool(value) => Ok(value),
        _ => Err(Failure::invalid("expected true or false")),
    }
}

fn flag(fields: &mut Fields, name: &str) -> Result<bool, Failure> {
    Ok(fields.optional(name, boolean)?.unwrap_or(false))
}

fn timestamp(node: Node) -> Result<Ts, Failure> {
    match node {
        Node::Wide(ts @ 0..) => Ok(Ts(ts as u64)),
        other => parse_ts(&text(other).unwrap_or_default()),
    }
}

fn run_id(node: Node) -> Result<RunId, Failure> {
    within(node, 1..=EXACT_MAX as u64).map(RunId)
}

fn token(node: Node) -> Result<CommitToken, Failure> {
    let token = text(node)?.parse();
    token.map_err(|_| Failure::invalid("expected a whole token, from the operation `token` or from an undetermined error"))
}

fn integer(node: Node) -> Result<i64, Failure> {
    let parsed = match node {
        Node::Integer(value) | Node::Wide(value) => Some(value),
        Node::Text(text) if is_digits(text.strip_prefix('-').unwrap_or(&text)) => text.parse().ok(),
        _ => None,
    };
    parsed.ok_or_else(|| {
        Failure::invalid(format!(
            "expected a signed 64-bit integer, as a string if it is beyond {EXACT_MAX}"
        ))
    })
}

fn within(node: Node, range: RangeInclusive<u64>) -> Result<u64, Failure> {
    match node {
        Node::Integer(value @ 0..) | Node::Wide(value @ 0..) if range.contains(&(value as u64)) => Ok(value as u64),
        _ => Err(Failure::invalid(format!(
            "expected an integer from {} to {}",
            range.start(),
            range.end()
        ))),
    }
}

fn keyspace_name(name: &str) -> Result<String, Failure> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_plain && (1..=KEYSPACE_BYTES_MAX).contains(&name.len()) {
        return Ok(name.to_owned());
    }
    Err(Failure::invalid(format!(
        "expected 1 to {KEYSPACE_BYTES_MAX} letters, digits, `-` and `_`"
    )))
}

fn is_digits(text: &str) -> bool {
    text.len() <= DIGITS_MAX && text.bytes().all(|byte| byte.is_ascii_digit())
}
