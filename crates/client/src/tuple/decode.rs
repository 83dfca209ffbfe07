//! Unpacks keys. Integers may be longer than necessary, as ±(2^64 − 1) is in FoundationDB's Python client.

use super::{
    BYTES, DEPTH_MAX, DOUBLE, ESCAPE, Element, FALSE, FLOAT, LONG_NEGATIVE, LONG_POSITIVE, NESTED, NULL, TEXT, TRUE, Tuple, UUID,
    ZERO, flip_float,
};

/// A key is not a packed tuple.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the key is not a tuple: {problem} at byte {offset}")]
pub struct UnpackError {
    problem: &'static str,
    offset: usize,
}

struct Decoder<'a> {
    key: &'a [u8],
    offset: usize,
}

/// Returns the tuple of a key.
pub fn unpack(key: &[u8]) -> Result<Tuple, UnpackError> {
    let (mut decoder, mut elements) = (Decoder { key, offset: 0 }, Vec::new());
    while decoder.offset < key.len() {
        elements.push(decoder.element(0)?);
    }
    Ok(Tuple(elements))
}

impl<'a> Decoder<'a> {
    fn element(&mut self, depth: usize) -> Result<Element, UnpackError> {
        let [code] = self.array()?;
        Ok(match code {
            NULL => Element::Null,
            BYTES => Element::Bytes(self.string()?.into()),
            TEXT => Element::Text(String::from_utf8(self.string()?).map_err(|_| self.error("text is not UTF-8"))?),
            NESTED if depth == DEPTH_MAX => return Err(self.error("tuples are nested too deeply")),
            NESTED => Element::Tuple(self.nested(depth + 1)?),
            LONG_NEGATIVE..=LONG_POSITIVE => self.integer(code)?,
            FLOAT => Element::Float(f32::from_be_bytes(self.float()?)),
            DOUBLE => Element::Double(f64::from_be_bytes(self.float()?)),
            FALSE | TRUE => Element::Bool(code == TRUE),
            UUID => Element::Uuid(self.array()?),
            _ => return Err(self.error("unknown type code")),
        })
    }

    fn string(&mut self) -> Result<Vec<u8>, UnpackError> {
        let mut bytes = Vec::new();
        loop {
            let [byte] = self.array()?;
            if byte == 0 && !self.skip_escape() {
                return Ok(bytes);
            }
            bytes.push(byte);
        }
    }

    fn nested(&mut self, depth: usize) -> Result<Tuple, UnpackError> {
        let mut elements = Vec::new();
        loop {
            let element = self.element(depth)?;
            if element == Element::Null && !self.skip_escape() {
                return Ok(Tuple(elements));
            }
            elements.push(element);
        }
    }

    fn integer(&mut self, code: u8) -> Result<Element, UnpackError> {
        let mask = if code < ZERO { 0xff } else { 0 };
        let length = match code {
            LONG_NEGATIVE | LONG_POSITIVE => self.take(1)?[0] ^ mask,
            _ => code.abs_diff(ZERO),
        };
        let magnitude = Vec::from_iter(self.take(length.into())?.iter().map(|byte| byte ^ mask));
        Ok(Element::integer(code < ZERO, &magnitude).expect("the length is one byte"))
    }

    fn float<const N: usize>(&mut self) -> Result<[u8; N], UnpackError> {
        let bytes: [u8; N] = self.array()?;
        Ok(flip_float(bytes, bytes[0] < 0x80))
    }

    fn skip_escape(&mut self) -> bool {
        let is_escaped = self.key.get(self.offset) == Some(&ESCAPE);
        self.offset += usize::from(is_escaped);
        is_escaped
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], UnpackError> {
        Ok(self.take(N)?.try_into().expect("`take` returns N bytes"))
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], UnpackError> {
        let bytes = self.key.get(self.offset..self.offset + count);
        let bytes = bytes.ok_or_else(|| self.error("an element is cut off"))?;
        self.offset += count;
        Ok(bytes)
    }

    fn error(&self, problem: &'static str) -> UnpackError {
        let offset = self.offset;
        UnpackError { problem, offset }
    }
}
