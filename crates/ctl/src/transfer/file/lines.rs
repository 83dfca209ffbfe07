//! Decodes an input and splits it into numbered lines. Invalid text is an error and is never replaced.

use std::io::Read;

use anyhow::{anyhow, bail, ensure};
use base::ByteSize;
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Enough for the largest request, even if each of its bytes is escaped.
pub const RECORD_BYTES_MAX: ByteSize = ByteSize::mib(96);
pub const BLOCK_BYTES: usize = 64 << 10;

pub struct Lines<R> {
    input: R,
    decoder: Decoder,
    state: State,
    /// Decoded text, of which the first `consumed` bytes have been returned.
    text: String,
    consumed: usize,
    number: u64,
    position: usize,
    is_unterminated: bool,
}

/// What follows the decoded text.
#[derive(PartialEq, Eq)]
enum State {
    More,
    End,
    Malformed,
}

impl<R: Read> Lines<R> {
    /// A byte-order mark overrides `charset`.
    pub fn new(mut input: R, charset: Option<&'static Encoding>) -> anyhow::Result<Lines<R>> {
        let block = read_block(&mut input)?;
        let detected = match block[..] {
            [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => bail!("this is a workbook or an archive: save it as CSV"),
            [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] => bail!("this is compressed data: decompress it first"),
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => bail!("UTF-32 is not supported: save the file as UTF-8"),
            [1..=255, 0, 1..=255, 0, ..] => UTF_16LE,
            [0, 1..=255, 0, 1..=255, ..] => UTF_16BE,
            _ => UTF_8,
        };
        let mut lines = Lines {
            input,
            decoder: charset.unwrap_or(detected).new_decoder(),
            state: State::More,
            text: String::new(),
            consumed: 0,
            number: 0,
            position: 0,
            is_unterminated: false,
        };
        lines.decode(&block);
        Ok(lines)
    }

    /// Returns the number of the last line that was consumed, counting from 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    pub fn position(&self) -> usize {
        self.position
    }

    /// Returns true if the input has ended within the line that was read last.
    pub fn is_unterminated(&self) -> bool {
        self.is_unterminated
    }

    /// Returns the next line with its terminator: LF, CRLF or CR.
    pub fn next_line(&mut self) -> anyhow::Result<Option<String>> {
        let line = self.peek()?.to_owned();
        if line.is_empty() {
            return Ok(None);
        }
        self.consumed += line.len();
        self.number += 1;
        self.is_unterminated = !line.ends_with(['\r', '\n']);
        Ok(Some(line))
    }

    pub fn next_nonblank(&mut self) -> anyhow::Result<Option<String>> {
        loop {
            match self.next_line()? {
                Some(line) if line.trim_start().is_empty() => {}
                line => return Ok(line),
            }
        }
    }

    /// Skips blank lines, and returns the next line without consuming it.
    pub fn peek_nonblank(&mut self) -> anyhow::Result<Option<String>> {
        let line = self.next_nonblank()?;
        if let Some(line) = &line {
            self.consumed -= line.len();
            self.number -= 1;
        }
        Ok(line)
    }

    /// Returns the next line, which is empty only at the end of the input.
    fn peek(&mut self) -> anyhow::Result<&str> {
        let (number, mut searched) = (self.number + 1, 0);
        let length = loop {
            let rest = &self.text.as_bytes()[self.consumed..];
            searched = memchr::memchr2(b'\n', b'\r', &rest[searched..]).map_or(rest.len(), |at| searched + at);
            match (&rest[searched..], &self.state) {
                ([b'\r', b'\n', ..], _) => break searched + 2,
                ([] | [b'\r'], State::More) => {}
                ([_, ..], _) => break searched + 1,
                ([], State::End) => break searched,
                ([], State::Malformed) => bail!(
                    "line {number}: the text is not valid {}: pass its character set, such as `--charset windows-1252`",
                    self.decoder.encoding().name()
                ),
            }
            ensure!(
                searched as u64 <= RECORD_BYTES_MAX.0,
                "line {number}: the line exceeds {RECORD_BYTES_MAX}"
            );
            let block = read_block(&mut self.input)?;
            self.decode(&block);
        };
        Ok(&self.text[self.consumed..][..length])
    }

    fn decode(&mut self, block: &[u8]) {
        let is_last = block.len() < BLOCK_BYTES;
        let capacity = self.decoder.max_utf8_buffer_length_without_replacement(block.len());
        let mut decoded = String::with_capacity(capacity.expect("a block is small"));
        self.state = match self
            .decoder
            .decode_to_string_without_replacement(block, &mut decoded, is_last)
            .0
        {
            DecoderResult::InputEmpty if is_last => State::End,
            DecoderResult::InputEmpty => State::More,
            DecoderResult::Malformed(..) => State::Malformed,
            DecoderResult::OutputFull => unreachable!("the buffer has the worst-case size"),
        };
        self.text.drain(..std::mem::take(&mut self.consumed));
        self.text.push_str(&decoded);
        self.position += block.len();
    }
}

pub fn parse_charset(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes()).ok_or("expected a name such as utf-8, windows-1252, shift_jis or gbk")
}

/// Returns a short block only at the end of the input.
fn read_block(input: &mut impl Read) -> anyhow::Result<Vec<u8>> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let outcome = input.take(BLOCK_BYTES as u64).read_to_end(&mut block);
    outcome.map_err(|error| anyhow!("cannot read: {error}"))?;
    Ok(block)
}
