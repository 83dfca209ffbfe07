//! Parses the requests of memcached clients, as pure functions of the input bytes.

use std::borrow::Cow;

use base64::Engine as _;

use super::KEY_MAX;
use super::scan::{HEAD, Quiet};
use crate::resp::{LINE_MAX, number};

/// The syntax of a text command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A retrieval, with the number of words before its first key.
    Get(usize),
    /// A storage command, with the index of the word that holds the length of its data block.
    Store(usize),
    /// One key, and a reply of one line.
    Plain,
    Meta,
    /// A meta command with a block of data.
    MetaStore,
    Local,
}

const COMMANDS: &[(&str, Kind)] = &[
    ("get", Kind::Get(1)),
    ("gets", Kind::Get(1)),
    ("gat", Kind::Get(2)),
    ("gats", Kind::Get(2)),
    ("set", Kind::Store(4)),
    ("add", Kind::Store(4)),
    ("replace", Kind::Store(4)),
    ("append", Kind::Store(4)),
    ("prepend", Kind::Store(4)),
    ("cas", Kind::Store(4)),
    ("delete", Kind::Plain),
    ("incr", Kind::Plain),
    ("decr", Kind::Plain),
    ("touch", Kind::Plain),
    ("mg", Kind::Meta),
    ("md", Kind::Meta),
    ("ma", Kind::Meta),
    ("me", Kind::Meta),
    ("ms", Kind::MetaStore),
    ("mn", Kind::Local),
    ("version", Kind::Local),
    ("verbosity", Kind::Local),
    ("flush_all", Kind::Local),
    ("stats", Kind::Local),
    ("quit", Kind::Local),
];

/// The result of parsing a text command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Text<'a> {
    /// The command is incomplete. Parsing can continue once the input has this many bytes.
    More(usize),
    Command(Command<'a>),
    /// An invalid command: the error line to reply with, and the number of bytes to skip.
    Invalid(&'static str, usize),
    /// The start of the next command cannot be found. The proxy replies with this line and reads nothing more.
    Fatal(&'static str),
}

/// A text command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command<'a> {
    pub kind: Kind,
    /// Starts with the command name.
    pub words: Vec<&'a [u8]>,
    /// The data block with its line end, or empty if the command has none.
    pub block: &'a [u8],
    /// The total length in bytes.
    pub len: usize,
}

/// The fast path for the most common command, a `get` of one key without extra spaces. Returns the key and the whole line. On
/// `None`, the caller must use [`text`].
pub fn single_get(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = bytes.strip_prefix(b"get ")?;
    let len = rest
        .iter()
        .take(KEY_MAX + 1)
        .position(|byte| *byte == b' ' || byte.is_ascii_control())?;
    let (key, end) = rest.split_at_checked(len)?;
    let line = bytes.get(..b"get \r\n".len() + len)?;
    (len > 0 && end.starts_with(b"\r\n")).then_some((key, line))
}

/// The longest line of a multi-get.
const GET_LINE_MAX: usize = 16 * 1024 * 1024;

/// Returns the length limit of the line at the start of `bytes`. As in memcached, only `get` and `gets` may have long lines.
pub fn line_max(bytes: &[u8], bytes_max: usize) -> usize {
    if bytes.starts_with(b"get ") || bytes.starts_with(b"gets ") {
        bytes_max.clamp(LINE_MAX, GET_LINE_MAX)
    } else {
        LINE_MAX
    }
}

/// Parses a text or meta command of at most `bytes_max` bytes.
pub fn text(bytes: &[u8], bytes_max: usize) -> Text<'_> {
    let line_max = line_max(bytes, bytes_max);
    let window = bytes.get(..line_max).unwrap_or(bytes);
    let Some(end) = memchr::memchr(b'\n', window) else {
        return if bytes.len() >= line_max {
            Text::Fatal("CLIENT_ERROR line too long")
        } else {
            Text::More(bytes.len() + 1)
        };
    };
    let head = end + 1;
    let line = window.get(..end).unwrap_or_default();
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty()).collect();
    let name = words.first().copied().unwrap_or_default();
    let Some((_, kind)) = COMMANDS.iter().find(|(known, _)| known.as_bytes() == name) else {
        return Text::Invalid("ERROR", head);
    };
    let kind = *kind;
    // A server stops reading a line at a NUL, and would see a different command.
    let is_plain = !line.iter().any(u8::is_ascii_control);
    if head > SERVER_LINE_MAX && !matches!(name, b"get" | b"gets") {
        return Text::Fatal("CLIENT_ERROR line too long");
    }
    let length_at = match kind {
        Kind::Store(at) => at,
        Kind::MetaStore => 2,
        _ if !is_plain => return Text::Invalid("CLIENT_ERROR bad command line format", head),
        _ => {
            return Text::Command(Command {
                kind,
                words,
                block: b"",
                len: head,
            });
        }
    };
    let declared = words.get(length_at).and_then(|word| number(word));
    let Some(length) = declared.and_then(|length| usize::try_from(length).ok()) else {
        return Text::Invalid("CLIENT_ERROR bad command line format", head);
    };
    let len = head.saturating_add(length).saturating_add(2);
    if len > bytes_max {
        return Text::Fatal("SERVER_ERROR object too large for cache");
    }
    let Some(block) = bytes.get(head..len) else {
        return Text::More(len);
    };
    if !block.ends_with(b"\r\n") {
        return Text::Fatal("CLIENT_ERROR bad data chunk");
    }
    // A server that rejects the line would run the data block as commands, and reply to each.
    if !is_plain || !may_store(kind, &words) {
        return Text::Invalid("CLIENT_ERROR bad command line format", len);
    }
    Text::Command(Command { kind, words, block, len })
}

/// The most words in a meta command that a server accepts.
const META_WORDS_MAX: usize = 19;
/// A server closes the connection, which other clients share, if a line exceeds this length. Only `get` and `gets` are exempt.
const SERVER_LINE_MAX: usize = 2048;

/// Returns true if a server accepts the line of a command with a data block.
fn may_store(kind: Kind, words: &[&[u8]]) -> bool {
    let word_at = |at: usize| {
        words
            .get(at)
            .and_then(|word| std::str::from_utf8(word).ok())
            .unwrap_or_default()
    };
    if kind == Kind::MetaStore {
        return words.len() <= META_WORDS_MAX;
    }
    let is_cas = word_at(0) == "cas";
    let count = if is_cas { 6 } else { 5 };
    let is_whole = words.len() == count || (words.len() == count + 1 && word_at(count) == "noreply");
    let are_numbers = word_at(2).parse::<u32>().is_ok() && word_at(3).parse::<i32>().is_ok();
    is_whole && are_numbers && (!is_cas || word_at(5).parse::<u64>().is_ok())
}

/// A meta command, prepared for forwarding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta<'a> {
    /// The decoded key, which selects the server.
    pub key: Cow<'a, [u8]>,
    /// The words without the `q` flag.
    pub non_quiet: Vec<&'a [u8]>,
    /// The replies that the client suppressed.
    pub quiet: Quiet,
}

/// Parses the words of a meta command. The error is the line to reply with.
pub fn meta<'a>(command: &Command<'a>) -> Result<Meta<'a>, &'static str> {
    let words = &command.words;
    let first_flag = if command.kind == Kind::MetaStore { 3 } else { 2 };
    // Servers identify a flag by its first letter only.
    let is_flag = |flag: u8, word: &[u8]| word.first() == Some(&flag);
    let has = |flag: u8| words.iter().skip(first_flag).any(|word| is_flag(flag, word));
    let raw = words.get(1).copied().filter(|key| is_key(key));
    let raw = raw.ok_or("CLIENT_ERROR bad command line format")?;
    let key = if has(b'b') {
        base64::engine::general_purpose::STANDARD
            .decode(raw)
            .map_err(|_error| "CLIENT_ERROR error decoding key")?
            .into()
    } else {
        Cow::Borrowed(raw)
    };
    let is_quiet = has(b'q');
    let quiet = match (is_quiet, words.first().copied().unwrap_or_default()) {
        (true, b"mg") => Quiet::Lines([*b"EN", *b"EN"]),
        (true, b"ms") => Quiet::Lines([*b"HD", *b"HD"]),
        (true, b"md" | b"ma") => Quiet::Lines([*b"HD", *b"NF"]),
        _ => Quiet::Nothing,
    };
    let is_quiet_flag = |at: usize, word: &[u8]| at >= first_flag && is_flag(b'q', word);
    let non_quiet = words.iter().enumerate().filter(|(at, word)| !is_quiet_flag(*at, word));
    Ok(Meta {
        key,
        non_quiet: non_quiet.map(|(_, word)| *word).collect(),
        quiet,
    })
}

/// Returns true if `key` is a valid key.
pub fn is_key(key: &[u8]) -> bool {
    !key.is_empty() && key.len() <= KEY_MAX && !key.iter().any(u8::is_ascii_control)
}

/// The result of parsing a binary packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binary<'a> {
    /// The packet is incomplete. Parsing can continue once the input has this many bytes.
    More(usize),
    Packet(Packet<'a>),
    /// The lengths are inconsistent or too large.
    Fatal {
        opcode: u8,
        opaque: u32,
    },
}

/// A binary packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet<'a> {
    pub opcode: u8,
    pub opaque: u32,
    pub key: &'a [u8],
    /// The whole packet.
    pub bytes: &'a [u8],
}

impl<'a> Packet<'a> {
    fn extras_len(&self) -> usize {
        self.bytes.get(4).copied().map_or(0, usize::from)
    }

    /// Returns the extras, which precede the key.
    pub fn extras(&self) -> &'a [u8] {
        self.bytes.get(HEAD..HEAD + self.extras_len()).unwrap_or_default()
    }

    /// Returns the value, which follows the key.
    pub fn value(&self) -> &'a [u8] {
        let start = HEAD + self.extras_len() + self.key.len();
        self.bytes.get(start..).unwrap_or_default()
    }

    /// Returns true if the extras and the value are valid for the non-quiet `opcode`. If they are not, a server closes the
    /// connection, which other clients share.
    pub fn is_valid_for(&self, opcode: u8) -> bool {
        let extras = match opcode {
            0x01..=0x03 => 8,
            0x05 | 0x06 => 20,
            0x1c | 0x1d | 0x23 => 4,
            _ => 0,
        };
        let may_have_value = matches!(opcode, 0x01..=0x03 | 0x0e | 0x0f);
        self.extras().len() == extras && (may_have_value || self.value().is_empty())
    }

    /// Returns the CAS token, or 0 if there is none.
    pub fn cas_token(&self) -> u64 {
        let found = self.bytes.get(16..).and_then(|rest| rest.first_chunk::<8>());
        found.map_or(0, |bytes| u64::from_be_bytes(*bytes))
    }
}

/// Parses a binary packet of at most `bytes_max` bytes.
pub fn binary(bytes: &[u8], bytes_max: usize) -> Binary<'_> {
    let Some(head) = bytes.first_chunk::<HEAD>() else {
        return Binary::More(HEAD);
    };
    let opcode = head[1];
    let key_len = usize::from(u16::from_be_bytes([head[2], head[3]]));
    let extras = usize::from(head[4]);
    let body = u32::from_be_bytes([head[8], head[9], head[10], head[11]]) as usize;
    let opaque = u32::from_be_bytes([head[12], head[13], head[14], head[15]]);
    let len = HEAD.saturating_add(body);
    if len > bytes_max || key_len + extras > body || key_len > KEY_MAX {
        return Binary::Fatal { opcode, opaque };
    }
    let Some(bytes) = bytes.get(..len) else {
        return Binary::More(len);
    };
    Binary::Packet(Packet {
        opcode,
        opaque,
        key: bytes.get(HEAD + extras..HEAD + extras + key_len).unwrap_or_default(),
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 1024;

    #[test]
    fn commands_end_where_their_block_ends() {
        let bytes = b"set k 1 2 4 noreply\r\na\r\nb\r\nget k\r\n";
        let Text::Command(command) = text(bytes, MAX) else {
            panic!("not a command");
        };
        assert_eq!(
            (command.words.len(), command.block, command.len),
            (6, &b"a\r\nb\r\n"[..], bytes.len() - 7)
        );
        for cut in 0..command.len {
            assert!(
                matches!(text(&bytes[..cut], MAX), Text::More(needed) if needed > cut),
                "{cut}"
            );
        }
    }

    #[test]
    fn invalid_lines_get_the_right_error() {
        for (line, expected) in [
            (&b"frob x\r\n"[..], Text::Invalid("ERROR", 8)),
            (b"\r\n", Text::Invalid("ERROR", 2)),
            (b"set k 0 0\r\n", Text::Invalid("CLIENT_ERROR bad command line format", 11)),
            (b"set k 0 0 -1\r\n", Text::Invalid("CLIENT_ERROR bad command line format", 14)),
            (b"ms k x\r\n", Text::Invalid("CLIENT_ERROR bad command line format", 8)),
            (
                b"set k 0 1750000000000 9\r\nflush_all\r\n",
                Text::Invalid("CLIENT_ERROR bad command line format", 36),
            ),
            (
                b"set k x 0 1\r\na\r\n",
                Text::Invalid("CLIENT_ERROR bad command line format", 16),
            ),
            (
                b"set k 0 0 1 2\r\na\r\n",
                Text::Invalid("CLIENT_ERROR bad command line format", 18),
            ),
            (
                b"cas k 0 0 1\r\na\r\n",
                Text::Invalid("CLIENT_ERROR bad command line format", 16),
            ),
            (
                b"set k 0 0 1073741824\r\n",
                Text::Fatal("SERVER_ERROR object too large for cache"),
            ),
            (b"set k 0 0 1\r\nabc", Text::Fatal("CLIENT_ERROR bad data chunk")),
            (
                b"delete k noreply\0\r\n",
                Text::Invalid("CLIENT_ERROR bad command line format", 19),
            ),
            (
                b"set k 0 0 1\0\r\na\r\n",
                Text::Invalid("CLIENT_ERROR bad command line format", 14),
            ),
            (
                b"set k 0 0 1 \0\r\na\r\n",
                Text::Invalid("CLIENT_ERROR bad command line format", 18),
            ),
        ] {
            assert_eq!(text(line, MAX), expected, "{}", line.escape_ascii());
        }
        assert_eq!(text(&vec![b'a'; LINE_MAX], MAX), Text::Fatal("CLIENT_ERROR line too long"));
    }

    #[test]
    fn lines_that_servers_reject_are_rejected() {
        let flags = |count: usize| format!("ms k 1{}\r\na\r\n", " T1".repeat(count));
        assert!(matches!(text(flags(16).as_bytes(), MAX), Text::Command(_)));
        assert!(matches!(text(flags(17).as_bytes(), MAX), Text::Invalid(..)));
        let keys = " key".repeat(600);
        assert!(matches!(text(format!("get{keys}\r\n").as_bytes(), MAX), Text::Command(_)));
        assert!(matches!(text(format!("gat 1{keys}\r\n").as_bytes(), MAX), Text::Fatal(_)));
    }

    #[test]
    fn a_flag_is_known_by_its_first_letter() {
        for (line, non_quiet, quiet) in [
            ("mg k qx v\r\n", &b"mg k v"[..], Quiet::Lines([*b"EN", *b"EN"])),
            ("md k q\r\n", b"md k", Quiet::Lines([*b"HD", *b"NF"])),
            ("mg q v\r\n", b"mg q v", Quiet::Nothing),
        ] {
            let Text::Command(command) = text(line.as_bytes(), MAX) else {
                panic!("not a command");
            };
            let found = meta(&command).expect("is valid");
            assert_eq!(
                (found.non_quiet.join(&b' '), found.quiet),
                (non_quiet.to_vec(), quiet),
                "{line}"
            );
        }
    }

    #[test]
    fn packet_lengths_must_be_consistent() {
        let packet = |key: u16, extras: u8, body: u32| {
            let mut bytes = vec![0x80, 1];
            bytes.extend(key.to_be_bytes());
            bytes.extend([extras, 0, 0, 0]);
            bytes.extend(body.to_be_bytes());
            bytes.extend([0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0]);
            bytes.extend(b"extrakey-value");
            bytes
        };
        let bytes = packet(3, 5, 14);
        let Binary::Packet(found) = binary(&bytes, MAX) else {
            panic!("not a packet");
        };
        assert_eq!((found.opcode, found.opaque, found.key), (1, 7, &b"key"[..]));
        assert_eq!(
            (found.extras(), found.value(), found.cas_token()),
            (&b"extra"[..], &b"-value"[..], 0)
        );
        assert!(
            [0x01, 0x05, 0x1c, 0x00, 0x0e]
                .iter()
                .all(|opcode| !found.is_valid_for(*opcode))
        );
        let bytes = packet(3, 8, 14);
        let Binary::Packet(put) = binary(&bytes, MAX) else {
            panic!("not a packet");
        };
        assert!(put.is_valid_for(0x01) && !put.is_valid_for(0x00));
        assert_eq!(binary(&bytes[..30], MAX), Binary::More(38));
        for bad in [packet(10, 5, 14), packet(251, 0, 300), packet(3, 5, u32::MAX)] {
            assert_eq!(binary(&bad, MAX), Binary::Fatal { opcode: 1, opaque: 7 });
        }
    }
}
