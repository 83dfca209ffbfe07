//! Appends RESP values to a buffer.

/// A client's protocol version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Version {
    #[default]
    Resp2,
    Resp3,
}

fn line(out: &mut Vec<u8>, kind: u8, value: i64) {
    let mut digits = [0u8; 20];
    let mut at = digits.len();
    let mut rest = value.unsigned_abs();
    loop {
        at -= 1;
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    out.push(kind);
    if value < 0 {
        out.push(b'-');
    }
    out.extend_from_slice(&digits[at..]);
    out.extend_from_slice(b"\r\n");
}

/// Writes the header of an array with `count` elements.
pub fn array(out: &mut Vec<u8>, count: usize) {
    line(out, b'*', count as i64);
}

/// Writes the header of a map. In RESP2, that is an array with twice as many elements.
pub fn map(out: &mut Vec<u8>, version: Version, pairs: usize) {
    match version {
        Version::Resp2 => array(out, 2 * pairs),
        Version::Resp3 => line(out, b'%', pairs as i64),
    }
}

/// Writes the header of a set with `count` elements. In RESP2, that is an array.
pub fn set(out: &mut Vec<u8>, version: Version, count: usize) {
    line(out, if version == Version::Resp3 { b'~' } else { b'*' }, count as i64);
}

/// Writes the header of a push with `count` elements. In RESP2, that is an array.
pub fn push(out: &mut Vec<u8>, version: Version, count: usize) {
    line(out, if version == Version::Resp3 { b'>' } else { b'*' }, count as i64);
}

/// Writes a bulk string.
pub fn bulk(out: &mut Vec<u8>, content: &[u8]) {
    line(out, b'$', content.len() as i64);
    out.extend_from_slice(content);
    out.extend_from_slice(b"\r\n");
}

/// Writes a simple string, which must not contain a line break.
pub fn simple(out: &mut Vec<u8>, text: &str) {
    out.push(b'+');
    out.extend_from_slice(text.as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Writes an error. `text` starts with its code. Line breaks are replaced by spaces.
pub fn error(out: &mut Vec<u8>, text: &str) {
    out.push(b'-');
    out.extend(
        text.bytes()
            .map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }),
    );
    out.extend_from_slice(b"\r\n");
}

/// Writes an integer.
pub fn integer(out: &mut Vec<u8>, value: i64) {
    line(out, b':', value);
}

/// Writes a null.
pub fn null(out: &mut Vec<u8>, version: Version) {
    out.extend_from_slice(match version {
        Version::Resp2 => b"$-1\r\n",
        Version::Resp3 => b"_\r\n",
    });
}

/// Writes a request.
pub fn request(out: &mut Vec<u8>, args: &[&[u8]]) {
    array(out, args.len());
    args.iter().for_each(|arg| bulk(out, arg));
}
