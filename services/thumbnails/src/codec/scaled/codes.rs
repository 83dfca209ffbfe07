//! The bit reader and Huffman tables for the entropy-coded data of a scan.

/// The index width of the skip table, in bits. A wider table skips further but causes more CPU cache misses.
const LOOK: u32 = 11;
/// The index width of the fast table. Most codes fit in it together with their value bits.
const NEAR: u32 = 11;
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
struct Number {
    /// The bits of the code and value together, or 0 if they exceed the table's index width.
    bits: u8,
    /// The number of coefficients covered, including this one, or 0 for end of block.
    passed: u8,
    /// The coefficient, or 0 for a run of zeros. For end of block, the number of bits that encode the EOB run length.
    value: i16,
}

/// A Huffman table, indexed by the next bits of the stream.
pub(super) struct Codes {
    /// The fast table, which decodes most codes together with their values.
    near: Box<[Number; 1 << NEAR]>,
    /// The full table, whose index is as wide as the longest code.
    far: Box<[Code; 1 << CODE_MAX]>,
}

impl Codes {
    pub(super) fn new(counts: &[u8; 16], symbols: &[u8]) -> Option<Codes> {
        let mut far: Box<[Code; 1 << CODE_MAX]> = vec![Code::default(); 1 << CODE_MAX].try_into().ok()?;
        let (mut code, mut symbols) = (0usize, symbols.iter());
        for (len, count) in (1u8..).zip(counts) {
            for _ in 0..*count {
                let span = 1usize << (CODE_MAX - u32::from(len));
                let symbol = *symbols.next()?;
                far.get_mut(code..code + span)?.fill(Code { len, symbol });
                code += span;
            }
        }
        let near: Vec<Number> = (0..1u64 << NEAR)
            .map(|next| {
                let code = far[(next << (CODE_MAX - NEAR)) as usize];
                let size = u32::from(code.symbol & 15);
                let bits = u32::from(code.len) + size;
                if code.len == 0 || bits > NEAR {
                    return Number::default();
                }
                let raw = (next >> (NEAR - bits)) as i32 & ((1 << size) - 1);
                let (passed, value) = meaning(code.symbol, signed(raw, size));
                Number {
                    bits: bits as u8,
                    passed: passed as u8,
                    value: value as i16,
                }
            })
            .collect();
        Some(Codes {
            near: near.try_into().ok()?,
            far,
        })
    }
}

/// Interprets a symbol and its value. Returns `passed` and `value` as defined by [`Number`] (T.81, F.1.2.2.1 and G.1.2.2).
#[inline(always)]
fn meaning(symbol: u8, value: i32) -> (usize, i32) {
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

/// A skip table entry, which summarizes the complete codes in the next [`LOOK`] bits.
#[derive(Clone, Copy, Default)]
pub(super) struct Reach {
    /// Their total length in bits, or 0 if the first code does not fit.
    pub(super) bits: u8,
    /// The number of coefficients that they cover, plus [`Reach::ENDS`] if the last code ends the block.
    pub(super) passed: u8,
    /// The first four AC coefficients. Valid only if the bits directly follow the DC coefficient.
    pub(super) values: [i8; 4],
}

pub(super) struct Reaches(Box<[Reach; 1 << LOOK]>);

impl Reach {
    pub(super) const ENDS: u8 = 128;
}

impl Reaches {
    pub(super) fn new(codes: &Codes) -> Option<Reaches> {
        let table: Vec<Reach> = (0..1u32 << LOOK).map(|bits| Reaches::reach(codes, bits)).collect();
        Some(Reaches(table.try_into().ok()?))
    }

    #[inline(always)]
    pub(super) fn next(&self, bits: &Bits<'_>) -> Reach {
        self.0[(bits.word >> (64 - LOOK)) as usize]
    }

    fn reach(codes: &Codes, bits: u32) -> Reach {
        let mut reach = Reach::default();
        loop {
            // All AC coefficients are covered, so the following bits belong to the next block.
            if reach.passed == 63 {
                return reach;
            }
            let left = LOOK - u32::from(reach.bits);
            let code = codes.far[usize::from((bits << (CODE_MAX - left)) as u16)];
            let taken = u32::from(code.len) + u32::from(code.symbol & 15);
            if code.len == 0 || taken > left {
                return reach;
            }
            let size = u32::from(code.symbol & 15);
            let raw = (bits >> (left - taken)) as i32 & ((1 << size) - 1);
            let (step, value) = meaning(code.symbol, signed(raw, size));
            let passed = reach.passed + step as u8;
            if step == 0 {
                reach.bits += taken as u8;
                reach.passed += Reach::ENDS;
                return reach;
            }
            match (reach.values.get_mut(usize::from(passed) - 1), i8::try_from(value)) {
                (Some(place), Ok(value)) => *place = value,
                (None, _) if passed <= 63 => (),
                _ => return reach,
            }
            reach.bits += taken as u8;
            reach.passed = passed;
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

    /// Decodes the next code and its value. Returns `passed` and `value` as defined by [`Number`].
    #[inline(always)]
    pub(super) fn coefficient(&mut self, codes: &Codes) -> Option<(usize, i32)> {
        let near = codes.near[(self.word >> (64 - NEAR)) as usize];
        if near.bits > 0 {
            self.skip(u32::from(near.bits));
            return Some((usize::from(near.passed), i32::from(near.value)));
        }
        let code = codes.far[(self.word >> (64 - CODE_MAX)) as usize];
        if code.len == 0 {
            return None;
        }
        self.skip(u32::from(code.len));
        let size = u32::from(code.symbol & 15);
        // Shift in two steps, because `size` may be 0.
        let raw = (self.word >> 32 >> (32 - size)) as i32;
        self.skip(size);
        Some(meaning(code.symbol, signed(raw, size)))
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
    pub(super) fn is_over(self) -> bool {
        self.count < self.padding
    }

    /// Returns the next marker, or `None` if unread data precedes it.
    pub(super) fn marker(self) -> Option<u8> {
        if self.is_over() || self.count - self.padding >= 8 {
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
