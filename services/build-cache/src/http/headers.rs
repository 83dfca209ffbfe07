//! Parsers for `Range` and `Accept-Encoding`.

use ::http::HeaderValue;
use http_range_header::{RangeInvalid, RangeUnsatisfiableError, parse_range_header};

/// Parses a range of a blob of `len` bytes into `[start, end)`. Returns `None` if the value is not a single range and must be
/// ignored, and `Err` if the range is unsatisfiable.
pub(crate) fn range(value: &[u8], len: u64) -> Option<Result<(u64, u64), ()>> {
    let ranges = match parse_range_header(std::str::from_utf8(value).ok()?) {
        Err(RangeUnsatisfiableError::Invalid(RangeInvalid::Reversed)) => return Some(Err(())),
        parsed => parsed.ok().filter(|ranges| ranges.len() == 1)?,
    };
    let range = ranges.validate(len).ok().and_then(|mut ranges| ranges.pop());
    Some(range.map(|range| (*range.start(), range.end() + 1)).ok_or(()))
}

/// Returns true if zstd is listed without `q=0`.
pub(crate) fn accepts_zstd(value: &HeaderValue) -> bool {
    let mut codings = value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    codings.any(|coding| {
        let mut parts = coding.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        parts.next() == Some(b"zstd") && parts.all(|part| part != b"q=0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_to_the_blob() {
        for (value, expected) in [
            ("bytes=0-0", Some(Ok((0, 1)))),
            ("bytes=2-", Some(Ok((2, 10)))),
            ("bytes=-3", Some(Ok((7, 10)))),
            ("bytes=-30", Some(Ok((0, 10)))),
            ("bytes=5-99", Some(Ok((5, 10)))),
            ("bytes=10-", Some(Err(()))),
            ("bytes=5-4", Some(Err(()))),
            ("bytes=-0", Some(Err(()))),
            ("bytes=0-1,3-4", None),
            ("bytes=a-", None),
            ("bytes=0-18446744073709551615", Some(Ok((0, 10)))),
            ("lines=1-2", None),
        ] {
            assert_eq!(range(value.as_bytes(), 10), expected, "{value}");
        }
        assert_eq!([range(b"bytes=0-", 0), range(b"bytes=-1", 0)], [Some(Err(())); 2]);
    }

    #[test]
    fn accept_encoding_respects_weights() {
        for (value, expected) in [
            ("zstd", true),
            ("gzip, zstd", true),
            ("zstd;q=0.5", true),
            ("gzip, zstd; q=0", false),
            ("gzip", false),
            ("*", false),
            ("xzstd", false),
        ] {
            assert_eq!(accepts_zstd(&HeaderValue::from_static(value)), expected, "{value}");
        }
    }
}
