//! Estimates the memory of a decoded request before it is decoded.
//!
//! The size of the payload is no measure, because an empty message takes two bytes on the wire and hundreds in memory.

use prost::encoding::{self, WireType};

/// The cost of a nested message or a string. A constant has four such fields, and takes about 500 bytes once it is built.
const FIELD_BYTES: usize = 192;

/// Returns the estimated size of the message in `data` and of the plan built from it. Stops counting once that exceeds `limit`.
///
/// Without a schema, a string that parses as a message counts as one. That only raises the estimate.
pub fn estimate(data: &[u8], limit: usize) -> usize {
    // The plan holds a second copy of each constant.
    let mut bytes = 2 * data.len();
    let mut messages = vec![data];
    while let Some(message) = messages.last_mut().filter(|_| bytes <= limit) {
        if let Some(nested) = next_delimited_field(message) {
            bytes += FIELD_BYTES;
            messages.push(nested);
        } else {
            messages.pop();
        }
    }
    bytes
}

/// Returns `None` at the end of the message, or where a decoder would fail.
fn next_delimited_field<'a>(message: &mut &'a [u8]) -> Option<&'a [u8]> {
    while !message.is_empty() {
        match encoding::decode_key(message).ok()?.1 {
            WireType::Varint => _ = encoding::decode_varint(message).ok()?,
            WireType::ThirtyTwoBit => *message = message.get(4..)?,
            WireType::SixtyFourBit => *message = message.get(8..)?,
            WireType::StartGroup | WireType::EndGroup => {}
            WireType::LengthDelimited => {
                let length = prost::decode_length_delimiter(&mut *message).ok()?;
                return message.split_off(..length);
            }
        }
    }
    None
}
