//! Runs calls on one runtime per process, with cancellation and panic isolation.

use std::panic::AssertUnwindSafe;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable};
use tokio::sync::oneshot;

use crate::executor::{Executor, IS_LIBRARY_THREAD};
use crate::{Failure, Outcome};

/// Sets the number of threads that all clients of the process share. One thread handles over 100,000 calls per second, at half
/// the CPU time per call of a pool whose threads wake each other.
const THREADS: &str = "FERRITE_CLIENT_THREADS";
const THREADS_MAX: usize = 64;

/// With this many calls in flight, others probably complete at the same time, and one wake-up for all of them is cheaper.
const MANY_IN_FLIGHT: usize = 4;

/// A call in flight. Dropping it does not cancel it.
#[derive(Clone, Debug)]
pub struct Call(AbortHandle);

impl Call {
    /// Completes the call with [`crate::Class::Cancelled`] and frees its resources, unless it has completed. A request that was
    /// already sent may still take effect.
    pub fn cancel(&self) {
        self.0.abort();
    }
}

/// Returns the process's executor, which starts on first use. A forked process has none of its threads, and gets a new one.
#[allow(unsafe_code)] // the standard library has no fork handlers
fn executor() -> &'static Executor {
    static FIRST: OnceLock<&Executor> = OnceLock::new();
    static CURRENT: AtomicPtr<OnceLock<&Executor>> = AtomicPtr::new((&raw const FIRST).cast_mut());
    extern "C" fn renew() {
        crate::local::on_fork();
        CURRENT.store(Box::leak(Box::default()), Ordering::Release);
    }
    // SAFETY: the target is never freed, and is only accessed through shared references.
    let current = unsafe { &*CURRENT.load(Ordering::Acquire) };
    current.get_or_init(|| {
        // Forked processes inherit the handler.
        if std::ptr::eq(current, &FIRST) {
            // SAFETY: `renew` lives as long as the library, and uses only operations that work in a forked process.
            unsafe { libc::pthread_atfork(None, None, Some(renew)) };
        }
        Executor::start(threads(std::env::var(THREADS).ok().as_deref()))
    })
}

fn threads(setting: Option<&str>) -> usize {
    let Some(setting) = setting else { return 1 };
    let threads = setting.parse().ok().filter(|threads| (1..=THREADS_MAX).contains(threads));
    threads.unwrap_or_else(|| {
        tracing::warn!("{THREADS} is {setting:?}, expected a number from 1 to {THREADS_MAX}; using one thread");
        1
    })
}

/// Runs `drop` in the runtime's context, for values whose destructor spawns tasks.
pub(crate) fn in_runtime<T>(drop: impl FnOnce() -> T) -> T {
    let _entered = executor().runtime().enter();
    drop()
}

/// Starts `work`. `done` is called once with the outcome, on a library thread, and must not block for long.
pub fn start(work: impl Future<Output = Outcome> + Send + 'static, done: impl FnOnce(Outcome) + Send + 'static) -> Call {
    let (call, run) = prepare(work, done);
    executor().spawn(run);
    call
}

/// Starts a call whose outcome a thread will probably wait for. One that completes at once, such as a buffered write, involves no
/// other thread.
pub fn start_attended(work: impl Future<Output = Outcome> + Send + 'static) -> (Call, Attended) {
    let (sender, outcome) = oneshot::channel();
    // The receiver may have been dropped.
    let (call, run) = prepare(work, |outcome| drop(sender.send(outcome)));
    let mut run = Box::pin(run);
    if in_runtime(|| run.as_mut().now_or_never()).is_none() {
        spawn_attended(run);
    }
    (call, Attended(outcome))
}

/// The pending outcome of a call.
pub struct Attended(oneshot::Receiver<Outcome>);

impl Attended {
    /// Returns the outcome if the call has completed.
    pub fn try_take(mut self) -> Result<Outcome, Attended> {
        self.0.try_recv().map_err(|_| self)
    }

    /// Blocks until the call completes. Fails on a library thread, unless it has.
    pub fn wait(self) -> Outcome {
        self.try_take().unwrap_or_else(|pending| wait(pending.outcome()))
    }

    /// Calls `done` with the outcome, as [`start`] does.
    pub fn notify(self, done: impl FnOnce(Outcome) + Send + 'static) {
        start(self.outcome(), done);
    }

    async fn outcome(self) -> Outcome {
        self.0.await.expect("every call ends")
    }
}

/// Blocks until calls in flight trigger `event`. Must not be called on a library thread.
pub(crate) fn watch<T>(event: impl Future<Output = T>) -> T {
    executor().wait(event)
}

/// Like [`start`], but returns the future for [`spawn`] or [`start_together`] to run.
pub fn prepare<D>(work: impl Future<Output = Outcome> + Send, done: D) -> (Call, impl Future<Output = ()> + Send)
where
    D: FnOnce(Outcome) + Send,
{
    let (handle, registration) = AbortHandle::new_pair();
    // The future is several kilobytes large and is moved a few times. Without the box, that takes a fifth of a get's time.
    let work = Box::pin(work);
    let run = async move {
        let work = AssertUnwindSafe(Abortable::new(work, registration)).catch_unwind();
        let outcome = match work.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_aborted)) => Err(Failure::cancelled()),
            Err(panic) => Err(Failure::panicked(&*panic)),
        };
        // A panic in the binding's callback must not unwind into the host language either.
        if std::panic::catch_unwind(AssertUnwindSafe(|| done(outcome))).is_err() {
            tracing::error!("a binding panicked while completing a call");
        }
    };
    (Call(handle), run)
}

/// Starts a prepared call.
pub fn spawn(run: impl Future<Output = ()> + Send + 'static) {
    executor().spawn(run);
}

/// Starts a prepared call that a thread is about to wait for.
pub(crate) fn spawn_attended(run: impl Future<Output = ()> + Send + 'static) {
    executor().runtime().spawn(run);
}

/// Starts many prepared calls from inside the runtime, so that their requests are batched. Each call that starts from outside
/// would wake a thread and be sent alone.
pub fn start_together<R>(runs: Vec<R>)
where
    R: Future<Output = ()> + Send + 'static,
{
    let all = |runs: Vec<R>| runs.into_iter().for_each(|run| executor().spawn(run));
    match runs.len() {
        0 | 1 => all(runs),
        _ => executor().spawn(async move { all(runs) }),
    }
}

/// Polls a call once on the caller's thread. This suits calls that rarely wait, such as a write in an optimistic transaction. If
/// it returns `None`, continue the call with [`start`] or [`wait`].
pub fn poll_once<F: Future<Output = Outcome> + Unpin>(work: &mut F) -> Option<Outcome> {
    let _entered = executor().runtime().enter();
    // After a panic, the future is never polled again.
    let ended = std::panic::catch_unwind(AssertUnwindSafe(|| work.now_or_never()));
    ended.unwrap_or_else(|panic| Some(Err(Failure::panicked(&*panic))))
}

/// Calls `wake` to announce the first pending completion. With many calls in flight, it waits for those that are completing now,
/// because stores return many responses in one message.
pub fn wake_for_completions(in_flight: usize, wake: impl FnOnce() + Send + 'static) {
    if in_flight < MANY_IN_FLIGHT {
        wake();
        return;
    }
    executor().runtime().spawn(async move {
        // This resumes once the thread has no other ready task.
        tokio::task::yield_now().await;
        wake();
    });
}

/// Returns whether this thread runs calls and callbacks. It must not wait for a call, because no other thread may complete it.
pub fn is_library_thread() -> bool {
    IS_LIBRARY_THREAD.get()
}

/// Runs `work` to completion on the caller's thread. Fails on a library thread.
pub fn wait(work: impl Future<Output = Outcome>) -> Outcome {
    if is_library_thread() {
        return Err(Failure::blocked_library_thread());
    }
    match std::panic::catch_unwind(AssertUnwindSafe(|| executor().wait(work))) {
        Ok(outcome) => outcome,
        Err(panic) => Err(Failure::panicked(&*panic)),
    }
}

/// Like [`wait`], but returns `None` after `timeout`. The call can then be waited for again.
pub fn wait_for<F: Future<Output = Outcome> + Unpin>(work: &mut F, timeout: Duration) -> Option<Outcome> {
    // After a panic, the future is never polled again.
    let ended = std::panic::catch_unwind(AssertUnwindSafe(|| {
        executor().wait(async { tokio::time::timeout(timeout, work).await.ok() })
    }));
    ended.unwrap_or_else(|panic| Some(Err(Failure::panicked(&*panic))))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;
    use crate::{Class, Reply};

    #[test]
    fn invalid_thread_count_falls_back_to_one() {
        assert_eq!(
            [None, Some("8"), Some("0"), Some("many"), Some("65")].map(threads),
            [1, 8, 1, 1, 1]
        );
    }

    fn outcome_of(work: impl Future<Output = Outcome> + Send + 'static, cancel: bool) -> Outcome {
        let (sender, outcome) = sync_channel(1);
        let call = start(work, move |outcome| sender.send(outcome).expect("the receiver is alive"));
        if cancel {
            call.cancel();
            call.cancel();
        }
        outcome.recv().expect("called once")
    }

    #[test]
    fn callback_runs_after_success_cancellation_and_panic() {
        assert!(matches!(outcome_of(async { Ok(Reply::Done) }, false), Ok(Reply::Done)));
        let cancelled = outcome_of(std::future::pending(), true).err().expect("cancelled");
        assert_eq!(cancelled.class, Class::Cancelled);
        let panicked = outcome_of(async { panic!("injected") }, false).err().expect("panicked");
        assert_eq!(panicked.class, Class::Internal);
        assert!(panicked.message.contains("injected"), "{}", panicked.message);
    }

    #[test]
    fn pending_call_continues_after_first_poll() {
        assert!(matches!(
            poll_once(&mut async { Ok(Reply::Done) }.boxed()),
            Some(Ok(Reply::Done))
        ));
        let panicked = poll_once(&mut async { panic!("injected") }.boxed());
        assert!(matches!(panicked, Some(Err(failure)) if failure.class == Class::Internal));
        let (release, released) = oneshot::channel();
        let mut later = async {
            // A timer needs the runtime, but can expire before its first poll.
            let timer = tokio::time::sleep(Duration::from_millis(1));
            let count = released.await.expect("the sender is alive");
            timer.await;
            Ok(Reply::Count(count))
        }
        .boxed();
        assert!(poll_once(&mut later).is_none());
        release.send(7).expect("the call is pending");
        assert!(matches!(outcome_of(later, false), Ok(Reply::Count(7))));
    }

    #[test]
    fn waiting_on_library_thread_fails() {
        let (sender, receiver) = sync_channel(1);
        start(async { Ok(Reply::Done) }, move |_| {
            let (_, attended) = start_attended(std::future::pending());
            sender.send(attended.wait()).expect("the receiver is alive");
        });
        let failure = receiver
            .recv()
            .expect("called once")
            .err()
            .expect("it cannot wait for itself");
        assert!(failure.message.contains("library's own thread"), "{failure}");
    }

    #[test]
    fn panic_in_callback_is_contained() {
        start(async { Ok(Reply::Done) }, |_| panic!("injected"));
        assert!(matches!(wait(async { Ok(Reply::Done) }), Ok(Reply::Done)));
    }
}
