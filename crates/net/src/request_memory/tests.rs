use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::poll;
use tonic::codec::CompressionEncoding;

use super::*;

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_millis(20);
/// The gzip compression of 101 zeros.
const ZEROS: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\x02\xffc`\xa0\x03\0\0\xe5L*\xa9e\0\0\0";

/// The sending end of a request body.
struct Client(UnboundedSender<Result<Bytes, Status>>);

impl Client {
    fn connect() -> (Client, Messages) {
        let (sender, frames) = unbounded::<Result<Bytes, Status>>();
        let body = tonic::body::Body::new(axum::body::Body::from_stream(frames));
        (Client(sender), Messages::new(body, Some(CompressionEncoding::Gzip), 16 * MIB))
    }

    fn announce(&self, flag: u8, length: usize) {
        self.send(&[flag]);
        self.send(&(length as u32).to_be_bytes());
    }

    fn send(&self, bytes: &[u8]) {
        for frame in bytes.chunks(16 << 10) {
            self.0.unbounded_send(Ok(Bytes::copy_from_slice(frame))).expect("it is open");
        }
    }

    fn send_message(&self, flag: u8, message: &[u8]) {
        self.announce(flag, message.len());
        self.send(message);
    }
}

fn budget() -> &'static Budget {
    Box::leak(Box::new(Budget::new(MIB, TIMEOUT)))
}

/// Sends a whole unary request, and returns the length of the message that the method gets.
async fn must_read_unary(budget: &'static Budget, flag: u8, message: &[u8]) -> (usize, Memory) {
    let (client, mut messages) = Client::connect();
    client.send_message(flag, message);
    drop(client);
    let length = messages.next_length().await.expect("a prefix").expect("a message");
    let (message, memory) = budget.read_unary(&mut messages, length).await.expect("it is complete");
    (message.len(), memory)
}

#[tokio::test]
async fn a_unary_request_beyond_the_budget_is_discarded_and_a_short_one_is_not() {
    let (budget, bytes) = (budget(), vec![7_u8; 2 * MIB]);
    let (length, first) = must_read_unary(budget, 0, &bytes).await;
    assert_eq!(length, 2 * MIB, "one message may exceed the budget");
    assert!(matches!(must_read_unary(budget, 0, &bytes).await, (0, Memory::Denied)));
    assert_eq!(must_read_unary(budget, 0, &bytes[..SHORT_BYTES_MAX]).await.0, SHORT_BYTES_MAX);
    drop(first);
    assert_eq!(must_read_unary(budget, 0, &bytes).await.0, 2 * MIB);
    assert_eq!(budget.long.held.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_stream_waits_for_memory_even_behind_one_that_is_not_polled() {
    let budget = budget();
    let held = budget.long.try_reserve(MIB).expect("the budget is free");
    let mut unpolled = pin!(budget.long.reserve(MIB));
    assert!(poll!(&mut unpolled).is_pending());
    let (client, mut messages) = Client::connect();
    client.send_message(0, &vec![7; MIB]);
    let mut batch = pin!(budget.read_batch(&mut messages));
    assert!(poll!(&mut batch).is_pending());
    drop(held);
    let (message, _memory) = batch.await.expect("it is complete").expect("a message");
    assert_eq!((message.len(), budget.long.held.load(Ordering::SeqCst)), (MIB, MIB));
    assert!(message.is_unique(), "the stream keeps no part of the buffer");
}

#[tokio::test]
async fn a_compressed_message_counts_with_its_full_size() {
    let (budget, (client, mut messages)) = (budget(), Client::connect());
    client.send_message(1, ZEROS);
    let _unary = must_read_unary(budget, 1, ZEROS).await;
    let _batch = budget.read_batch(&mut messages).await.expect("it is complete");
    for pool in [&budget.short, &budget.long] {
        assert_eq!(pool.held.load(Ordering::SeqCst), 101);
    }
}

#[tokio::test]
async fn a_stalled_message_is_dropped_only_once_the_budget_is_used_up() {
    let (budget, (client, mut messages)) = (budget(), Client::connect());
    client.announce(0, MIB / 2);
    let mut batch = pin!(budget.read_batch(&mut messages));
    assert!(tokio::time::timeout(3 * TIMEOUT, &mut batch).await.is_err());
    let _other = budget.long.try_reserve(MIB / 2).expect("a part is free");
    assert_eq!(
        batch.await.err().map(|status| status.code()),
        Some(tonic::Code::DeadlineExceeded)
    );
    assert!(!budget.long.is_used_up());
}
