//! Redis commands on one string, as pure functions from the old item and the arguments to a reply and a change.
//!
//! Arguments are checked in the same order as in Redis 7.0, so that a command with several faults gets the same error.

use bytes::Bytes;

use super::{Change, Item, Outcome};
use crate::resp::write::{self, Version};

pub const NOT_A_NUMBER: &str = "ERR value is not an integer or out of range";
pub const SYNTAX: &str = "ERR syntax error";
const NOT_A_FLOAT: &str = "ERR value is not a valid float";
const TOO_LONG: &str = "ERR string exceeds maximum allowed size";
/// The longest string that `SETRANGE` creates. It equals the cluster's default `raft.entry-max`.
const FILLED_MAX: usize = 8 << 20;

/// A parsed `SET`, `SETEX` or `PSETEX`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    item: Item,
    if_missing: bool,
    if_present: bool,
    returns_old: bool,
    keeps_expiry: bool,
}

/// How a time argument is interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimeUnit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

/// The expiry option of `SET` and `GETEX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry<'a> {
    Absent,
    /// `KEEPTTL` for `SET`, `PERSIST` for `GETEX`.
    Keyword,
    Time(TimeUnit, &'a [u8]),
}

impl TimeUnit {
    /// Converts `time` to Unix milliseconds.
    fn resolve(self, time: i64, now: u64, command: &str) -> Result<i64, String> {
        let millis = match self {
            TimeUnit::Seconds => time.checked_mul(1000).and_then(|span| span.checked_add_unsigned(now)),
            TimeUnit::Millis => time.checked_add_unsigned(now),
            TimeUnit::UnixSeconds => time.checked_mul(1000),
            TimeUnit::UnixMillis => Some(time),
        };
        millis.ok_or_else(|| invalid_expiry(command))
    }

    /// Parses a time that must be positive and converts it to Unix milliseconds.
    fn resolve_positive(self, time: &[u8], now: u64, command: &str) -> Result<u64, String> {
        match integer(time)? {
            ..=0 => Err(invalid_expiry(command)),
            time => Ok(self.resolve(time, now, command)?.unsigned_abs()),
        }
    }
}

impl<'a> Expiry<'a> {
    /// Parses the uppercase option `word`, and takes its time from `rest`. An option may repeat, but excludes the others.
    fn parse(&mut self, word: &[u8], keyword: &[u8], rest: &mut impl Iterator<Item = &'a Bytes>) -> Result<(), String> {
        let mut time = |unit| rest.next().map(|time| Expiry::Time(unit, time)).ok_or(SYNTAX);
        let new = match word {
            b"EX" => time(TimeUnit::Seconds)?,
            b"PX" => time(TimeUnit::Millis)?,
            b"EXAT" => time(TimeUnit::UnixSeconds)?,
            b"PXAT" => time(TimeUnit::UnixMillis)?,
            _ if word == keyword => Expiry::Keyword,
            _ => return Err(SYNTAX.into()),
        };
        match (std::mem::replace(self, new), new) {
            (Expiry::Absent, _) | (Expiry::Keyword, Expiry::Keyword) => Ok(()),
            (Expiry::Time(old, _), Expiry::Time(new, _)) if old == new => Ok(()),
            _ => Err(SYNTAX.into()),
        }
    }
}

impl Set {
    /// Parses the command `name`. `args` start with the name.
    pub fn parse(name: &str, args: &[Bytes], now: u64) -> Result<Set, String> {
        let (value, mut expiry, options) = match (name, args) {
            ("set", [_, _, value, options @ ..]) => (value, Expiry::Absent, options),
            ("setex", [_, _, time, value]) => (value, Expiry::Time(TimeUnit::Seconds, time), &[][..]),
            ("psetex", [_, _, time, value]) => (value, Expiry::Time(TimeUnit::Millis, time), &[][..]),
            _ => return Err(SYNTAX.into()),
        };
        let mut set = Set {
            item: Item::new(value.clone()),
            ..Set::default()
        };
        let mut options = options.iter();
        while let Some(word) = options.next() {
            match word.to_ascii_uppercase().as_slice() {
                b"NX" if !set.if_present => set.if_missing = true,
                b"XX" if !set.if_missing => set.if_present = true,
                b"GET" => set.returns_old = true,
                word => expiry.parse(word, b"KEEPTTL", &mut options)?,
            }
        }
        match expiry {
            Expiry::Absent => {}
            Expiry::Keyword => set.keeps_expiry = true,
            Expiry::Time(unit, time) => set.item.expires = unit.resolve_positive(time, now, name)?,
        }
        Ok(set)
    }

    /// Returns the item to write if neither it nor the reply depends on the old item.
    pub fn unconditional(&self) -> Option<Item> {
        let reads_old = self.if_missing || self.if_present || self.returns_old || self.keeps_expiry;
        (!reads_old).then(|| self.item.clone())
    }

    /// Runs the command on `old`.
    pub fn apply(&self, old: Option<&Item>, version: Version) -> Outcome {
        let passes = if old.is_some() { !self.if_missing } else { !self.if_present };
        let mut item = self.item.clone();
        if let Some(old) = old.filter(|_| self.keeps_expiry) {
            item.expires = old.expires;
        }
        let mut reply = Vec::new();
        match (self.returns_old, passes) {
            (true, _) => value(&mut reply, version, old),
            (false, true) => write::simple(&mut reply, "OK"),
            (false, false) => write::null(&mut reply, version),
        }
        let change = if passes { Change::Put(item) } else { Change::None };
        Outcome { reply, change }
    }
}

fn invalid_expiry(command: &str) -> String {
    format!("ERR invalid expire time in '{command}' command")
}

fn outcome(change: Change, reply: impl FnOnce(&mut Vec<u8>)) -> Result<Outcome, String> {
    let mut bytes = Vec::new();
    reply(&mut bytes);
    Ok(Outcome { reply: bytes, change })
}

/// Writes the data of `item`, or null.
pub fn value(out: &mut Vec<u8>, version: Version, item: Option<&Item>) {
    match item {
        Some(item) => write::bulk(out, &item.data),
        None => write::null(out, version),
    }
}

/// Runs any other command on one key. `args` start with the command name.
pub fn single(name: &str, args: &[Bytes], old: Option<&Item>, now: u64, version: Version) -> Result<Outcome, String> {
    let arg = |at: usize| args.get(at).cloned().unwrap_or_default();
    let data = old.map_or(Bytes::new(), |old| old.data.clone());
    match name {
        "getset" => outcome(Change::Put(Item::new(arg(2))), |out| value(out, version, old)),
        "getdel" => outcome(Change::Delete, |out| value(out, version, old)),
        "getex" => getex(args, old, now, version),
        "setnx" => match old {
            Some(_) => outcome(Change::None, |out| write::integer(out, 0)),
            None => outcome(Change::Put(Item::new(arg(2))), |out| write::integer(out, 1)),
        },
        "incr" => add(old, 1),
        "decr" => add(old, -1),
        "incrby" => add(old, integer(&arg(2))?),
        "decrby" => add(old, integer(&arg(2))?.checked_neg().ok_or("ERR decrement would overflow")?),
        "incrbyfloat" => add_float(old, &arg(2)),
        "append" => {
            let new = [&data[..], &arg(2)].concat();
            let len = new.len() as i64;
            outcome(put(old, new), |out| write::integer(out, len))
        }
        "strlen" => outcome(Change::None, |out| write::integer(out, data.len() as i64)),
        "getrange" | "substr" => {
            let (start, end) = (integer(&arg(2))?, integer(&arg(3))?);
            outcome(Change::None, |out| write::bulk(out, part(&data, start, end)))
        }
        "setrange" => setrange(&arg(2), &arg(3), old),
        "expire" => expire(name, TimeUnit::Seconds, args, old, now),
        "pexpire" => expire(name, TimeUnit::Millis, args, old, now),
        "expireat" => expire(name, TimeUnit::UnixSeconds, args, old, now),
        "pexpireat" => expire(name, TimeUnit::UnixMillis, args, old, now),
        "persist" => {
            let change = match old {
                Some(old) if old.expires > 0 => expire_at(old, 0),
                _ => Change::None,
            };
            let changed = i64::from(change != Change::None);
            outcome(change, |out| write::integer(out, changed))
        }
        "ttl" | "pttl" | "expiretime" | "pexpiretime" => ttl(name, old, now),
        "type" => outcome(Change::None, |out| {
            write::simple(out, if old.is_some() { "string" } else { "none" })
        }),
        "del" | "unlink" => outcome(Change::Delete, |out| write::integer(out, i64::from(old.is_some()))),
        _ => Err(format!("ERR command '{name}' is not supported on a Ferrite pool")),
    }
}

/// Replaces the data and keeps the flags and the expiry.
fn put(old: Option<&Item>, data: impl Into<Bytes>) -> Change {
    Change::Put(old.cloned().unwrap_or_default().with(data))
}

fn getex(args: &[Bytes], old: Option<&Item>, now: u64, version: Version) -> Result<Outcome, String> {
    let mut expiry = Expiry::Absent;
    let mut options = args.iter().skip(2);
    while let Some(word) = options.next() {
        expiry.parse(&word.to_ascii_uppercase(), b"PERSIST", &mut options)?;
    }
    let change = match (old, expiry) {
        (None, _) | (_, Expiry::Absent) => Change::None,
        (Some(old), Expiry::Keyword) => expire_at(old, 0),
        (Some(old), Expiry::Time(unit, time)) => expire_at(old, unit.resolve_positive(time, now, "getex")?),
    };
    outcome(change, |out| value(out, version, old))
}

fn expire_at(old: &Item, expires: u64) -> Change {
    Change::Put(Item { expires, ..old.clone() })
}

/// Parses a 64-bit integer in its canonical form. Like Redis, it rejects `+1`, `01` and `-0`.
pub fn integer(text: &[u8]) -> Result<i64, &'static str> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let text = std::str::from_utf8(text).ok().filter(|_| is_canonical);
    text.and_then(|text| text.parse().ok()).ok_or(NOT_A_NUMBER)
}

fn add(old: Option<&Item>, delta: i64) -> Result<Outcome, String> {
    let text = old.map_or(&b"0"[..], |old| &old.data);
    let value = integer(text)?;
    let value = value.checked_add(delta).ok_or("ERR increment or decrement would overflow")?;
    outcome(put(old, value.to_string()), |out| write::integer(out, value))
}

fn add_float(old: Option<&Item>, delta: &[u8]) -> Result<Outcome, String> {
    let parse = |text: &[u8]| {
        std::str::from_utf8(text)
            .ok()?
            .parse::<f64>()
            .ok()
            .filter(|value| !value.is_nan())
    };
    let value = parse(old.map_or(b"0", |old| &old.data)).ok_or(NOT_A_FLOAT)?;
    let delta = parse(delta).ok_or(NOT_A_FLOAT)?;
    let sum = value + delta;
    if !sum.is_finite() {
        return Err("ERR increment would produce NaN or Infinity".into());
    }
    // An exact sum has no more decimals than its operands, so rounding turns 0.1 + 0.2 into 0.3. Redis prints at most 17.
    let places = decimals(value).max(decimals(delta)).min(17);
    let rounded: f64 = format!("{sum:.places$}").parse().unwrap_or(sum);
    // Zero has no sign.
    let data = if rounded == 0.0 { "0".to_owned() } else { rounded.to_string() };
    outcome(put(old, data.clone()), |out| write::bulk(out, data.as_bytes()))
}

/// Returns the number of decimals in the shortest representation of `value`.
fn decimals(value: f64) -> usize {
    value.to_string().split_once('.').map_or(0, |(_, digits)| digits.len())
}

/// Returns the bytes `start..=end`. Negative offsets count from the end.
fn part(data: &[u8], start: i64, end: i64) -> &[u8] {
    let len = data.len() as i64;
    let from_end = |at: i64| if at < 0 { (len + at).max(0) } else { at };
    if start < 0 && end < 0 && start > end {
        return &[];
    }
    let (start, end) = (from_end(start), from_end(end).min(len - 1));
    if start > end {
        return &[];
    }
    data.get(start as usize..=end as usize).unwrap_or_default()
}

fn setrange(offset: &[u8], new: &[u8], old: Option<&Item>) -> Result<Outcome, String> {
    let offset = integer(offset)?;
    let offset = usize::try_from(offset).map_err(|_negative| "ERR offset is out of range")?;
    let before = old.map_or(&[][..], |old| &old.data);
    if new.is_empty() {
        return outcome(Change::None, |out| write::integer(out, before.len() as i64));
    }
    let end = offset.saturating_add(new.len());
    if end > FILLED_MAX.max(before.len()) {
        return Err(TOO_LONG.into());
    }
    let len = before.len().max(end);
    let mut data = Vec::with_capacity(len);
    data.extend_from_slice(before);
    data.resize(len, 0);
    if let Some(place) = data.get_mut(offset..end) {
        place.copy_from_slice(new);
    }
    outcome(put(old, data), |out| write::integer(out, len as i64))
}

fn expire(name: &str, unit: TimeUnit, args: &[Bytes], old: Option<&Item>, now: u64) -> Result<Outcome, String> {
    let (mut nx, mut xx, mut gt, mut lt) = (false, false, false, false);
    for option in args.iter().skip(3) {
        match option.to_ascii_uppercase().as_slice() {
            b"NX" => nx = true,
            b"XX" => xx = true,
            b"GT" => gt = true,
            b"LT" => lt = true,
            _ => return Err(format!("ERR Unsupported option {}", String::from_utf8_lossy(option))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    let at = unit.resolve(integer(args.get(2).ok_or(SYNTAX)?)?, now, name)?;
    // A negative time is in the past, like 0.
    let at = u64::try_from(at).unwrap_or(0);
    let passes = |old: &&Item| match old.expires {
        0 => !xx && !gt,
        current => !nx && (!gt || at > current) && (!lt || at < current),
    };
    let change = match old.filter(passes) {
        None => Change::None,
        Some(_) if at <= now => Change::Delete,
        Some(old) => expire_at(old, at),
    };
    let changed = i64::from(change != Change::None);
    outcome(change, |out| write::integer(out, changed))
}

fn ttl(name: &str, old: Option<&Item>, now: u64) -> Result<Outcome, String> {
    let value = match old.map(|old| old.expires) {
        None => -2,
        Some(0) => -1,
        Some(expires) => {
            let millis = if name.ends_with("ttl") {
                expires.saturating_sub(now)
            } else {
                expires
            };
            let time = if name.starts_with('p') {
                millis
            } else {
                millis.saturating_add(500) / 1000
            };
            i64::try_from(time).unwrap_or(i64::MAX)
        }
    };
    outcome(Change::None, |out| write::integer(out, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;

    fn run(words: &str, old: Option<&Item>) -> (String, Change) {
        let args: Vec<_> = words.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let name = String::from_utf8_lossy(&args[0]).to_lowercase();
        match single(&name, &args, old, NOW, Version::Resp2) {
            Ok(outcome) => (
                String::from_utf8_lossy(&outcome.reply).replace("\r\n", " ").trim().to_owned(),
                outcome.change,
            ),
            Err(text) => (text, Change::None),
        }
    }

    fn item(data: &str, expires: u64) -> Item {
        Item {
            flags: 0,
            expires,
            data: Bytes::from(data.to_owned()),
        }
    }

    #[test]
    fn commands_do_what_redis_does() {
        let ten = item("10", 0);
        let hello = item("Hello", NOW + 5_000);
        for (words, old, reply, change) in [
            ("INCR k", None, ":1", Change::Put(item("1", 0))),
            ("INCRBY k 5", Some(&ten), ":15", Change::Put(item("15", 0))),
            ("DECR k", Some(&hello), NOT_A_NUMBER, Change::None),
            ("INCRBYFLOAT k 0.5", Some(&ten), "$4 10.5", Change::Put(item("10.5", 0))),
            ("APPEND k !", Some(&hello), ":6", Change::Put(item("Hello!", NOW + 5_000))),
            ("STRLEN k", Some(&hello), ":5", Change::None),
            ("GETRANGE k -3 -1", Some(&hello), "$3 llo", Change::None),
            ("GETRANGE k 10 20", Some(&hello), "$0", Change::None),
            ("SETRANGE k 1 EY", Some(&hello), ":5", Change::Put(item("HEYlo", NOW + 5_000))),
            ("SETRANGE k 2 x", None, ":3", Change::Put(item("\0\0x", 0))),
            ("SETRANGE k 8388608 x", None, TOO_LONG, Change::None),
            ("SETNX k v", Some(&ten), ":0", Change::None),
            ("GETDEL k", Some(&ten), "$2 10", Change::Delete),
            ("GETDEL k", None, "$-1", Change::Delete),
            ("TTL k", Some(&hello), ":5", Change::None),
            ("PTTL k", Some(&hello), ":5000", Change::None),
            ("TTL k", Some(&ten), ":-1", Change::None),
            ("TTL k", None, ":-2", Change::None),
            ("EXPIRE k 7", Some(&ten), ":1", Change::Put(item("10", NOW + 7_000))),
            ("EXPIRE k 7 XX", Some(&ten), ":0", Change::None),
            ("PEXPIRE k -1", Some(&ten), ":1", Change::Delete),
            ("PERSIST k", Some(&hello), ":1", Change::Put(item("Hello", 0))),
            ("GETEX k PX 9", Some(&ten), "$2 10", Change::Put(item("10", NOW + 9))),
            ("TYPE k", Some(&ten), "+string", Change::None),
        ] {
            assert_eq!(run(words, old), (reply.to_owned(), change), "{words}");
        }
    }

    #[test]
    fn counters_take_steps_of_nineteen_digits() {
        for (words, reply) in [
            ("INCRBY k 9223372036854775807", ":9223372036854775807"),
            ("INCRBY k -9223372036854775808", ":-9223372036854775808"),
            ("DECRBY k 9223372036854775807", ":-9223372036854775807"),
            ("INCRBY k 9223372036854775808", NOT_A_NUMBER),
        ] {
            assert_eq!(run(words, None).0, reply, "{words}");
        }
    }

    /// The expected sums are those of Redis 7.0.
    #[test]
    fn float_sums_are_rounded() {
        for (old, delta, sum) in [
            ("0.1", "0.2", "0.3"),
            ("0.7", "0.1", "0.8"),
            ("100.1", "-100", "0.1"),
            ("0.1", "-0.1", "0"),
            ("5.0e3", "2.0e2", "5200"),
            ("1234567890123456", "1", "1234567890123457"),
            ("0", "3.141592653589793", "3.141592653589793"),
            ("0", "1.5e-7", "0.00000015"),
            ("0", "-1e-18", "0"),
        ] {
            let expected = (format!("${} {sum}", sum.len()), Change::Put(item(sum, 0)));
            assert_eq!(run(&format!("INCRBYFLOAT k {delta}"), Some(&item(old, 0))), expected);
        }
    }

    #[test]
    fn set_reads_the_old_item_only_if_an_option_needs_it() {
        let parse = |options: &str| {
            let args: Vec<_> = format!("SET k new {options}")
                .split(' ')
                .map(|word| Bytes::from(word.to_owned()))
                .collect();
            Set::parse("set", &args, NOW).expect("is valid")
        };
        assert_eq!(parse("ex 5").unconditional(), Some(item("new", NOW + 5_000)));
        for options in ["NX", "XX", "GET", "KEEPTTL"] {
            assert_eq!(parse(options).unconditional(), None, "{options}");
        }
        let kept = parse("KEEPTTL").apply(Some(&item("old", NOW + 1)), Version::Resp2);
        assert_eq!(kept.change, Change::Put(item("new", NOW + 1)));
    }
}
