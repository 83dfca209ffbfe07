//! The entry points of the targets in `fuzz/`. Each runs a parser of untrusted input and asserts what must hold for any bytes.
//! The RESP parsers are also compared with those of the `redis-protocol` crate. The unit tests briefly run the same functions on
//! the same seeds.

use std::sync::LazyLock;

use bytes::Bytes;
use redis_protocol::resp2::types::BytesFrame;

use crate::command::Table;
use crate::memcached::frame::{self, Binary, Kind, Text};
use crate::memcached::scan::{Expected, Form, HEAD, Scanner};
use crate::memcached::{gets, scan};
use crate::redis::fast;
use crate::resp::reply::{self, ReplyScanner, Value};
use crate::resp::request::{self, Limits, RequestParser};
use crate::resp::{inline, write};

const BYTES_MAX: usize = 1 << 16;
const LIMITS: Limits = Limits {
    args: 1 << 10,
    bytes: BYTES_MAX,
};

/// The result of one parser step.
enum Next<T> {
    Consumed(usize, T),
    More(usize),
    Error,
}

/// Feeds `data` to `step` in chunks of `piece` bytes, as a connection would. Returns the parsed frames, and whether parsing ended
/// in an error.
fn read<T>(data: &[u8], piece: usize, mut step: impl FnMut(&[u8]) -> Next<T>) -> (Vec<T>, bool) {
    let (mut at, mut available, mut needed) = (0, 0, 1);
    let mut found = Vec::new();
    loop {
        if available - at < needed {
            if available == data.len() {
                return (found, false);
            }
            available = (available + piece.max(1)).min(data.len());
            continue;
        }
        let bytes = &data[at..available];
        match step(bytes) {
            Next::Consumed(len, what) => {
                assert!(len > 0 && len <= bytes.len(), "took {len} of {}", bytes.len());
                found.push(what);
                (at, needed) = (at + len, 1);
            }
            Next::More(more) => {
                assert!(more > bytes.len(), "needs {more} bytes but has {}", bytes.len());
                needed = more;
            }
            Next::Error => return (found, true),
        }
    }
}

/// Asserts that [`read`] gives the same result for several chunk sizes, and returns the frames.
fn read_all<T: PartialEq + std::fmt::Debug, S: FnMut(&[u8]) -> Next<T>>(data: &[u8], parser: impl Fn() -> S) -> Vec<T> {
    let whole = read(data, data.len(), parser());
    for piece in [1, 2, 7] {
        assert_eq!(read(data, piece, parser()), whole, "in pieces of {piece}");
    }
    whole.0
}

/// Fuzzes RESP requests, including inline ones.
pub fn resp_request(data: &[u8]) {
    let all = read_all(data, || {
        let mut parser = RequestParser::default();
        move |bytes: &[u8]| match parser.parse(bytes, LIMITS) {
            Ok(request::Found::Request(len)) => {
                let args: Vec<Vec<u8>> = parser.args().iter().map(|arg| arg.of(bytes).to_vec()).collect();
                Next::Consumed(len, (bytes[..len].to_vec(), Some(args)))
            }
            Ok(request::Found::Inline(len)) => Next::Consumed(len, (bytes[..len].to_vec(), None)),
            Ok(request::Found::More { needed }) => Next::More(needed),
            Err(_) => Next::Error,
        }
    });
    for (bytes, args) in all {
        match args {
            Some(args) => {
                same_request(&bytes, &args);
                same_on_the_fast_path(&bytes);
            }
            None => inline_request(&bytes),
        }
    }
    // If `redis-protocol` parses an array of bulk strings, our parser must find the same length or reject it.
    if let Ok(Some((BytesFrame::Array(list), len))) = redis_protocol::resp2::decode::decode_bytes(&Bytes::copy_from_slice(data))
        && list.iter().all(|frame| matches!(frame, BytesFrame::BulkString(_)))
    {
        let ours = RequestParser::default().parse(data, LIMITS);
        assert!(
            ours == Ok(request::Found::Request(len)) || ours.is_err(),
            "{ours:?}, theirs {len}"
        );
    }
}

/// Asserts that `redis-protocol` parses the same arguments, and that they survive a round trip.
fn same_request(bytes: &[u8], args: &[Vec<u8>]) {
    let theirs = redis_protocol::resp2::decode::decode_bytes(&Bytes::copy_from_slice(bytes));
    match theirs {
        Ok(Some((BytesFrame::Array(list), len))) => {
            assert_eq!(len, bytes.len());
            let text = |frame: &BytesFrame| match frame {
                BytesFrame::BulkString(text) => text.to_vec(),
                other => panic!("{other:?} in a request"),
            };
            assert_eq!(list.iter().map(text).collect::<Vec<_>>(), args);
        }
        // A negative array length is an empty request, as in Redis.
        other => assert!(args.is_empty(), "{other:?}"),
    }
    let slices: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let mut written = Vec::new();
    write::request(&mut written, &slices);
    let mut parser = RequestParser::default();
    assert_eq!(parser.parse(&written, LIMITS), Ok(request::Found::Request(written.len())));
    let again: Vec<&[u8]> = parser.args().iter().map(|arg| arg.of(&written)).collect();
    assert_eq!(again, slices);
}

/// Asserts that the fast path and the general parser agree on the command and its key.
fn same_on_the_fast_path(bytes: &[u8]) {
    static TABLE: LazyLock<Table> = LazyLock::new(Table::redis);
    let mut parser = RequestParser::default();
    let mut last = None;
    let Some(short) = fast::read(TABLE.plain(), bytes, &mut last) else {
        return;
    };
    // The cached prefix of this request must not change how the next one is parsed.
    let next = bytes.get(short.bytes.len()..).unwrap_or_default();
    let len = |short: fast::Short<'_>| (short.index, short.key.len(), short.bytes.len());
    assert_eq!(
        fast::read(TABLE.plain(), next, &mut last).map(len),
        fast::read(TABLE.plain(), next, &mut None).map(len)
    );
    assert_eq!(parser.parse(bytes, LIMITS), Ok(request::Found::Request(short.bytes.len())));
    let (index, command) = TABLE.find(bytes, parser.args()).expect("is known");
    let mut keys = Vec::new();
    assert_eq!(command.keys(bytes, parser.args(), &mut keys), Ok(()));
    assert_eq!((keys.as_slice(), parser.args()[1].of(bytes)), (&[1][..], short.key));
    assert_eq!((index, command.is_readonly()), (short.index, short.is_readonly));
    assert!(command.accepts_arg_count(parser.args().len()));
}

/// Asserts that an inline request is either converted to a valid RESP request or rejected.
fn inline_request(line: &[u8]) {
    let Ok(made) = inline::to_request(line) else { return };
    if !made.is_empty() {
        let limits = Limits {
            args: usize::MAX,
            bytes: usize::MAX,
        };
        let mut parser = RequestParser::default();
        assert_eq!(parser.parse(&made, limits), Ok(request::Found::Request(made.len())));
        assert!(!parser.args().is_empty());
    }
}

/// Fuzzes RESP replies.
pub fn resp_reply(data: &[u8]) {
    let all = read_all(data, || {
        let mut scanner = ReplyScanner::default();
        move |bytes: &[u8]| match scanner.scan(bytes, BYTES_MAX) {
            Ok(reply::Found::Reply(len)) => Next::Consumed(len, bytes[..len].to_vec()),
            Ok(reply::Found::More { needed }) => Next::More(needed),
            Err(_) => Next::Error,
        }
    });
    for whole in &all {
        assert_eq!(reply::length(whole), Some(whole.len()));
        assert!(reply::short(whole, BYTES_MAX).is_none_or(|short| short == whole));
        let _control_plane = Value::read(whole);
        same_reply(whole);
    }
}

/// Asserts that both parsers agree on the length of a reply that both accept.
fn same_reply(whole: &[u8]) {
    let bytes = Bytes::copy_from_slice(whole);
    if let Ok(Some((_, len))) = redis_protocol::resp2::decode::decode_bytes(&bytes) {
        assert_eq!(len, whole.len(), "version 2");
    }
    if let Ok(Some((_, len))) = redis_protocol::resp3::decode::complete::decode_bytes(&bytes) {
        // `redis-protocol` treats an attribute as a separate frame. Our scanner includes it in the following reply.
        assert!(len == whole.len() || whole.contains(&b'|'), "version 3");
    }
}

/// Parses `data` as memcached replies of the given form.
fn scanned(data: &[u8], form: Form) -> Vec<Vec<u8>> {
    let expected = Expected {
        form,
        ..Expected::default()
    };
    read_all(data, || {
        let mut scanner = Scanner::default();
        move |bytes: &[u8]| match scanner.scan(bytes, &expected, BYTES_MAX) {
            Ok(reply::Found::Reply(len)) => Next::Consumed(len, bytes[..len].to_vec()),
            Ok(reply::Found::More { needed }) => Next::More(needed),
            Err(_) => Next::Error,
        }
    })
}

/// Returns a text command as it is forwarded to a server.
fn sent(words: &[&[u8]], block: &[u8]) -> Vec<u8> {
    [&words.join(&b' ')[..], b"\r\n", block].concat()
}

/// Fuzzes the commands and replies of memcached's text protocol.
pub fn memcached_text(data: &[u8]) {
    if let Some((key, line)) = frame::single_get(data) {
        let is_same = |command: &frame::Command<'_>| command.words == [b"get", key] && command.len == line.len();
        assert!(matches!(frame::text(data, BYTES_MAX), Text::Command(command) if is_same(&command)));
    }
    let all = read_all(data, || {
        |bytes: &[u8]| match frame::text(bytes, BYTES_MAX) {
            Text::Command(command) => Next::Consumed(command.len, Some(bytes[..command.len].to_vec())),
            Text::Invalid(_, len) => Next::Consumed(len, None),
            Text::More(needed) => Next::More(needed),
            Text::Fatal(_) => Next::Error,
        }
    });
    for bytes in all.iter().flatten() {
        let Text::Command(command) = frame::text(bytes, BYTES_MAX) else {
            panic!("a parsed frame fails to parse again");
        };
        // A word must not contain a line end, or the server would see an injected command.
        assert!(command.words.iter().all(|word| !word.is_empty() && !word.contains(&b'\n')));
        let forwarded = sent(&command.words, command.block);
        let is_single_get = matches!(command.words[..], [b"get", key] if frame::is_key(key)) && forwarded == *bytes;
        assert_eq!(frame::single_get(bytes).is_some(), is_single_get);
        let Text::Command(again) = frame::text(&forwarded, BYTES_MAX) else {
            panic!("{} is not a command", forwarded.escape_ascii());
        };
        assert_eq!(
            (again.kind, &again.words, again.block, again.len),
            (command.kind, &command.words, command.block, forwarded.len())
        );
    }
    for reply in scanned(data, Form::Items) {
        assert!(reply.ends_with(b"\n"));
        // Each request gets one complete reply, and never the item of another key.
        let mut keys = [&b"a"[..], b"b", b"a"].into_iter();
        gets::split(b"get a b a\r\n", &reply, |answer| {
            let key = keys.next().expect("was asked for");
            assert!(scanned(answer, Form::Items) == [answer] || answer.len() > BYTES_MAX);
            assert!(scan::item(answer).is_none_or(|(found, _)| found == key));
        });
        assert_eq!(keys.next(), None);
    }
    for reply in scanned(data, Form::Stats) {
        assert!(reply.ends_with(b"\n"));
    }
    for reply in scanned(data, Form::Line) {
        assert_eq!(reply.iter().filter(|byte| **byte == b'\n').count(), 1);
    }
}

/// Fuzzes meta commands. The forwarded command has the same key and is never quiet, so every request gets a reply.
pub fn memcached_meta(data: &[u8]) {
    let mut rest = data;
    while let Text::Command(command) = frame::text(rest, BYTES_MAX) {
        if matches!(command.kind, Kind::Meta | Kind::MetaStore)
            && let Ok(meta) = frame::meta(&command)
        {
            let forwarded = sent(&meta.non_quiet, command.block);
            let Text::Command(again) = frame::text(&forwarded, BYTES_MAX) else {
                panic!("{} is not a command", forwarded.escape_ascii());
            };
            let non_quiet = frame::meta(&again).expect("only the quiet flag was removed");
            assert_eq!((again.kind, again.block), (command.kind, command.block));
            assert_eq!((&non_quiet.key, &non_quiet.non_quiet), (&meta.key, &meta.non_quiet));
            assert_eq!(non_quiet.quiet, crate::memcached::scan::Quiet::Nothing);
        }
        rest = rest.get(command.len..).unwrap_or_default();
    }
    scanned(data, Form::Meta);
}

/// Fuzzes the requests and replies of memcached's binary protocol.
pub fn memcached_binary(data: &[u8]) {
    let all = read_all(data, || {
        |bytes: &[u8]| match frame::binary(bytes, BYTES_MAX) {
            Binary::Packet(packet) => Next::Consumed(packet.bytes.len(), packet.bytes.to_vec()),
            Binary::More(needed) => Next::More(needed),
            Binary::Fatal { .. } => Next::Error,
        }
    });
    for bytes in &all {
        let Binary::Packet(packet) = frame::binary(bytes, BYTES_MAX) else {
            panic!("a parsed frame fails to parse again");
        };
        let body = u32::from_be_bytes(bytes[8..12].try_into().expect("four bytes")) as usize;
        assert_eq!(bytes.len(), HEAD + body);
        let extras = usize::from(bytes[4]);
        assert_eq!(packet.key, &bytes[HEAD + extras..HEAD + extras + usize::from(bytes[3])]);
    }
    for reply in scanned(data, Form::Binary { opcode: 0, opaque: 0 }) {
        assert!(reply.len() >= HEAD);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    /// Tokens to insert: delimiters that the parsers search for, and boundary values for lengths.
    const WORDS: [&[u8]; 16] = [
        b"\r\n",
        b"*",
        b"$",
        b"$-1\r\n",
        b"*2\r\n",
        b"\n",
        b" ",
        b"%1\r\n",
        b"|1\r\n",
        b"VALUE a 0 2\r\n",
        b"END\r\n",
        b" noreply",
        b" q",
        b"18446744073709551615",
        b"-9223372036854775808",
        b"\xff\xff\xff\xff",
    ];
    /// The number of inputs for each target.
    const COUNT: usize = 20_000;

    /// Runs `target` on its seeds and on mutations of them. Prints the input that causes a panic.
    fn run(name: &str, target: fn(&[u8])) {
        let dir = std::path::Path::new("../../fuzz/seeds").join(format!("cache_proxy_{name}"));
        let files = std::fs::read_dir(dir).expect("seeds are there");
        let mut seeds: Vec<Vec<u8>> = files
            .map(|file| std::fs::read(file.expect("a file").path()).expect("reads"))
            .collect();
        seeds.sort();
        seeds.iter().for_each(|seed| run_input(seed, target));
        let mut random = SmallRng::seed_from_u64(6);
        for _ in 0..COUNT {
            let mut input = seeds[random.random_range(0..seeds.len())].clone();
            for _ in 0..random.random_range(1..5) {
                mutate(&mut input, &seeds, &mut random);
            }
            input.truncate(512);
            run_input(&input, target);
        }
    }

    fn run_input(input: &[u8], target: fn(&[u8])) {
        struct PrintOnPanic<'a>(&'a [u8]);
        impl Drop for PrintOnPanic<'_> {
            fn drop(&mut self) {
                if std::thread::panicking() {
                    eprintln!("input: b\"{}\"", self.0.escape_ascii());
                }
            }
        }
        let _guard = PrintOnPanic(input);
        target(input);
    }

    fn mutate(input: &mut Vec<u8>, seeds: &[Vec<u8>], random: &mut SmallRng) {
        let at = random.random_range(0..=input.len());
        let end = (at + random.random_range(0..9)).min(input.len());
        match random.random_range(0..7) {
            0 if at < input.len() => input[at] ^= 1 << random.random_range(0..8),
            1 => input.insert(at, random.random()),
            2 => input.truncate(at),
            3 => drop(input.drain(at..end)),
            4 => drop(input.splice(at..end, WORDS[random.random_range(0..WORDS.len())].iter().copied())),
            5 => {
                let piece = input[at..].to_vec();
                input.extend(piece);
            }
            _ => {
                let other = &seeds[random.random_range(0..seeds.len())];
                input.truncate(at);
                input.extend(&other[random.random_range(0..=other.len())..]);
            }
        }
    }

    #[test]
    fn resp_requests_match_the_reference_parser() {
        run("resp_request", resp_request);
    }

    #[test]
    fn resp_reply_lengths_match_the_reference_parser() {
        run("resp_reply", resp_reply);
    }

    #[test]
    fn text_commands_are_forwarded_unchanged() {
        run("memcached_text", memcached_text);
    }

    #[test]
    fn meta_commands_are_forwarded_without_the_quiet_flag() {
        run("memcached_meta", memcached_meta);
    }

    #[test]
    fn binary_packet_lengths_match_their_headers() {
        run("memcached_binary", memcached_binary);
    }
}
