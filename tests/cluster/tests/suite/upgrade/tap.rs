//! A TCP proxy that records what is sent to a node, and the decoding of that record.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::forms::Forms;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
const FRAME_HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;

/// The bytes that the client of each connection has sent. Responses are not recorded.
#[derive(Clone, Default)]
pub struct Tap(Arc<Mutex<Vec<Vec<u8>>>>);

impl Tap {
    /// Forwards the connections of `public` to `node`, until the runtime ends.
    pub async fn listen(&self, public: SocketAddr, node: SocketAddr) {
        let (tap, listener) = (self.clone(), TcpListener::bind(public).await.unwrap());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(tap.clone().forward(client, node));
            }
        });
    }

    /// Returns the forms of all complete messages so far.
    pub async fn forms(&self) -> Forms {
        let (connections, mut forms) = (self.0.lock().clone(), Forms::default());
        for sent in connections {
            if let Some(frames) = sent.strip_prefix(HTTP2_PREFACE) {
                for (path, body) in requests(frames).await {
                    forms.add_call(&path, messages(&body, 1));
                }
            } else if let Some(frames) = sent.strip_prefix(b"ferraft1") {
                messages(frames, 0).for_each(|batch| forms.add_message(".ferrite_raft.RaftBatch", batch));
            } else if sent.len() >= 8 && !sent[0].is_ascii_uppercase() {
                // Unlike HTTP, the other protocols start with a lowercase preface.
                forms.add(format!("protocol:{}", sent[..8].escape_ascii()));
            }
        }
        forms
    }

    async fn forward(self, mut client: TcpStream, node: SocketAddr) -> io::Result<()> {
        let mut node = TcpStream::connect(node).await?;
        client.set_nodelay(true)?;
        node.set_nodelay(true)?;
        let connection = {
            let mut connections = self.0.lock();
            connections.push(Vec::new());
            connections.len() - 1
        };
        let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (client.split(), node.split());
        let record = async {
            let mut buffer = Vec::with_capacity(64 << 10);
            while from_client.read_buf(&mut buffer).await? > 0 {
                self.0.lock()[connection].extend(&buffer);
                to_node.write_all(&buffer).await?;
                buffer.clear();
            }
            Ok(())
        };
        tokio::select! {
            sent = record => sent,
            received = tokio::io::copy(&mut from_node, &mut to_client) => received.map(drop),
        }
    }
}

/// Returns the path and the body of each gRPC request in the frames of an HTTP/2 client.
async fn requests(mut frames: &[u8]) -> Vec<(String, Vec<u8>)> {
    let (mut headers, mut bodies) = ([HTTP2_PREFACE, EMPTY_SETTINGS].concat(), BTreeMap::<usize, Vec<u8>>::new());
    while let Some(length) = frames.get(..3).map(big_endian)
        && let Some(frame) = frames.split_off(..FRAME_HEAD_BYTES + length)
    {
        let stream = big_endian(&frame[5..FRAME_HEAD_BYTES]);
        if frame[3] == HEADERS {
            headers.extend(frame);
            bodies.entry(stream).or_default();
        } else if frame[3] == DATA {
            bodies.entry(stream).or_default().extend(&frame[FRAME_HEAD_BYTES..]);
        }
    }
    // A server decompresses the headers. It gets no other frames, so flow control and resets do not matter.
    let (mut client, server) = tokio::io::duplex(headers.len() + 4096);
    client.write_all(&headers).await.unwrap();
    let mut server = h2::server::handshake(server).await.unwrap();
    let (mut requests, mut open_streams) = (Vec::new(), Vec::new());
    for body in bodies.into_values() {
        let accepted = tokio::time::timeout(test_cluster::TIMEOUT, server.accept()).await;
        let (request, response) = accepted.unwrap().unwrap().unwrap();
        let content_type = request.headers().get("content-type");
        if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
            requests.push((request.uri().path().to_owned(), body));
        }
        open_streams.push((request, response));
    }
    requests
}

/// Splits a stream in which each message follows `flag_bytes` and a length of four bytes.
fn messages(mut stream: &[u8], flag_bytes: usize) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let head = stream.split_off(..flag_bytes + 4)?;
        stream.split_off(..big_endian(&head[flag_bytes..]))
    })
}

fn big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte))
}
