//! [`Cancelled`]: waits for a cancellation token in a task that is polled for every message.
//!
//! The token's own future takes two locks in each poll. This one polls it only after it has woken the task.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures::task::AtomicWaker;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Completes once the token is cancelled. It may be polled again after that.
pub struct Cancelled {
    token: Pin<Box<WaitForCancellationFutureOwned>>,
    relay: Arc<Relay>,
}

struct Relay {
    needs_poll: AtomicBool,
    task: AtomicWaker,
}

impl Cancelled {
    pub fn new(token: CancellationToken) -> Cancelled {
        Cancelled {
            token: Box::pin(token.cancelled_owned()),
            relay: Arc::new(Relay {
                needs_poll: AtomicBool::new(true),
                task: AtomicWaker::new(),
            }),
        }
    }

    pub fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        // Register first, so that a later wake reaches the task and an earlier one shows in the flag.
        self.relay.task.register(cx.waker());
        if !self.relay.needs_poll.load(Ordering::SeqCst) {
            return Poll::Pending;
        }
        self.relay.needs_poll.store(false, Ordering::SeqCst);
        let waker = Waker::from(self.relay.clone());
        ready!(self.token.as_mut().poll(&mut Context::from_waker(&waker)));
        self.relay.needs_poll.store(true, Ordering::SeqCst);
        Poll::Ready(())
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.needs_poll.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn a_cancellation_wakes_the_task_that_polled_last() {
        let token = CancellationToken::new();
        let mut cancelled = Cancelled::new(token.child_token());
        assert!(cancelled.poll(&Context::from_waker(Waker::noop())).is_pending());
        let waiter = tokio::spawn(async move {
            for _ in 0..2 {
                poll_fn(|cx| cancelled.poll(cx)).await;
            }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        token.cancel();
        waiter.await.unwrap();
    }
}
