//! Decodes messages of clients, but for those of countless tiny parts: an empty entry of a list takes two bytes on the wire, and over a
//! hundred in memory.

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

use crate::error::Error;

/// Parts below so many bytes are tiny. What names a blob is longer by its digest alone.
const TINY: usize = 32;
/// So many may be in one message.
const TINY_MAX: usize = 1 << 16;

/// The message in `bytes`.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Error> {
    check(&bytes)?;
    M::decode(bytes).map_err(|_| Error::Malformed("the message is not valid protobuf"))
}

fn check(message: &[u8]) -> Result<(), Error> {
    match message.len() / 2 > TINY_MAX && tiny(message) > TINY_MAX {
        true => Err(Error::Malformed(
            "the message has more than 65536 fields shorter than 32 bytes",
        )),
        false => Ok(()),
    }
}

/// Tiny parts of a message, up to where it is broken: decoding ends there too.
fn tiny(mut message: &[u8]) -> usize {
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

/// tonic's codec, with the same care.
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
    type Decoder = Careful<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        self.0.encoder()
    }

    fn decoder(&mut self) -> Careful<U> {
        Careful(self.0.decoder())
    }
}

pub struct Careful<U>(ProstDecoder<U>);

impl<U: Message + Default> Decoder for Careful<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // All of it: it lies in one piece.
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
    fn results_of_countless_empty_files_are_refused() {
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
