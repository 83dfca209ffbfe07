//! The bit reader and Huffman tables for the entropy-coded data of a scan.

/// The index width of the skip table, in bits. A wider table skips further but causes more CPU cache misses.
const SKIP_BITS: u32 = 11;
/// The index width of the fast table. Most codes fit in it together with their value bits.
const FAST_BITS: u32 = 11;
/// The length of the longest Huffman code, in bits.
const CODE_MAX: u32 = 16;

/// A Huffman code's length and symbol.
#[derive(Clone, Copy, Default)]
struct Code {
    /// The length in bits, or 0 if the code does not exist.
    len: u8,
    symbol: u8,
}

/// A decoded Huffman code with the value that follows it.
#[derive(Clone, Copy, Default)]
struct FastEntry {
    /// The bits of the code and value together, or 0 if they exceed the table's index width.
    bits: u8,
    /// The number of coefficients covered, including this one, or 0 for end of block.
    advance: u8,
    /// The coefficient, or 0 for a run of zeros. For end of block, the number of bits that encode the EOB run length.
    value: i16,
}

/// A Huffman table, indexed by the next bits of the stream.
pub(super) struct HuffmanTable {
    /// The fast table, which decodes most codes together with their values.
    fast: Box<[FastEntry; 1 << FAST_BITS]>,
    /// The full table, whose index is as wide as the longest code.
    full: Box<[Code; 1 << CODE_MAX]>,
}

impl HuffmanTable {
    pub(super) fn new(counts: &[u8; 16], symbols: &[u8]) -> Option<HuffmanTable> {
        let mut full: Box<[Code; 1 << CODE_MAX]> = vec![Code::default(); 1 << CODE_MAX].try_into().ok()?;
        let (mut code, mut symbols) = (0usize, symbols.iter());
        for (len, count) in (1u8..).zip(counts) {
            for _ in 0..*count {
                let span = 1usize << (CODE_MAX - u32::from(len));
                let symbol = *symbols.next()?;
                full.get_mut(code..code + span)?.fill(Code { len, symbol });
                code += span;
            }
        }
        let fast: Vec<FastEntry> = (0..1u64 << FAST_BITS)
            .map(|next| {
                let code = full[(next << (CODE_MAX - FAST_BITS)) as usize];
                let size = u32::from(code.symbol & 15);
                let bits = u32::from(code.len) + size;
                if code.len == 0 || bits > FAST_BITS {
                    return FastEntry::default();
                }
                let raw = (next >> (FAST_BITS - bits)) as i32 & ((1 << size) - 1);
                let (advance, value) = interpret(code.symbol, signed(raw, size));
                FastEntry {
                    bits: bits as u8,
                    advance: advance as u8,
                    value: value as i16,
                }
            })
            .collect();
        Some(HuffmanTable {
            fast: fast.try_into().ok()?,
            full,
        })
    }
}

/// Interprets a symbol and its value. Returns `advance` and `value` as defined by [`FastEntry`] (T.81, F.1.2.2.1 and G.1.2.2).
#[inline(always)]
fn interpret(symbol: u8, value: i32) -> (usize, i32) {
    match symbol {
        0xf0 => (16, 0),
        _ if symbol & 15 == 0 => (0, i32::from(symbol >> 4)),
        _ => (usize::from(symbol >> 4) + 1, value),
    }
}

/// Converts the `size` bits in `raw` to a signed value (EXTEND in T.81, F.2.2.1).
#[inline(always)]
fn signed(raw: i32, size: u32) -> i32 {
    let is_low = size > 0 && raw >> (size - 1) == 0;
    if is_low { raw - (1 << size) + 1 } else { raw }
}

/// A skip table entry, which summarizes the complete codes in the next [`SKIP_BITS`] bits.
#[derive(Clone, Copy, Default)]
pub(super) struct Skip {
    /// Their total length in bits, or 0 if the first code does not fit.
    pub(super) bits: u8,
    /// The number of coefficients that they cover, plus [`Skip::END_OF_BLOCK`] if the last code ends the block.
    pub(super) advance: u8,
    /// The first four AC coefficients. Valid only if the bits directly follow the DC coefficient.
    pub(super) values: [i8; 4],
}

pub(super) struct SkipTable(Box<[Skip; 1 << SKIP_BITS]>);

impl Skip {
    pub(super) const END_OF_BLOCK: u8 = 128;
}

impl SkipTable {
    pub(super) fn new(codes: &HuffmanTable) -> Option<SkipTable> {
        let table: Vec<Skip> = (0..1u32 << SKIP_BITS)
            .map(|bits| SkipTable::skip_entry(codes, bits))
            .collect();
        Some(SkipTable(table.try_into().ok()?))
    }

    #[inline(always)]
    pub(super) fn next(&self, bits: &Bits<'_>) -> Skip {
        self.0[(bits.word >> (64 - SKIP_BITS)) as usize]
    }

    fn skip_entry(codes: &HuffmanTable, bits: u32) -> Skip {
        let mut skip = Skip::default();
        loop {
            // All AC coefficients are covered, so the following bits belong to the next block.
            if skip.advance == 63 {
                return skip;
            }
            let left = SKIP_BITS - u32::from(skip.bits);
            let code = codes.full[usize::from((bits << (CODE_MAX - left)) as u16)];
            let taken = u32::from(code.len) + u32::from(code.symbol & 15);
            if code.len == 0 || taken > left {
                return skip;
            }
            let size = u32::from(code.symbol & 15);
            let raw = (bits >> (left - taken)) as i32 & ((1 << size) - 1);
            let (step, value) = interpret(code.symbol, signed(raw, size));
            let advance = skip.advance + step as u8;
            if step == 0 {
                skip.bits += taken as u8;
                skip.advance += Skip::END_OF_BLOCK;
                return skip;
            }
            match (skip.values.get_mut(usize::from(advance) - 1), i8::try_from(value)) {
                (Some(place), Ok(value)) => *place = value,
                (None, _) if advance <= 63 => (),
                _ => return skip,
            }
            skip.bits += taken as u8;
            skip.advance = advance;
        }
    }
}

/// A bit reader that removes stuffed bytes, and yields zeros after a marker or the end of the data. Slow paths take it by value,
/// so that the compiler can keep it in registers on the fast path.
#[derive(Clone, Copy)]
pub(super) struct Bits<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) at: usize,
    /// The buffered bits, most significant first. Bits beyond `count` are either the next bits of the stream or zero.
    pub(super) word: u64,
    pub(super) count: u32,
    /// How many of the `count` bits are padding past the end of the data.
    pub(super) padding: u32,
}

impl<'a> Bits<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Bits<'a> {
        Bits {
            bytes,
            at: 0,
            word: 0,
            count: 0,
            padding: 0,
        }
    }

    /// Buffers enough bits for one code and its value.
    #[inline(always)]
    pub(super) fn refill(&mut self) {
        if self.count >= 32 {
            return;
        }
        if let Some(Ok(eight)) = self.bytes.get(self.at..self.at + 8).map(<[u8; 8]>::try_from) {
            let next = u64::from_be_bytes(eight);
            let inverse = !next;
            // Tests whether any byte is 0xff (H. Warren, Hacker's Delight, section 6-1).
            let full = inverse.wrapping_sub(0x0101_0101_0101_0101) & !inverse & 0x8080_8080_8080_8080;
            if full == 0 {
                self.word |= next >> self.count;
                let bytes = (63 - self.count) / 8;
                self.at += bytes as usize;
                self.count += bytes * 8;
                return;
            }
        }
        *self = self.refilled();
    }

    #[cold]
    #[inline(never)]
    fn refilled(mut self) -> Bits<'a> {
        while self.count <= 48 {
            let byte = match (self.bytes.get(self.at), self.bytes.get(self.at + 1)) {
                (Some(0xff), Some(0)) => {
                    self.at += 2;
                    0xff
                }
                (Some(byte), _) if *byte != 0xff => {
                    self.at += 1;
                    *byte
                }
                _ => {
                    self.padding += 8;
                    0
                }
            };
            self.word |= u64::from(byte) << (56 - self.count);
            self.count += 8;
        }
        self
    }

    #[inline(always)]
    pub(super) fn skip(&mut self, bits: u32) {
        self.word <<= bits;
        self.count -= bits;
    }

    /// Decodes the next code and its value. Returns `advance` and `value` as defined by [`FastEntry`].
    #[inline(always)]
    pub(super) fn coefficient(&mut self, codes: &HuffmanTable) -> Option<(usize, i32)> {
        let fast = codes.fast[(self.word >> (64 - FAST_BITS)) as usize];
        if fast.bits > 0 {
            self.skip(u32::from(fast.bits));
            return Some((usize::from(fast.advance), i32::from(fast.value)));
        }
        let code = codes.full[(self.word >> (64 - CODE_MAX)) as usize];
        if code.len == 0 {
            return None;
        }
        self.skip(u32::from(code.len));
        let size = u32::from(code.symbol & 15);
        // Shift in two steps, because `size` may be 0.
        let raw = (self.word >> 32 >> (32 - size)) as i32;
        self.skip(size);
        Some(interpret(code.symbol, signed(raw, size)))
    }

    /// Reads an unsigned integer of up to 16 bits.
    #[inline(always)]
    pub(super) fn number(&mut self, bits: u32) -> u32 {
        self.refill();
        // Shift in two steps, because `bits` may be 0.
        let number = (self.word >> 32 >> (32 - bits)) as u32;
        self.skip(bits);
        number
    }

    /// Returns true if bits past the end of the data were consumed.
    pub(super) fn is_overrun(self) -> bool {
        self.count < self.padding
    }

    /// Returns the next marker, or `None` if unread data precedes it.
    pub(super) fn marker(self) -> Option<u8> {
        if self.is_overrun() || self.count - self.padding >= 8 {
            return None;
        }
        match self.bytes.get(self.at..self.at + 2)? {
            [0xff, marker] if *marker != 0 => Some(*marker),
            _ => None,
        }
    }

    /// Checks that the expected restart marker is next, and returns a reader positioned after it.
    pub(super) fn restarted(self, number: u32) -> Option<Bits<'a>> {
        let is_next = self.marker()? == 0xd0 + (number % 8) as u8;
        is_next.then(|| Bits {
            at: self.at + 2,
            ..Bits::new(self.bytes)
        })
    }
}
