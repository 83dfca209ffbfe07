//! Decodes client messages, and rejects those with too many tiny fields. An empty list entry takes two bytes on the wire but over
//! a hundred in memory.

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

use crate::error::Error;

/// A field below this size is tiny. Any field that contains a digest is longer.
const TINY: usize = 32;
/// The maximum number of tiny fields in a message.
const TINY_MAX: usize = 1 << 16;

/// Checks and decodes a message.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Error> {
    check(&bytes)?;
    M::decode(bytes).map_err(|_| Error::Malformed("the message is not valid protobuf"))
}

fn check(message: &[u8]) -> Result<(), Error> {
    if message.len() / 2 > TINY_MAX && count_tiny_fields(message) > TINY_MAX {
        Err(Error::Malformed(
            "the message has more than 65536 fields shorter than 32 bytes",
        ))
    } else {
        Ok(())
    }
}

/// Counts the tiny fields up to the first invalid one, where decoding also stops.
fn count_tiny_fields(mut message: &[u8]) -> usize {
    let mut count = 0;
    while let Ok((tag, kind)) = decode_key(&mut message) {
        let before = message.len();
        if skip_field(kind, tag, &mut message, DecodeContext::default()).is_err() {
            break;
        }
        count += usize::from(before - message.len() < TINY);
    }
    count
}

/// tonic's codec with the same check.
pub struct Codec<T, U>(ProstCodec<T, U>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Codec<T, U> {
        Codec(ProstCodec::default())
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = CheckedDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        self.0.encoder()
    }

    fn decoder(&mut self) -> CheckedDecoder<U> {
        CheckedDecoder(self.0.decoder())
    }
}

pub struct CheckedDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default> Decoder for CheckedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // The buffer is contiguous, so this is the whole message.
        check(message.chunk())?;
        self.0.decode(message)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::reapi::{ActionResult, Digest, OutputFile};

    #[test]
    fn rejects_too_many_tiny_fields() {
        let result = |files: usize, hash: &str| {
            let digest = Some(Digest {
                hash: hash.to_owned(),
                size_bytes: 1,
            });
            let file = OutputFile {
                digest,
                ..OutputFile::default()
            };
            let result = ActionResult {
                output_files: vec![file; files],
                ..ActionResult::default()
            };
            decode::<ActionResult>(result.encode_to_vec().into())
        };
        assert!(result(TINY_MAX, "").is_ok());
        assert!(matches!(result(TINY_MAX + 1, ""), Err(Error::Malformed(_))));
        assert!(result(TINY_MAX + 1, &"ab".repeat(32)).is_ok());
    }
}
