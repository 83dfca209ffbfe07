//! Polls a future again immediately if it wakes itself during a poll.
//!
//! tokio treats such a wake as a yield, and wakes another worker thread to steal the task, which costs as much as a get. HTTP/2
//! streams and sets of futures wake their own task for nearly every message.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// The maximum number of consecutive polls before the task yields.
const POLLS_MAX: usize = 3;

const ASLEEP: u8 = 0;
const POLLED: u8 = 1;
const WOKEN: u8 = 2;

/// A waker that forwards a wake to the task only if the future is not being polled.
#[derive(Default)]
struct Relay {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::AcqRel) == ASLEEP {
            self.task.wake();
        }
    }
}

/// Wraps `work`, and polls it again immediately if it was woken during a poll. Other tasks still run after at most `POLLS_MAX`
/// polls, also when `work` calls `yield_now` or exhausts tokio's budget.
pub fn at_once<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let (mut work, poller) = (Box::pin(work), Poller::default());
    poll_fn(move |cx| poller.poll(cx, |cx| work.as_mut().poll(cx)))
}

/// Does for a stream or a body what [`at_once`] does for a future.
pub struct Poller {
    relay: Arc<Relay>,
    waker: Waker,
}

impl Default for Poller {
    fn default() -> Poller {
        let relay = Arc::<Relay>::default();
        let waker = Waker::from(relay.clone());
        Poller { relay, waker }
    }
}

impl Poller {
    pub fn poll<T>(&self, cx: &Context<'_>, mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        let Poller { relay, waker } = self;
        for _ in 0..POLLS_MAX {
            relay.state.swap(POLLED, Ordering::AcqRel);
            if let Poll::Ready(done) = poll(&mut Context::from_waker(waker)) {
                return Poll::Ready(done);
            }
            relay.task.register(cx.waker());
            let slept = relay
                .state
                .compare_exchange(POLLED, ASLEEP, Ordering::AcqRel, Ordering::Acquire);
            if slept.is_ok() {
                return Poll::Pending;
            }
            assert_eq!(slept, Err(WOKEN), "only a wake changes the state during a poll");
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Runs each of hyper's futures in its own task, under [`at_once`].
#[derive(Clone)]
pub struct Spawn;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Spawn {
    fn execute(&self, work: F) {
        tokio::spawn(at_once(work));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[derive(Default)]
    struct Task(AtomicU8);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Polls `work` to completion like a task, and runs `between` after each poll. Returns the number of task wakes.
    fn wakes(work: impl Future<Output = ()>, mut between: impl FnMut()) -> u8 {
        let (mut work, task) = (pin!(at_once(work)), Arc::<Task>::default());
        let (waker, mut polls) = (Waker::from(task.clone()), 0);
        while work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            between();
            polls += 1;
            assert_eq!(task.0.load(Ordering::Relaxed), polls, "it would sleep for ever");
        }
        polls
    }

    fn waking_itself(mut times: usize) -> impl Future<Output = ()> {
        poll_fn(move |cx| match times.checked_sub(1) {
            Some(left) => {
                times = left;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
    }

    #[test]
    fn self_wakes_are_polled_inline_up_to_the_limit() {
        assert_eq!(wakes(waking_itself(POLLS_MAX - 1), || {}), 0);
        assert_eq!(wakes(waking_itself(2 * POLLS_MAX), || {}), 2);
    }

    #[test]
    fn later_wakes_reach_the_task() {
        let (send, mut receive) = tokio::sync::mpsc::channel(1);
        let work = async move {
            for _ in 0..3 {
                receive.recv().await;
            }
        };
        assert_eq!(wakes(work, || send.try_send(()).expect("it was taken")), 3);
    }
}
