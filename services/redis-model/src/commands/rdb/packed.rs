//! Redis's compact containers, and its compression. Every reader returns `None` if its input is malformed.

use bytes::Bytes;

use super::{Budget, integer_text, take};
use crate::codec::Decoder;

const END: u8 = 0xff;
const LISTPACK_HEADER_BYTES: usize = 6;
const ZIPLIST_HEADER_BYTES: usize = 10;

/// Builds a listpack.
#[derive(Default)]
pub struct Listpack {
    items: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub fn integer(&mut self, number: i64) {
        match u8::try_from(number) {
            Ok(small @ ..0x80) => self.push(&[small], &[]),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub fn string(&mut self, string: &[u8]) {
        if string.len() < 0x40 {
            self.push(&[0x80 | string.len() as u8], string);
        } else {
            self.push(&[&[0xf0][..], &(string.len() as u32).to_le_bytes()].concat(), string);
        }
    }

    pub fn finish(self) -> Vec<u8> {
        let total = (LISTPACK_HEADER_BYTES + self.items.len() + 1) as u32;
        // The highest count stands for any larger one.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&total.to_le_bytes()[..], &count.to_le_bytes(), &self.items, &[END]].concat()
    }

    /// Appends an item and its length, which is read backwards in groups of seven bits.
    fn push(&mut self, header: &[u8], data: &[u8]) {
        self.items.extend_from_slice(header);
        self.items.extend_from_slice(data);
        let len = header.len() + data.len();
        let groups = length_bytes(len);
        for group in (0..groups).rev() {
            let has_more = group + 1 < groups;
            self.items
                .push(((len >> (7 * group)) as u8 & 0x7f) | (u8::from(has_more) << 7));
        }
        self.count += 1;
    }
}

/// Returns the size of the length that follows a listpack item of `len` bytes.
fn length_bytes(len: usize) -> usize {
    1 + [128, 16_383, 2_097_151, 268_435_455]
        .iter()
        .filter(|limit| len >= **limit)
        .count()
}

/// Returns the items of a listpack. Numbers become text.
pub fn listpack(data: Bytes, budget: &mut Budget) -> Option<Vec<Bytes>> {
    let (mut input, mut items) = (Decoder(data), Vec::new());
    take(&mut input, LISTPACK_HEADER_BYTES)?;
    loop {
        let (before, first) = (input.0.len(), input.byte()?);
        let item: Bytes = match first {
            0..0x80 => first.to_string().into(),
            0x80..0xc0 => take(&mut input, usize::from(first & 0x3f))?,
            // A signed number of 13 bits.
            0xc0..0xe0 => ((i16::from_be_bytes([first, input.byte()?]) << 3) >> 3).to_string().into(),
            0xe0..0xf0 => {
                let len = u16::from_be_bytes([first & 0x0f, input.byte()?]);
                take(&mut input, len.into())?
            }
            0xf0 => {
                let len = u32::from_le_bytes(input.array()?);
                take(&mut input, len as usize)?
            }
            0xf1..0xf4 => integer_text(&mut input, usize::from(first - 0xf1) + 2)?,
            0xf4 => integer_text(&mut input, 8)?,
            0xf5..END => return None,
            END => return input.0.is_empty().then_some(items),
        };
        let len = before - input.0.len();
        take(&mut input, length_bytes(len))?;
        budget.spend(0)?;
        items.push(item);
    }
}

/// Returns the items of a ziplist, which Redis used before release 7.0. Numbers become text.
pub fn ziplist(data: Bytes, budget: &mut Budget) -> Option<Vec<Bytes>> {
    let (mut input, mut items) = (Decoder(data), Vec::new());
    take(&mut input, ZIPLIST_HEADER_BYTES)?;
    loop {
        // An item starts with the length of the previous one.
        match input.byte()? {
            END => return input.0.is_empty().then_some(items),
            0xfe => drop(take(&mut input, 4)?),
            _ => {}
        }
        let first = input.byte()?;
        let item: Bytes = match first {
            0..0x40 => take(&mut input, first.into())?,
            0x40..0x80 => {
                let len = u16::from_be_bytes([first & 0x3f, input.byte()?]);
                take(&mut input, len.into())?
            }
            0x80 => {
                let len = u32::from_be_bytes(input.array()?);
                take(&mut input, len as usize)?
            }
            0xc0 => integer_text(&mut input, 2)?,
            0xd0 => integer_text(&mut input, 4)?,
            0xe0 => integer_text(&mut input, 8)?,
            0xf0 => integer_text(&mut input, 3)?,
            0xf1..0xfe => (first - 0xf1).to_string().into(),
            0xfe => integer_text(&mut input, 1)?,
            _ => return None,
        };
        budget.spend(0)?;
        items.push(item);
    }
}

/// Returns the members of a set of integers, as text.
pub fn intset(data: Bytes, budget: &mut Budget) -> Option<Vec<Bytes>> {
    let mut input = Decoder(data);
    let width = Some(u32::from_le_bytes(input.array()?) as usize).filter(|width| [2, 4, 8].contains(width))?;
    let count = u32::from_le_bytes(input.array()?) as usize;
    let members = input.all(|input| budget.spend(0).and_then(|()| integer_text(input, width)))?;
    (members.len() == count).then_some(members)
}

/// Expands a string that LZF has compressed, and that must have `len` bytes.
pub fn decompress(data: Bytes, len: usize) -> Option<Bytes> {
    let (mut input, mut out) = (Decoder(data), Vec::new());
    while out.len() <= len
        && let Some(control) = input.byte()
    {
        if control < 0x20 {
            out.extend_from_slice(&take(&mut input, usize::from(control) + 1)?);
            continue;
        }
        let count = match control >> 5 {
            7 => 9 + usize::from(input.byte()?),
            short => 2 + usize::from(short),
        };
        let distance = usize::from(u16::from_be_bytes([control & 0x1f, input.byte()?])) + 1;
        // The copy can overlap its own output.
        for _ in 0..count {
            let byte = out[out.len().checked_sub(distance)?];
            out.push(byte);
        }
    }
    (out.len() == len).then(|| out.into())
}
