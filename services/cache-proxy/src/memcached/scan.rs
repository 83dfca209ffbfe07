//! The forms of server replies, how to find their ends, and which of them reach the client.

use crate::mailbox::Mailbox;
use crate::resp::reply::Found;
use crate::resp::{LINE_MAX, Malformed, number};

/// The form of a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// RESP, delivered unchanged.
    #[default]
    Resp,
    /// The RESP reply that ends a transaction. The mailbox records whether it committed.
    Exec,
    /// The RESP reply to `SCAN`, with the indexes of this server and the next.
    Scan { at: u16, next: u16 },
    /// One line.
    Line,
    /// Items, then `END`.
    Items,
    /// Like `Items`, for a batch of this many requests that starts with this one.
    Gets(u16),
    /// Lines that begin with `STAT`, `ITEM` or `PREFIX`, then one that does not.
    Stats,
    /// A line, with a block of data if it begins with `VA`.
    Meta,
    /// A line in reply to `ms`, which not every server supports: see [`supports_ms`].
    MetaStore,
    /// A binary packet; the opcode and the opaque that the client sent.
    Binary { opcode: u8, opaque: u32 },
}

/// The replies that the client suppressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quiet {
    #[default]
    Nothing,
    Everything,
    /// Lines that begin with one of two words.
    Lines([[u8; 2]; 2]),
    /// Binary: success.
    Success,
    /// Binary: anything but success.
    Failure,
}

/// What is expected in reply to a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expected {
    pub form: Form,
    pub quiet: Quiet,
}

/// Returns true if the server with this reply to `version` supports the current syntax of `ms`. The length after the key was
/// introduced in 1.6.10, and an older server would run the value as commands.
pub fn supports_ms(answer: &[u8]) -> bool {
    let text = std::str::from_utf8(answer).unwrap_or_default();
    let numbers = text
        .strip_prefix("VERSION ")
        .unwrap_or_default()
        .split(|char: char| !char.is_ascii_digit());
    numbers.map_while(|number| number.parse::<u32>().ok()).ge([1, 6, 10])
}

/// The header length of a binary packet.
pub const HEAD: usize = 24;

impl Expected {
    /// Expects a reply to `SCAN`.
    pub fn scan(at: u16, next: u16) -> Expected {
        Expected {
            form: Form::Scan { at, next },
            quiet: Quiet::Nothing,
        }
    }

    /// Encodes an error in the expected form. `text` starts with a RESP error code.
    pub fn error(&self, text: &str) -> Vec<u8> {
        let mut out = Vec::new();
        if self.quiet == Quiet::Everything {
            return out;
        }
        match self.form {
            Form::Resp | Form::Exec | Form::Scan { .. } => crate::resp::write::error(&mut out, text),
            Form::Binary { opcode, opaque } => {
                out.extend_from_slice(&super::binary::packet(
                    opcode,
                    super::binary::STATUS_FAILED,
                    opaque,
                    text.as_bytes(),
                ));
            }
            _ => {
                let text = text.split_once(' ').map_or(text, |(_code, text)| text);
                out.extend_from_slice(b"SERVER_ERROR ");
                out.extend(
                    text.bytes()
                        .map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }),
                );
                out.extend_from_slice(b"\r\n");
            }
        }
        out
    }

    /// Returns true for a quiet get, binary or meta, which answers a miss with nothing. Clients build multi-gets from these.
    pub fn is_quiet_get(&self) -> bool {
        matches!(self.quiet, Quiet::Failure | Quiet::Lines([[b'E', b'N'], _]))
    }

    /// Delivers a server's reply.
    #[inline]
    pub fn deliver(&self, to: &Mailbox, request: u64, part: u16, reply: &[u8]) {
        match self.form {
            Form::Resp => to.deliver(request, part, reply),
            _ => self.deliver_other(to, request, part, reply),
        }
    }

    fn deliver_other(&self, to: &Mailbox, request: u64, part: u16, reply: &[u8]) {
        if let Form::Scan { at, next } = self.form {
            return crate::redis::deliver_scan(to, request, u64::from(at), u64::from(next), reply);
        }
        if self.form == Form::Exec {
            // A null array means that a watched key had changed.
            to.has_committed.set(reply.starts_with(b"*") && !reply.starts_with(b"*-"));
            return to.deliver(request, part, reply);
        }
        if self.is_suppressed(reply) {
            return to.deliver(request, part, b"");
        }
        match self.form {
            Form::Binary { opcode, .. } if reply.get(1) != Some(&opcode) => {
                let mut reply = reply.to_vec();
                if let Some(place) = reply.get_mut(1) {
                    *place = opcode;
                }
                to.deliver(request, part, &reply);
            }
            _ => to.deliver(request, part, reply),
        }
    }

    fn is_suppressed(&self, reply: &[u8]) -> bool {
        let status = || reply.get(6..8).unwrap_or_default() == [0, 0];
        match self.quiet {
            Quiet::Nothing => false,
            Quiet::Everything => true,
            Quiet::Lines(words) => words.iter().any(|word| reply.starts_with(word)),
            Quiet::Success => status(),
            Quiet::Failure => !status(),
        }
    }
}

/// The progress within one reply.
#[derive(Debug, Default)]
pub struct Scanner {
    at: usize,
}

impl Scanner {
    /// Looks for a reply of the expected form at the start of `bytes`. After an incomplete result, the next call must pass the
    /// same bytes with more appended.
    pub fn scan(&mut self, bytes: &[u8], expected: &Expected, bytes_max: usize) -> Result<Found, Malformed> {
        let bytes_max = match expected.form {
            Form::Gets(count) => bytes_max.saturating_mul(count.into()),
            _ => bytes_max,
        };
        let found = match expected.form {
            Form::Binary { .. } => binary(bytes),
            Form::Items | Form::Gets(_) => self.items(bytes),
            Form::Stats => self.stats(bytes),
            Form::Meta => meta(bytes),
            _ => Ok(line(bytes, 0)?.map_or(more(bytes), Found::Reply)),
        }?;
        match found {
            Found::Reply(length) | Found::More { needed: length } if length > bytes_max => return Err(Malformed::Large),
            Found::Reply(_) => self.at = 0,
            Found::More { .. } => {}
        }
        Ok(found)
    }

    fn items(&mut self, bytes: &[u8]) -> Result<Found, Malformed> {
        loop {
            let Some(end) = line(bytes, self.at)? else {
                return Ok(more(bytes));
            };
            let text = bytes.get(self.at..end).unwrap_or_default();
            if !text.starts_with(b"VALUE ") {
                return Ok(Found::Reply(end));
            }
            let (_, size) = item_head(text).ok_or(Malformed::Bulk)?;
            let item = end.saturating_add(size).saturating_add(2);
            if item > bytes.len() {
                return Ok(Found::More { needed: item });
            }
            self.at = item;
        }
    }
}

impl Scanner {
    fn stats(&mut self, bytes: &[u8]) -> Result<Found, Malformed> {
        loop {
            let Some(end) = line(bytes, self.at)? else {
                return Ok(more(bytes));
            };
            let line = bytes.get(self.at..end).unwrap_or_default();
            let continues = [&b"STAT "[..], b"ITEM ", b"PREFIX "]
                .iter()
                .any(|word| line.starts_with(word));
            if !continues {
                return Ok(Found::Reply(end));
            }
            self.at = end;
        }
    }
}

/// Parses the key and the size from the first line of an item.
fn item_head(text: &[u8]) -> Option<(&[u8], usize)> {
    let rest = text.strip_prefix(b"VALUE ")?.trim_ascii_end();
    let (key, rest) = rest.split_at_checked(memchr::memchr(b' ', rest)?)?;
    let size = rest.split(|byte| *byte == b' ').nth(2).and_then(number)?;
    Some((key, usize::try_from(size).ok()?))
}

/// Returns the key and all bytes of the item at the start of `bytes`, if it is complete.
pub fn item(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = line(bytes, 0).ok()??;
    let (key, size) = item_head(bytes.get(..end)?)?;
    Some((key, bytes.get(..end.checked_add(size)?.checked_add(2)?)?))
}

fn more(bytes: &[u8]) -> Found {
    Found::More { needed: bytes.len() + 1 }
}

/// Returns the offset after the line that starts at `at`, if it is complete.
fn line(bytes: &[u8], at: usize) -> Result<Option<usize>, Malformed> {
    let rest = bytes.get(at..).unwrap_or_default();
    match memchr::memchr(b'\n', rest.get(..rest.len().min(LINE_MAX)).unwrap_or_default()) {
        Some(end) => Ok(Some(at + end + 1)),
        None if rest.len() >= LINE_MAX => Err(Malformed::Line),
        None => Ok(None),
    }
}

fn meta(bytes: &[u8]) -> Result<Found, Malformed> {
    let Some(end) = line(bytes, 0)? else {
        return Ok(more(bytes));
    };
    let text = bytes.get(..end).unwrap_or_default();
    if !text.starts_with(b"VA ") {
        return Ok(Found::Reply(end));
    }
    let size = text.trim_ascii_end().split(|byte| *byte == b' ').nth(1).and_then(number);
    let size = size.and_then(|size| usize::try_from(size).ok()).ok_or(Malformed::Bulk)?;
    let item = end.saturating_add(size).saturating_add(2);
    Ok(if item > bytes.len() {
        Found::More { needed: item }
    } else {
        Found::Reply(item)
    })
}

fn binary(bytes: &[u8]) -> Result<Found, Malformed> {
    match bytes.first() {
        Some(&super::binary::REPLY) | None => {}
        Some(_) => return Err(Malformed::Type),
    }
    let Some([.., b0, b1, b2, b3, _, _, _, _, _, _, _, _, _, _, _, _]) = bytes.first_chunk::<HEAD>() else {
        return Ok(Found::More { needed: HEAD });
    };
    let length = HEAD.saturating_add(u32::from_be_bytes([*b0, *b1, *b2, *b3]) as usize);
    Ok(if length > bytes.len() {
        Found::More { needed: length }
    } else {
        Found::Reply(length)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expected(form: Form) -> Expected {
        Expected {
            form,
            quiet: Quiet::Nothing,
        }
    }

    #[test]
    fn reply_ends_are_found_at_every_split_point() {
        let packet = super::super::binary::packet(0, 0, 7, b"hello");
        for (form, reply) in [
            (Form::Line, &b"STORED\r\n"[..]),
            (Form::Items, b"VALUE a 0 5\r\nEND\r\n\r\nVALUE b 1 1 99\r\nx\r\nEND\r\n"),
            (Form::Items, b"END\r\n"),
            (Form::Items, b"SERVER_ERROR out of memory\r\n"),
            (Form::Meta, b"VA 4 t30\r\nHD\r\n\r\n"),
            (Form::Stats, b"ITEM a [1 b; 0 s]\r\nSTAT b 1\r\nEND\r\n"),
            (Form::Meta, b"EN\r\n"),
            (Form::Binary { opcode: 0, opaque: 7 }, &packet),
        ] {
            let mut bytes = reply.to_vec();
            bytes.extend_from_slice(b"NEXT\r\n");
            for cut in 0..reply.len() {
                let mut scanner = Scanner::default();
                let first = scanner.scan(&bytes[..cut], &expected(form), 1 << 20);
                assert!(
                    matches!(first, Ok(Found::More { needed }) if needed > cut),
                    "{form:?} {cut} {first:?}"
                );
                let whole = scanner.scan(&bytes, &expected(form), 1 << 20);
                assert_eq!(whole, Ok(Found::Reply(reply.len())), "{form:?} {cut}");
            }
        }
    }

    #[test]
    fn invalid_replies_get_the_right_error() {
        let scan = |form, bytes: &[u8]| Scanner::default().scan(bytes, &expected(form), 1 << 20);
        assert_eq!(scan(Form::Items, b"VALUE a 0 x\r\n"), Err(Malformed::Bulk));
        assert_eq!(scan(Form::Items, b"VALUE a 0 99999999\r\n"), Err(Malformed::Large));
        assert_eq!(scan(Form::Meta, b"VA -1\r\n"), Err(Malformed::Bulk));
        assert_eq!(
            scan(Form::Binary { opcode: 0, opaque: 0 }, b"STORED\r\n"),
            Err(Malformed::Type)
        );
    }

    #[test]
    fn ms_support_depends_on_the_server_version() {
        for new in ["VERSION 1.6.10\r\n", "VERSION 1.6.18-ferrite-0.1.0\r\n", "VERSION 2.0\r\n"] {
            assert!(supports_ms(new.as_bytes()), "{new}");
        }
        for old in [
            "VERSION 1.6.9\r\n",
            "VERSION 1.5.22\r\n",
            "VERSION 1.6\r\n",
            "ERROR\r\n",
            "VERSION x\r\n",
        ] {
            assert!(!supports_ms(old.as_bytes()), "{old}");
        }
    }

    #[test]
    fn errors_have_the_form_of_the_protocol() {
        assert_eq!(expected(Form::Line).error("ERR gone"), b"SERVER_ERROR gone\r\n");
        assert_eq!(expected(Form::Resp).error("ERR gone"), b"-ERR gone\r\n");
        let noreply = Expected {
            form: Form::Line,
            quiet: Quiet::Everything,
        };
        assert_eq!(
            noreply.error("ERR gone"),
            b"",
            "a noreply client would take the error for its next reply"
        );
        assert_eq!(
            expected(Form::Binary { opcode: 1, opaque: 2 }).error("ERR gone").len(),
            HEAD + 8
        );
    }
}
