//! Sends gRPC calls with arbitrary bytes as their messages.

use bytes::{Buf, BufMut, Bytes};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

pub const BROKEN: [&[u8]; 6] = [
    // A field without a value, a length beyond the end of the message, and an invalid wire type.
    b"\x0a",
    b"\x0a\x7f",
    b"\x0f\x01",
    // Field number zero, an unterminated varint, and a malformed context.
    b"\x00\x01",
    b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\x0a\x02\x0a\xff",
];

/// A codec that sends and receives raw bytes.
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

/// Sends one message to an RPC of any kind, and returns the first response.
pub async fn send(channel: &Channel, path: &str, message: Bytes) -> Result<Bytes, Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.expect("connected");
    let answers = client.server_streaming(Request::new(message), path.parse().expect("a path"), Plain);
    answers.await?.into_inner().message().await.map(Option::unwrap_or_default)
}
