//! Calls whose messages are any bytes.

use bytes::{Buf, BufMut, Bytes};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

pub const BROKEN: [&[u8]; 6] = [
    // A field without its value, a length beyond the message, a wire type that does not exist,
    b"\x0a",
    b"\x0a\x7f",
    b"\x0f\x01",
    // field number zero, a varint without end, a context that is not one.
    b"\x00\x01",
    b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\x0a\x02\x0a\xff",
];

/// Sends bytes as they are in place of a message, and takes what comes back.
#[derive(Clone, Default)]
pub struct Plain;

impl Codec for Plain {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Plain;
    type Decoder = Plain;
    fn encoder(&mut self) -> Plain {
        Plain
    }
    fn decoder(&mut self) -> Plain {
        Plain
    }
}

impl Encoder for Plain {
    type Item = Bytes;
    type Error = Status;
    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(item);
        Ok(())
    }
}

impl Decoder for Plain {
    type Item = Bytes;
    type Error = Status;
    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// The first answer to one message, of an RPC of any kind.
pub async fn send(channel: &Channel, path: &str, message: Bytes) -> Result<Bytes, Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.expect("connected");
    let answers = client.server_streaming(Request::new(message), path.parse().expect("a path"), Plain);
    answers.await?.into_inner().message().await.map(Option::unwrap_or_default)
}
