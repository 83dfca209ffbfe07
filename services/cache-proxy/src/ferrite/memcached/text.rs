//! Parses commands of the text protocol into calls, and formats their replies.

use std::borrow::Cow;

use bytes::Bytes;

use super::{BAD_LINE, Call, Count, Mode, Operation, Put, Response, Status, cas_token, unsigned};
use crate::ferrite::Item;
use crate::resp::number;

/// The format of the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// The items that were found, then `END`.
    Items {
        with_cas: bool,
    },
    Line,
}

/// Parses a command whose `noreply` has been removed. The error is the line to reply with.
pub(super) fn call(words: &[&[u8]], block: &[u8]) -> Result<Call, Cow<'static, str>> {
    let name = words.first().copied().unwrap_or_default();
    let key = || words.get(1).map(|key| Bytes::copy_from_slice(key)).ok_or("ERROR");
    let number_at = |at: usize| words.get(at).and_then(|word| number(word)).ok_or(BAD_LINE);
    let has = |count: usize| if words.len() == count { Ok(()) } else { Err("ERROR") };
    let (first, operation, compare, form) = match name {
        b"get" | b"gets" => (1, Operation::Get, None, items(name)),
        b"gat" | b"gats" => {
            let time = number_at(1).map_err(|_error| "CLIENT_ERROR invalid exptime argument")?;
            (2, Operation::Touch { time }, None, items(name))
        }
        b"delete" => {
            let is_plain = words.len() == 2 || (words.len() == 3 && words.get(2) == Some(&&b"0"[..]));
            if !is_plain {
                return Err("CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]".into());
            }
            (1, Operation::Delete, None, Form::Line)
        }
        b"touch" => {
            has(3)?;
            let time = number_at(2).map_err(|_error| "CLIENT_ERROR invalid exptime argument")?;
            (1, Operation::Touch { time }, None, Form::Line)
        }
        b"incr" | b"decr" => {
            has(3)?;
            let delta = words.get(2).and_then(|word| unsigned(word));
            let count = Count {
                is_up: name == b"incr",
                delta: delta.ok_or("CLIENT_ERROR invalid numeric delta argument")?,
                initial: None,
                time: None,
            };
            (1, Operation::Count(count), None, Form::Line)
        }
        _ => {
            has(if name == b"cas" { 6 } else { 5 })?;
            let put = Put {
                mode: mode(name),
                flags: u32::try_from(number_at(2)?).map_err(|_error| BAD_LINE)?,
                time: number_at(3)?,
                data: Bytes::copy_from_slice(block),
                creates: false,
            };
            let compare = words.get(5).map(|word| unsigned(word).ok_or(BAD_LINE)).transpose()?;
            (1, Operation::Put(put), compare, Form::Line)
        }
    };
    let keys = match form {
        Form::Line => vec![key()?],
        Form::Items { .. } => words.iter().skip(first).map(|key| Bytes::copy_from_slice(key)).collect(),
    };
    Ok(Call {
        keys,
        operation,
        compare,
        form: super::Form::Text(form),
    })
}

fn items(name: &[u8]) -> Form {
    Form::Items {
        with_cas: name.ends_with(b"s"),
    }
}

fn mode(name: &[u8]) -> Mode {
    match name {
        b"add" => Mode::Add,
        b"replace" => Mode::Replace,
        b"append" => Mode::Append,
        b"prepend" => Mode::Prepend,
        _ => Mode::Set,
    }
}

impl Form {
    pub(super) fn write(self, out: &mut Vec<u8>, key: &[u8], operation: &Operation, response: &Response) {
        match (self, &response.item) {
            (Form::Line, item) => {
                out.extend_from_slice(&line(operation, response.status, item.as_ref()));
                out.extend_from_slice(b"\r\n");
            }
            (Form::Items { with_cas }, Some(item)) => value(out, key, item, with_cas),
            (Form::Items { .. }, None) => {}
        }
    }

    /// Writes the end of the reply, after the last key.
    pub(super) fn end(self, out: &mut Vec<u8>) {
        if let Form::Items { .. } = self {
            out.extend_from_slice(b"END\r\n");
        }
    }
}

fn line(operation: &Operation, status: Status, item: Option<&Item>) -> Bytes {
    let text: &'static [u8] = match (status, operation) {
        (Status::Done, Operation::Count(_)) => return item.map(|item| item.data.clone()).unwrap_or_default(),
        (Status::Done, Operation::Put(_)) => b"STORED",
        (Status::Done, Operation::Delete) => b"DELETED",
        (Status::Done, Operation::Clear) => b"OK",
        (Status::Done, Operation::Touch { .. } | Operation::Get) => b"TOUCHED",
        (Status::Missing, _) => b"NOT_FOUND",
        (Status::NotStored, _) => b"NOT_STORED",
        (Status::CasMismatch, _) => b"EXISTS",
        (Status::NotNumeric, _) => b"CLIENT_ERROR cannot increment or decrement non-numeric value",
    };
    Bytes::from_static(text)
}

fn value(out: &mut Vec<u8>, key: &[u8], item: &Item, with_cas: bool) {
    out.extend_from_slice(b"VALUE ");
    out.extend_from_slice(key);
    out.extend_from_slice(format!(" {} {}", item.flags, item.data.len()).as_bytes());
    if with_cas {
        out.extend_from_slice(format!(" {}", cas_token(item)).as_bytes());
    }
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(&item.data);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str, block: &str) -> Result<Call, Cow<'static, str>> {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        call(&words, block.as_bytes())
    }

    #[test]
    fn commands_become_calls() {
        let cas = read("cas k 7 10 1 18446744073709551615", "x").expect("reads");
        assert_eq!(cas.compare, Some(u64::MAX));
        assert!(matches!(cas.operation, Operation::Put(put) if (put.mode, put.flags, put.time) == (Mode::Set, 7, 10)));
        let gats = read("gats 30 a b", "").expect("reads");
        assert_eq!((gats.keys.len(), gats.operation), (2, Operation::Touch { time: 30 }));
        assert!(read("delete k 0", "").is_ok());
    }

    #[test]
    fn bad_lines_are_answered() {
        for (line, expected) in [
            ("incr k x", "CLIENT_ERROR invalid numeric delta argument"),
            ("incr k", "ERROR"),
            ("touch k x", "CLIENT_ERROR invalid exptime argument"),
            ("gat x k", "CLIENT_ERROR invalid exptime argument"),
            ("set k -1 0 1", BAD_LINE),
            ("cas k 0 0 1", "ERROR"),
            ("cas k 0 0 1 x", BAD_LINE),
        ] {
            assert_eq!(read(line, "x").map(|call| call.operation), Err(expected.into()), "{line}");
        }
    }
}
