//! Parses requests into argument offsets. It copies nothing, and resumes where it stopped after a partial read.

use super::{LINE_MAX, Malformed, number, short_bulk, short_header};

/// The position of an argument, relative to the start of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arg {
    /// First byte of the `$` header.
    pub head: u32,
    /// First byte of the content.
    pub start: u32,
    /// The offset after the content, where the line end starts.
    pub end: u32,
}

impl Arg {
    /// Returns the content.
    pub fn of(self, request: &[u8]) -> &[u8] {
        request.get(self.start as usize..self.end as usize).unwrap_or_default()
    }

    /// Returns the header, content and line end, which can be copied into another request unchanged.
    pub fn raw(self, request: &[u8]) -> &[u8] {
        request.get(self.head as usize..self.end as usize + 2).unwrap_or_default()
    }
}

/// The result of parsing a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// A request of this many bytes; its arguments are in [`RequestParser::args`].
    Request(usize),
    /// An inline request of this many bytes, including its line end.
    Inline(usize),
    /// The request is incomplete. Parsing can continue once the input has `needed` bytes.
    More { needed: usize },
}

/// The size limits of a request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub args: usize,
    pub bytes: usize,
}

/// The progress within one request. After [`Found::Request`], the next call must start at the following request.
#[derive(Debug, Default)]
pub struct RequestParser {
    args: Vec<Arg>,
    /// The number of remaining arguments, or `None` before the header is parsed.
    left: Option<usize>,
    /// The offset up to which the request is parsed.
    at: usize,
}

impl RequestParser {
    /// Returns the arguments of the last parsed request.
    pub fn args(&self) -> &[Arg] {
        &self.args
    }

    /// Takes the arguments while the request is handled. Return them with [`RequestParser::restore_args`].
    pub fn take_args(&mut self) -> Vec<Arg> {
        std::mem::take(&mut self.args)
    }

    /// Keeps the allocation for the next request, unless it is large.
    pub fn restore_args(&mut self, args: Vec<Arg>) {
        if args.capacity() <= 64 {
            self.args = args;
        }
    }

    /// Returns true if the parser is between two requests.
    pub fn is_between(&self) -> bool {
        self.left.is_none()
    }

    /// Looks for a request at the start of `bytes`. After an incomplete result, the next call must pass the same bytes with more
    /// appended.
    pub fn parse(&mut self, bytes: &[u8], limits: Limits) -> Result<Found, Malformed> {
        if self.left.is_none()
            && let Some(len) = self.parse_short(bytes, limits)
        {
            return Ok(Found::Request(len));
        }
        self.parse_any(bytes, limits)
    }

    /// The fast path for a complete request with short arguments. On `None`, the caller must use the general parser.
    fn parse_short(&mut self, bytes: &[u8], limits: Limits) -> Option<usize> {
        let (count, mut at) = short_header(bytes, 0, b'*')?;
        self.args.clear();
        for _ in 0..count {
            let (start, end) = short_bulk(bytes, at)?;
            self.args.push(Arg {
                head: at as u32,
                start: start as u32,
                end: end as u32,
            });
            at = end + 2;
        }
        (count <= limits.args && at <= limits.bytes).then_some(at)
    }

    fn parse_any(&mut self, bytes: &[u8], limits: Limits) -> Result<Found, Malformed> {
        let mut left = match self.left {
            Some(left) => left,
            None => {
                match bytes.first() {
                    None => return Ok(Found::More { needed: 1 }),
                    Some(b'*') => {}
                    Some(_) => return inline(bytes),
                }
                let Some((count, after)) = header(bytes, 0, Malformed::Count)? else {
                    return Ok(Found::More { needed: bytes.len() + 1 });
                };
                self.args.clear();
                self.at = after;
                // A null or negative array is an empty request and gets no reply, as in Redis.
                let count = usize::try_from(count).unwrap_or(0);
                if count > limits.args {
                    return Err(Malformed::Count);
                }
                self.left = Some(count);
                count
            }
        };
        while left > 0 {
            match bytes.get(self.at) {
                None => return Ok(Found::More { needed: self.at + 1 }),
                Some(b'$') => {}
                Some(_) => return Err(Malformed::NotBulk),
            }
            let Some((length, start)) = header(bytes, self.at, Malformed::Bulk)? else {
                return Ok(Found::More { needed: bytes.len() + 1 });
            };
            let length = usize::try_from(length).map_err(|_negative| Malformed::Bulk)?;
            if length > limits.bytes {
                return Err(Malformed::Bulk);
            }
            let end = start + length;
            if end + 2 > limits.bytes {
                return Err(Malformed::Large);
            }
            if bytes.len() < end + 2 {
                return Ok(Found::More { needed: end + 2 });
            }
            if bytes.get(end..end + 2) != Some(b"\r\n") {
                return Err(Malformed::Bulk);
            }
            self.args.push(Arg {
                head: self.at as u32,
                start: start as u32,
                end: end as u32,
            });
            self.at = end + 2;
            left -= 1;
            self.left = Some(left);
        }
        self.left = None;
        Ok(Found::Request(self.at))
    }
}

/// Returns the number after the type byte at `at` and the offset of the next line, or `None` if the line is incomplete.
fn header(bytes: &[u8], at: usize, error: Malformed) -> Result<Option<(i64, usize)>, Malformed> {
    let line = bytes.get(at + 1..).unwrap_or_default();
    let window = line.get(..line.len().min(24)).unwrap_or_default();
    let Some(end) = memchr::memchr(b'\n', window) else {
        return if line.len() > 24 { Err(error) } else { Ok(None) };
    };
    let digits = window.get(..end).and_then(|line| line.strip_suffix(b"\r")).ok_or(error)?;
    // Redis accepts only canonical numbers. For any other form it closes the connection, which other clients share.
    if digits.starts_with(b"+") || digits.starts_with(b"-0") || (digits.len() > 1 && digits.starts_with(b"0")) {
        return Err(error);
    }
    Ok(Some((number(digits).ok_or(error)?, at + 1 + end + 1)))
}

fn inline(bytes: &[u8]) -> Result<Found, Malformed> {
    let window = bytes.get(..bytes.len().min(LINE_MAX)).unwrap_or_default();
    match memchr::memchr(b'\n', window) {
        Some(end) => Ok(Found::Inline(end + 1)),
        None if bytes.len() >= LINE_MAX => Err(Malformed::Line),
        None => Ok(Found::More { needed: bytes.len() + 1 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        args: 1024,
        bytes: 1 << 20,
    };

    fn parse_all(bytes: &[u8]) -> Result<Found, Malformed> {
        RequestParser::default().parse(bytes, LIMITS)
    }

    #[test]
    fn arguments_are_parsed_in_place() {
        let bytes = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$12\r\nhello\r\nworld\r\n*1\r\n";
        let mut parser = RequestParser::default();
        assert_eq!(parser.parse(bytes, LIMITS), Ok(Found::Request(bytes.len() - 4)));
        let args: Vec<_> = parser.args().iter().map(|arg| arg.of(bytes)).collect();
        assert_eq!(args, [&b"SET"[..], b"k", b"hello\r\nworld"]);
        assert_eq!(parser.args()[1].raw(bytes), b"$1\r\nk\r\n");
    }

    #[test]
    fn a_request_cut_at_any_byte_is_found_in_the_end() {
        let bytes = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$12\r\nhello\r\nworld\r\n";
        for first in 0..bytes.len() {
            for second in first..bytes.len() {
                let mut parser = RequestParser::default();
                for part in [first, second] {
                    assert!(
                        matches!(parser.parse(&bytes[..part], LIMITS), Ok(Found::More { needed }) if needed > part),
                        "{first} {second}"
                    );
                }
                assert_eq!(parser.parse(bytes, LIMITS), Ok(Found::Request(bytes.len())));
                assert_eq!(parser.args().len(), 3);
            }
        }
    }

    #[test]
    fn invalid_frames_get_the_right_error() {
        for (bytes, error) in [
            (&b"*x\r\n"[..], Malformed::Count),
            (b"*99999999999999999999\r\n", Malformed::Count),
            (b"*2000\r\n", Malformed::Count),
            (b"*1\n", Malformed::Count),
            (b"*01\r\n$4\r\nPING\r\n", Malformed::Count),
            (b"*1\r\n$04\r\nPING\r\n", Malformed::Bulk),
            (b"*1\r\n$+4\r\nPING\r\n", Malformed::Bulk),
            (b"*1\r\n$-1\r\n", Malformed::Bulk),
            (b"*1\r\n$1073741824\r\n", Malformed::Bulk),
            (b"*1\r\n$3\r\nabcde", Malformed::Bulk),
            (b"*1\r\n:3\r\n", Malformed::NotBulk),
            (b"*1\r\n*1\r\n*1\r\n", Malformed::NotBulk),
            (b"*1\r\n$000000000000000000000000001\r\na\r\n", Malformed::Bulk),
            (b"*2\r\n$1048570\r\n", Malformed::Large),
        ] {
            assert_eq!(parse_all(bytes), Err(error), "{}", bytes.escape_ascii());
        }
        assert_eq!(parse_all(&vec![b'a'; LINE_MAX]), Err(Malformed::Line));
    }

    #[test]
    fn empty_and_negative_arrays_have_no_arguments() {
        for bytes in [&b"*0\r\n"[..], b"*-1\r\n"] {
            let mut parser = RequestParser::default();
            assert_eq!(parser.parse(bytes, LIMITS), Ok(Found::Request(bytes.len())));
            assert!(parser.args().is_empty());
        }
    }

    #[test]
    fn inline_requests_end_with_their_line() {
        assert_eq!(parse_all(b"PING\r\nGET"), Ok(Found::Inline(6)));
        assert_eq!(parse_all(b"PI"), Ok(Found::More { needed: 3 }));
    }
}
