//! [`at_once`]: a task that is woken while it runs goes on, where tokio would take it for one that yields.
//!
//! tokio then wakes another of its threads to take the task over, which costs as much as a get. HTTP/2's streams and sets of futures wake their own task
//! with nearly every message.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// Polls in a row, after which other tasks have their turn all the same.
const POLLS_MAX: usize = 3;

const ASLEEP: u8 = 0;
const POLLED: u8 = 1;
const WOKEN: u8 = 2;

/// Stands between a future and its task.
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

/// `work`, polled again at once when it was woken during a poll. `yield_now` and tokio's budget wake it afterwards, so others
/// have their turn after `POLLS_MAX` polls at the latest.
pub fn at_once<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let (mut work, relay) = (Box::pin(work), Arc::<Relay>::default());
    let waker = Waker::from(relay.clone());
    poll_fn(move |cx| {
        for _ in 0..POLLS_MAX {
            relay.state.swap(POLLED, Ordering::AcqRel);
            if let Poll::Ready(done) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Poll::Ready(done);
            }
            relay.task.register(cx.waker());
            let slept = relay
                .state
                .compare_exchange(POLLED, ASLEEP, Ordering::AcqRel, Ordering::Acquire);
            if slept.is_ok() {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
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

    /// Polls `work` as a task would, for as long as that is woken; `between` runs after each poll. Returns how often it was woken.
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
    fn who_wakes_itself_goes_on_but_not_for_ever() {
        assert_eq!(wakes(waking_itself(POLLS_MAX - 1), || {}), 0);
        assert_eq!(wakes(waking_itself(2 * POLLS_MAX), || {}), 2);
    }

    #[test]
    fn who_is_woken_later_wakes_its_task_each_time() {
        let (send, mut receive) = tokio::sync::mpsc::channel(1);
        let work = async move {
            for _ in 0..3 {
                receive.recv().await;
            }
        };
        assert_eq!(wakes(work, || send.try_send(()).expect("it was taken")), 3);
    }
}
