//! The timestamp client. It keeps one stream to PD, and batches all waiting callers into one request.

mod line;

use std::sync::Arc;
use std::time::Duration;

use base::runtime::Spawner;
use base::{Ts, runtime};
use proto::pdpb;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use self::line::TsoTransport;
use super::connection::{Link, Shared};
use crate::Error;
use crate::batch::let_others_run;
use crate::simulator;

/// The capacity of the queue. Further callers wait for a slot.
const WAITING_MAX: usize = 4096;
/// Callers served by one request. Well below the counter's 262,144 per millisecond.
const BATCH_MAX: usize = 1024;
/// The stream is reopened if a response takes this long, even if the leader has not changed.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(2);
/// That time doubles with each consecutive timeout, up to this. A PD with slow disks needs up to two commits for a timestamp.
const SLOW_RESPONSE_TIME_MAX: Duration = Duration::from_secs(16);

/// A number of timestamps, and who gets the first of them.
type Waiter = (u32, oneshot::Sender<Result<Ts, Error>>);

/// A handle to the task that owns the stream. The task ends when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Tso(mpsc::Sender<Waiter>);

impl Tso {
    pub fn new(pd: Arc<Shared>) -> Tso {
        let (sender, waiters) = mpsc::channel(WAITING_MAX);
        Spawner::current().spawn(serve(pd, waiters));
        Tso(sender)
    }

    /// Requests a few consecutive timestamps once, and returns the first. Fails if the stream breaks.
    pub async fn timestamps(&self, count: u32) -> Result<Ts, Error> {
        if let Some(simulator) = simulator::current() {
            let ts = simulator.timestamps(count).await;
            return ts.map_err(|status| Error::rpc("placement driver", status));
        }
        let gone = || Error::rpc("placement driver", Status::unavailable("the runtime is shutting down"));
        let (waiter, response) = oneshot::channel();
        self.0.send((count, waiter)).await.map_err(|_| gone())?;
        response.await.unwrap_or_else(|_| Err(gone()))
    }
}

/// An open stream. At most one request is in flight, so a response always belongs to the last request.
struct TsoStream {
    link: Arc<Link>,
    line: TsoTransport,
}

async fn serve(pd: Arc<Shared>, mut waiters: mpsc::Receiver<Waiter>) {
    let mut stream = None;
    let mut batch = Vec::new();
    let mut is_busy = false;
    let mut timeout = RESPONSE_TIME_MAX;
    loop {
        batch.clear();
        if waiters.recv_many(&mut batch, BATCH_MAX).await == 0 {
            return;
        }
        if is_busy {
            let_others_run().await;
            let capacity = BATCH_MAX - batch.len();
            batch.extend(std::iter::from_fn(|| waiters.try_recv().ok()).take(capacity));
        }
        is_busy = batch.len() > 1;
        // Skip callers that were cancelled.
        batch.retain(|(_, waiter)| !waiter.is_closed());
        if batch.is_empty() {
            continue;
        }
        let link = pd.link();
        let total: u32 = batch.iter().map(|(count, _)| count).sum();
        let response = pd.wait_while_leading(&link, ask(&pd, &link, &mut stream, total));
        let outcome = runtime::timeout(timeout, response).await;
        timeout = match outcome {
            Ok(_) => RESPONSE_TIME_MAX,
            Err(_) => SLOW_RESPONSE_TIME_MAX.min(2 * timeout),
        };
        match outcome {
            Ok(Ok(last)) => {
                let mut first = last.0 + 1 - u64::from(total);
                for (count, waiter) in batch.drain(..) {
                    drop(waiter.send(Ok(Ts(first))));
                    first += u64::from(count);
                }
            }
            failed => {
                stream = None;
                let status = match failed {
                    Ok(Err(status)) => status,
                    _ => Status::deadline_exceeded("timed out waiting for a timestamp"),
                };
                for (_, waiter) in batch.drain(..) {
                    drop(waiter.send(Err(Error::rpc(&link.url, status.clone()))));
                }
                pd.look_for_leader(&link, RESPONSE_TIME_MAX).await;
            }
        }
    }
}

/// Allocates `count` timestamps and returns the last.
async fn ask(pd: &Shared, link: &Arc<Link>, stream: &mut Option<TsoStream>, count: u32) -> Result<Ts, Status> {
    let stream = match stream {
        Some(open) if Arc::ptr_eq(&open.link, link) => open,
        slot => slot.insert(TsoStream {
            link: link.clone(),
            line: Box::pin(TsoTransport::open(&pd.dialer, link)).await,
        }),
    };
    let request = pdpb::TsoRequest {
        header: Some(pd.header()),
        count,
        ..Default::default()
    };
    let response = stream.line.ask(request).await?;
    if let Some(error) = response.header.and_then(|header| header.error) {
        return Err(Status::unavailable(error.message));
    }
    last_timestamp(count, response.count, response.timestamp)
}

/// Validates the response to a request for `expected` timestamps, and returns the last of them.
fn last_timestamp(expected: u32, given: u32, timestamp: Option<pdpb::Timestamp>) -> Result<Ts, Status> {
    let bad = |what: String| Status::data_loss(format!("placement driver: {what}"));
    let timestamp = timestamp.ok_or_else(|| bad("the response has no timestamp".into()))?;
    if given != expected {
        return Err(bad(format!("received {given} timestamps, expected {expected}")));
    }
    let (physical, logical) = (timestamp.physical as u64, timestamp.logical as u64);
    let fits = physical >> (64 - Ts::LOGICAL_BITS) == 0 && logical >> Ts::LOGICAL_BITS == 0 && logical + 1 >= expected.into();
    if fits {
        Ok(Ts::compose(physical, logical))
    } else {
        Err(bad(format!("{expected} timestamps up to {physical} ms, counter {logical}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timestamp(physical: i64, logical: i64) -> Option<pdpb::Timestamp> {
        Some(pdpb::Timestamp {
            physical,
            logical,
            suffix_bits: 0,
        })
    }

    #[test]
    fn the_answer_names_the_last_of_the_batch() {
        let last = last_timestamp(64, 64, timestamp(1_700_000_000_000, 63)).expect("well formed");
        assert_eq!(last, Ts::compose(1_700_000_000_000, 63));
        assert_eq!(Ts(last.0 + 1 - 64), Ts::compose(1_700_000_000_000, 0));
    }

    #[test]
    fn invalid_responses_are_rejected() {
        let cases = [
            (64, 63, timestamp(1, 63)),
            (1, 1, None),
            (64, 64, timestamp(1, 62)),
            (1, 1, timestamp(-1, 0)),
            (1, 1, timestamp(1, 1 << 18)),
            (1, 1, timestamp(1, -1)),
        ];
        for (expected, given, timestamp) in cases {
            assert!(
                last_timestamp(expected, given, timestamp).is_err(),
                "{expected} {given} {timestamp:?}"
            );
        }
    }
}
