//! The meta commands `mg`, `ms`, `md`, `ma` and `me`.
//!
//! Items do not record staleness, recache winners or earlier reads, so the flags that need those are rejected.

use std::borrow::Cow;

use bytes::Bytes;

use super::{BAD_LINE, Call, Count, Mode, Operation, Put, Response, Status, cas_token, unsigned};
use crate::ferrite::Item;
use crate::resp::number;

/// The supported flags of each command. `u` has no effect because there is no LRU list.
const SUPPORTED: &[(&[u8], &[u8])] = &[
    (b"mg", b"bcfkOqstuvT"),
    (b"ms", b"bckOqCFTMN"),
    (b"md", b"bkOqC"),
    (b"ma", b"bckOqtvCNJDTM"),
    (b"me", b"b"),
];
/// Routing hints for proxies, which memcached ignores.
const IGNORED: &[u8] = b"PL";
/// Flags that memcached has and a Ferrite pool does not support.
const UNSUPPORTED: &[u8] = b"hlENRIxS";
/// The longest opaque token, including its `O`.
const OPAQUE_MAX: usize = 32;
const BAD_TOKEN: &str = "CLIENT_ERROR bad token in command line format";
/// The one error that `md` and `ma` report for any malformed flag.
const BAD_FLAG: &str = "CLIENT_ERROR invalid or duplicate flag";

/// What is needed to format the reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Form {
    name: [u8; 2],
    /// The key as the client sent it, possibly in base64.
    key: Bytes,
    flags: Vec<Bytes>,
}

/// The flags of a request.
struct Flags<'a> {
    words: &'a [&'a [u8]],
    /// The error for a malformed token.
    bad_token: &'static str,
}

impl<'a> Flags<'a> {
    /// Returns the token after `flag`, if the flag is present.
    fn token(&self, flag: u8) -> Option<&'a [u8]> {
        let found = self
            .words
            .iter()
            .find_map(|word| word.split_first().filter(|(first, _)| **first == flag))?;
        Some(found.1)
    }

    fn number(&self, flag: u8) -> Result<Option<i64>, &'static str> {
        let token = self.token(flag);
        token.map(|token| number(token).ok_or(self.bad_token)).transpose()
    }

    fn unsigned(&self, flag: u8) -> Result<Option<u64>, &'static str> {
        let token = self.token(flag);
        token.map(|token| unsigned(token).ok_or(self.bad_token)).transpose()
    }
}

/// Parses a command whose `q` flag has been removed. `key` is the decoded key. The error is the line to reply with.
pub(super) fn call(words: &[&[u8]], key: &[u8], block: &[u8]) -> Result<Call, Cow<'static, str>> {
    let (Some(name), Some(raw_key)) = (words.first().and_then(|name| <[u8; 2]>::try_from(*name).ok()), words.get(1)) else {
        return Err(BAD_LINE.into());
    };
    let first = if name == *b"ms" { 3 } else { 2 };
    let flags = words.get(first..).unwrap_or_default();
    check(&name, flags)?;
    let flags = Flags {
        words: flags,
        bad_token: if matches!(&name, b"md" | b"ma") { BAD_FLAG } else { BAD_TOKEN },
    };
    if flags.token(b'O').is_some_and(|token| token.len() >= OPAQUE_MAX) {
        return Err("CLIENT_ERROR opaque token too long".into());
    }
    let compare = flags.unsigned(b'C')?;
    let time = flags.number(b'T')?;
    let operation = match &name {
        b"mg" => time.map_or(Operation::Get, |time| Operation::Touch { time }),
        b"ms" => Operation::Put(put(&flags, time.unwrap_or(0), block)?),
        b"md" => Operation::Delete,
        b"ma" => Operation::Count(count(&flags, time)?),
        _ => Operation::Get,
    };
    let compare = match &operation {
        Operation::Put(put) if put.mode == Mode::Add => None,
        // For these operations, a token of 0 disables the comparison.
        Operation::Put(Put {
            mode: Mode::Append | Mode::Prepend,
            ..
        })
        | Operation::Count(_) => compare.filter(|token| *token != 0),
        _ => compare,
    };
    Ok(Call {
        keys: vec![Bytes::copy_from_slice(key)],
        operation,
        compare,
        form: super::Form::Meta(Form {
            name,
            key: Bytes::copy_from_slice(raw_key),
            flags: flags.words.iter().map(|flag| Bytes::copy_from_slice(flag)).collect(),
        }),
    })
}

fn check(name: &[u8; 2], flags: &[&[u8]]) -> Result<(), Cow<'static, str>> {
    let supported = SUPPORTED
        .iter()
        .find(|(known, _)| known == name)
        .map_or(&b""[..], |(_, supported)| *supported);
    let mut seen = [false; 128];
    for flag in flags.iter().filter_map(|word| word.first()) {
        if !supported.contains(flag) && !IGNORED.contains(flag) {
            return Err(if UNSUPPORTED.contains(flag) {
                format!("CLIENT_ERROR flag {} is not supported on a Ferrite pool", char::from(*flag)).into()
            } else {
                "CLIENT_ERROR invalid flag".into()
            });
        }
        if let Some(seen) = seen.get_mut(usize::from(*flag))
            && std::mem::replace(seen, true)
        {
            let is_generic = matches!(name, b"md" | b"ma");
            return Err(if is_generic { BAD_FLAG } else { "CLIENT_ERROR duplicate flag" }.into());
        }
    }
    Ok(())
}

fn put(flags: &Flags<'_>, time: i64, block: &[u8]) -> Result<Put, Cow<'static, str>> {
    let client_flags = flags.unsigned(b'F').map_err(|_error| BAD_LINE)?.unwrap_or(0);
    let creates = flags.number(b'N')?;
    let mode = match flags.token(b'M') {
        None | Some(b"S") => Mode::Set,
        Some(b"E") => Mode::Add,
        Some(b"R") => Mode::Replace,
        Some(b"A") => Mode::Append,
        Some(b"P") => Mode::Prepend,
        Some([_]) => return Err("CLIENT_ERROR invalid mode for ms M token".into()),
        Some(_) => return Err("CLIENT_ERROR incorrect length for M token".into()),
    };
    let creates = creates.filter(|_| matches!(mode, Mode::Append | Mode::Prepend));
    Ok(Put {
        mode,
        flags: u32::try_from(client_flags).map_err(|_error| BAD_LINE)?,
        // An item that an append creates takes its expiry from `N`.
        time: creates.unwrap_or(time),
        data: Bytes::copy_from_slice(block),
        creates: creates.is_some(),
    })
}

fn count(flags: &Flags<'_>, time: Option<i64>) -> Result<Count, Cow<'static, str>> {
    let initial = flags.unsigned(b'J')?.unwrap_or(0);
    let delta = flags.unsigned(b'D')?.unwrap_or(1);
    let creates = flags.number(b'N')?;
    let is_up = match flags.token(b'M') {
        None | Some(b"I" | b"+") => true,
        Some(b"D" | b"-") => false,
        Some([_]) => return Err("CLIENT_ERROR invalid mode for ma M token".into()),
        Some(_) => return Err(BAD_FLAG.into()),
    };
    Ok(Count {
        is_up,
        delta,
        initial: creates.map(|time| (initial, time)),
        time,
    })
}

impl Form {
    fn has(&self, flag: u8) -> bool {
        self.flags.iter().any(|word| word.first() == Some(&flag))
    }

    pub(super) fn write(&self, out: &mut Vec<u8>, response: &Response, now: u64) {
        let item = response.item.as_ref();
        match (response.status, &self.name, item) {
            (Status::Done, b"me", Some(item)) => return self.explain(out, item, now),
            (Status::Done, b"mg" | b"ma", Some(item)) if self.has(b'v') => {
                out.extend_from_slice(format!("VA {}", item.data.len()).as_bytes());
                self.write_flags(out, Some(item), now);
                out.extend_from_slice(b"\r\n");
                out.extend_from_slice(&item.data);
            }
            (Status::NotNumeric, ..) => {
                out.extend_from_slice(b"CLIENT_ERROR cannot increment or decrement non-numeric value");
            }
            (Status::Missing, b"me", _) => out.extend_from_slice(b"EN"),
            (status, ..) => {
                out.extend_from_slice(match status {
                    Status::Done => b"HD",
                    Status::Missing if self.name == *b"mg" => b"EN",
                    Status::Missing => b"NF",
                    Status::CasMismatch => b"EX",
                    Status::NotStored | Status::NotNumeric => b"NS",
                });
                self.write_flags(out, item, now);
            }
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Writes the values that the flags request, in the order of the flags.
    fn write_flags(&self, out: &mut Vec<u8>, item: Option<&Item>, now: u64) {
        for flag in &self.flags {
            let text = match (flag.first(), item) {
                (Some(b'O'), _) => String::from_utf8_lossy(flag).into_owned(),
                // The key is returned in base64 if it was sent that way.
                (Some(b'k'), _) if self.has(b'b') => format!("k{} b", String::from_utf8_lossy(&self.key)),
                (Some(b'k'), _) => format!("k{}", String::from_utf8_lossy(&self.key)),
                (Some(b'c'), Some(item)) => format!("c{}", cas_token(item)),
                (Some(b'f'), Some(item)) => format!("f{}", item.flags),
                (Some(b's'), Some(item)) => format!("s{}", item.data.len()),
                (Some(b't'), Some(item)) => format!("t{}", seconds_left(item, now)),
                _ => continue,
            };
            out.push(b' ');
            out.extend_from_slice(text.as_bytes());
        }
    }

    /// Writes the human-readable reply to `me`.
    fn explain(&self, out: &mut Vec<u8>, item: &Item, now: u64) {
        out.extend_from_slice(b"ME ");
        out.extend_from_slice(&self.key);
        let (left, cas_token, size) = (seconds_left(item, now), cas_token(item), item.data.len());
        out.extend_from_slice(format!(" exp={left} cas={cas_token} size={size}\r\n").as_bytes());
    }
}

/// Returns the remaining TTL in seconds, rounded up, or -1 if the item does not expire.
fn seconds_left(item: &Item, now: u64) -> i64 {
    match item.expires {
        0 => -1,
        expires => expires.saturating_sub(now).div_ceil(1000) as i64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Call, Cow<'static, str>> {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        call(&words, words[1], b"x")
    }

    #[test]
    fn flags_become_calls() {
        let set = read("ms k 1 T60 F5 C77 MA N30").expect("reads");
        assert_eq!(set.compare, Some(77));
        assert!(
            matches!(set.operation, Operation::Put(put) if (put.mode, put.flags, put.time, put.creates) == (Mode::Append, 5, 30, true))
        );
        let sum = read("ma k N60 J13 D20 MD").expect("reads");
        assert!(
            matches!(sum.operation, Operation::Count(count) if !count.is_up && count.delta == 20 && count.initial == Some((13, 60)))
        );
        assert_eq!(read("mg k v T5").expect("reads").operation, Operation::Touch { time: 5 });
    }

    #[test]
    fn invalid_and_unsupported_flags_are_rejected() {
        for (line, expected) in [
            ("mg k v v", "CLIENT_ERROR duplicate flag"),
            ("mg k !", "CLIENT_ERROR invalid flag"),
            ("mg k h", "CLIENT_ERROR flag h is not supported on a Ferrite pool"),
            ("ms k 1 MX", "CLIENT_ERROR invalid mode for ms M token"),
            ("ma k Dx", BAD_FLAG),
        ] {
            assert_eq!(read(line).map(|call| call.operation), Err(expected.into()), "{line}");
        }
    }
}
