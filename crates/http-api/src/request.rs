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

use crate::failure::{Code, Failure};
use crate::json::{EXACT_MAX, Fields, Json};
use crate::stale::{self, StaleSnapshot};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
const TIMEOUT_MS_MAX: u64 = 60_000;
const KEYSPACE_BYTES_MAX: usize = 64;
const LIMIT_DEFAULT: u64 = 1000;
pub const LIMIT_MAX: usize = 10_000;
const HELD_KEYS_MAX: usize = 256;
const TTL_MS_MAX: u64 = 1000 << 36;
const TERM_MS_DEFAULT: u64 = 1000;
const TERM_MS_MAX: u64 = 10_000;
const PROGRESS_MS_MAX: u64 = 3_600_000;
/// This excludes [`Ts::MAX`], which reads no snapshot.
const DIGITS_MAX: usize = 19;

pub type Parser = fn(&mut Fields) -> Result<Operation, Failure>;

/// By the last segment of their path.
pub const PARSERS: [(&str, Parser); 15] = [
    ("get", get),
    ("batch-get", batch_get),
    ("scan", scan),
    ("put", |fields| unconditional(put(fields)?, fields)),
    ("delete", |fields| unconditional(delete(fields)?, fields)),
    ("apply", |fields| write(fields, None)),
    ("commit", commit),
    ("token", |fields| fields.required("key", key).map(Operation::Token)),
    ("outcome", |fields| fields.required("token", token).map(Operation::Outcome)),
    ("turn", turn),
    ("end-turn", end_turn),
    ("hold", hold),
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
    Write(Write),
    Token(Bytes),
    Outcome(CommitToken),
    Turn { key: Bytes, ticket: Option<Ts>, term: Duration },
    EndTurn { key: Bytes, ticket: Ts },
    Hold { keys: Vec<Bytes>, term: Duration },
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
    Now,
    At(Ts),
    Stale(Box<StaleSnapshot>),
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
                    let number = value.parse().map_or(Json::Other, Json::Integer);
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

pub fn parse(body: &[u8], parser: Parser) -> Result<Operation, Failure> {
    match Json::parse(body)? {
        json @ Json::Object(_) => json.object(parser),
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

fn scan(fields: &mut Fields) -> Result<Operation, Failure> {
    let limit = fields.optional("limit", |limit| within(limit, 1..=LIMIT_MAX as u64))?;
    let options = ScanOptions {
        limit: limit.unwrap_or(LIMIT_DEFAULT) as usize,
        reverse: flag(fields, "reverse")?,
        keys_only: flag(fields, "keys_only")?,
    };
    let (range, moment) = (span(fields)?, moment(fields)?);
    Ok(Operation::Scan(Scan { range, options, moment }))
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

fn turn(fields: &mut Fields) -> Result<Operation, Failure> {
    let (key, ticket) = (fields.required("key", key)?, fields.optional("ticket", timestamp)?);
    Ok(Operation::Turn {
        key,
        ticket,
        term: term(fields)?,
    })
}

fn hold(fields: &mut Fields) -> Result<Operation, Failure> {
    let keys = fields.required("keys", |keys| keys.list(key))?;
    if !(1..=HELD_KEYS_MAX).contains(&keys.len()) {
        return Err(Failure::invalid(format!("expected 1 to {HELD_KEYS_MAX} keys")).in_field("keys"));
    }
    Ok(Operation::Hold {
        keys,
        term: term(fields)?,
    })
}

fn term(fields: &mut Fields) -> Result<Duration, Failure> {
    let term_ms = fields.optional("term_ms", |ms| within(ms, 0..=TERM_MS_MAX))?;
    Ok(Duration::from_millis(term_ms.unwrap_or(TERM_MS_DEFAULT)))
}

fn end_turn(fields: &mut Fields) -> Result<Operation, Failure> {
    let (key, ticket) = (fields.required("key", key)?, fields.required("ticket", timestamp)?);
    Ok(Operation::EndTurn { key, ticket })
}

fn commit(fields: &mut Fields) -> Result<Operation, Failure> {
    let ts = fields.required("ts", timestamp)?;
    let reads = fields.required("reads", |reads| reads.list(|read| read.object(span)))?;
    write(fields, Some((ts, reads)))
}

fn write(fields: &mut Fields, reads: Option<(Ts, Vec<KeyRange>)>) -> Result<Operation, Failure> {
    let checks = fields.optional("checks", |checks| checks.list(|item| item.object(check)))?;
    let mutations = fields.optional("mutations", |mutations| mutations.list(|item| item.object(mutation)))?;
    let hold = if reads.is_some() {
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
    if let Some(point) = fields.optional("stale_snapshot", |json| stale::parse(&text(json)?))? {
        return Ok(Moment::Stale(Box::new(point)));
    }
    Ok(fields.optional("ts", timestamp)?.map_or(Moment::Now, Moment::At))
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

fn key(json: Json) -> Result<Bytes, Failure> {
    bytes_up_to(json, KEY_BYTES_MAX)
}

/// The stores have a lower limit, which depends on their configuration.
fn value(json: Json) -> Result<Bytes, Failure> {
    bytes_up_to(json, MESSAGE_MAX)
}

fn bytes_up_to(json: Json, max: usize) -> Result<Bytes, Failure> {
    let bytes = bytes(json)?;
    if bytes.len() > max {
        return Err(Failure::new(
            Code::TooLarge,
            format!("has {} bytes, and the limit is {max}", bytes.len()),
        ));
    }
    Ok(bytes)
}

fn bytes(json: Json) -> Result<Bytes, Failure> {
    let from_hex = |digits| hex::decode(text(digits)?).map_err(|_| Failure::invalid("expected pairs of hexadecimal digits"));
    let expected = || Failure::invalid(r#"expected a string or {"hex": "..."}; to store JSON, encode it as a string"#);
    match json {
        Json::Text(text) => Ok(text.into()),
        Json::Object(_) => json.object(|fields| Ok(fields.optional("hex", from_hex)?.ok_or_else(expected)?.into())),
        _ => Err(expected()),
    }
}

fn text(json: Json) -> Result<String, Failure> {
    match json {
        Json::Text(text) => Ok(text),
        _ => Err(Failure::invalid("expected a string")),
    }
}

fn boolean(json: Json) -> Result<bool, Failure> {
    match json {
        Json::Bool(value) => Ok(value),
        _ => Err(Failure::invalid("expected true or false")),
    }
}

fn flag(fields: &mut Fields, name: &str) -> Result<bool, Failure> {
    Ok(fields.optional(name, boolean)?.unwrap_or(false))
}

fn timestamp(json: Json) -> Result<Ts, Failure> {
    parse_ts(&text(json).unwrap_or_default())
}

fn token(json: Json) -> Result<CommitToken, Failure> {
    let token = text(json)?.parse();
    token.map_err(|_| Failure::invalid("expected a whole token, from the operation `token` or from an undetermined error"))
}

fn integer(json: Json) -> Result<i64, Failure> {
    let parsed = match json {
        Json::Integer(value) => Some(value),
        Json::Text(text) if is_digits(text.strip_prefix('-').unwrap_or(&text)) => text.parse().ok(),
        _ => None,
    };
    parsed.ok_or_else(|| {
        Failure::invalid(format!(
            "expected a signed 64-bit integer, as a string if it is beyond {EXACT_MAX}"
        ))
    })
}

fn within(json: Json, range: RangeInclusive<u64>) -> Result<u64, Failure> {
    match json {
        Json::Integer(value @ 0..) if range.contains(&(value as u64)) => Ok(value as u64),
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
