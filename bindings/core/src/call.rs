//! Runs calls: one runtime for the process, cancellation, and no panic that gets out.

use std::panic::AssertUnwindSafe;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable};
use tokio::sync::oneshot;

use crate::carrier::Carrier;
use crate::{Failure, Outcome};

/// How many threads carry all clients of the process. One makes 100,000 calls a second and more, and each of them for half the processor time that it
/// costs where threads wake each other for every step of a call.
const THREADS: &str = "FERRITE_CLIENT_THREADS";
const THREADS_MAX: usize = 64;

/// With so many calls under way others are likely to end now too, and to wait for them costs less than to wake somebody for each.
const MANY_UNDER_WAY: usize = 4;

/// A call under way. Dropping it changes nothing.
#[derive(Clone, Debug)]
pub struct Call(AbortHandle);

impl Call {
    /// Ends the call with [`crate::Class::Cancelled`] unless it has ended, and frees what it held. A request that was sent may be done
    /// nevertheless.
    pub fn cancel(&self) {
        self.0.abort();
    }
}

/// Started by the first call. A forked process has none of the threads, and so gets a carrier of its own.
#[allow(unsafe_code)] // the standard library does not tell of forks
fn carrier() -> &'static Carrier {
    static FIRST: OnceLock<&Carrier> = OnceLock::new();
    static CURRENT: AtomicPtr<OnceLock<&Carrier>> = AtomicPtr::new((&raw const FIRST).cast_mut());
    extern "C" fn renew() {
        CURRENT.store(Box::leak(Box::default()), Ordering::Release);
    }
    // SAFETY: what it points to lives as long as the process, and is only shared.
    let current = unsafe { &*CURRENT.load(Ordering::Acquire) };
    current.get_or_init(|| {
        // Forked processes inherit it.
        if std::ptr::eq(current, &FIRST) {
            // SAFETY: `renew` lives as long as the library, and all that it needs works in a forked process.
            unsafe { libc::pthread_atfork(None, None, Some(renew)) };
        }
        Carrier::start(threads(std::env::var(THREADS).ok().as_deref()))
    })
}

fn threads(wanted: Option<&str>) -> usize {
    let Some(wanted) = wanted else { return 1 };
    let threads = wanted.parse().ok().filter(|threads| (1..=THREADS_MAX).contains(threads));
    threads.unwrap_or_else(|| {
        tracing::warn!("{THREADS} is {wanted:?}, expected a number from 1 to {THREADS_MAX}; using one thread");
        1
    })
}

/// Runs `drop`, of what may have something to do in the background at its end.
pub(crate) fn inside<T>(drop: impl FnOnce() -> T) -> T {
    let _entered = carrier().runtime().enter();
    drop()
}

/// Starts `work`; `done` is called once with its outcome, on a thread of the library, and must not block for long.
pub fn start(work: impl Future<Output = Outcome> + Send + 'static, done: impl FnOnce(Outcome) + Send + 'static) -> Call {
    let (call, run) = prepare(work, done);
    carrier().spawn(run);
    call
}

/// The same for a call whose outcome a thread will wait for.
pub fn start_attended(work: impl Future<Output = Outcome> + Send + 'static) -> (Call, Attended) {
    let (sender, outcome) = oneshot::channel();
    // Nobody may want to know any more.
    let (call, run) = prepare(work, |outcome| drop(sender.send(outcome)));
    spawn_attended(run);
    (call, Attended(outcome))
}

/// The outcome of a call under way.
pub struct Attended(oneshot::Receiver<Outcome>);

impl Attended {
    /// Waits for it on the caller's thread, which must not be one of the library's.
    pub fn wait(self) -> Outcome {
        wait(async { self.0.await.expect("every call ends") })
    }
}

/// Waits on the caller's thread, which must not be one of the library's, for what calls under way will do.
pub(crate) fn watch<T>(event: impl Future<Output = T>) -> T {
    carrier().wait(event)
}

/// As [`start`], but not started yet: the future is for [`spawn`] or [`start_together`].
pub fn prepare<D>(work: impl Future<Output = Outcome> + Send, done: D) -> (Call, impl Future<Output = ()> + Send)
where
    D: FnOnce(Outcome) + Send,
{
    let (handle, registration) = AbortHandle::new_pair();
    // A call's state takes kilobytes, and is moved a few times until it runs: that was a fifth of a get's time.
    let work = Box::pin(work);
    let run = async move {
        let work = AssertUnwindSafe(Abortable::new(work, registration)).catch_unwind();
        let outcome = match work.await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_aborted)) => Err(Failure::cancelled()),
            Err(panic) => Err(Failure::panicked(&*panic)),
        };
        // A panic of the binding's own end must not cross into its language either; the process goes on.
        if std::panic::catch_unwind(AssertUnwindSafe(|| done(outcome))).is_err() {
            tracing::error!("a binding panicked while completing a call");
        }
    };
    (Call(handle), run)
}

/// Starts what was prepared.
pub fn spawn(run: impl Future<Output = ()> + Send + 'static) {
    carrier().spawn(run);
}

/// The same for a call that a thread waits for soon.
pub(crate) fn spawn_attended(run: impl Future<Output = ()> + Send + 'static) {
    carrier().runtime().spawn(run);
}

/// The same of many, from within: their requests gather and leave together, where each started from outside would wake a thread and leave alone.
pub fn start_together<R>(runs: Vec<R>)
where
    R: Future<Output = ()> + Send + 'static,
{
    let all = |runs: Vec<R>| runs.into_iter().for_each(|run| carrier().spawn(run));
    match runs.len() {
        0 | 1 => all(runs),
        _ => carrier().spawn(async move { all(runs) }),
    }
}

/// Tries a call on the caller's thread, once: for what has mostly nothing to wait for, such as a write of an optimistic transaction. If it has not ended
/// so, it goes on where it stands by [`start`] or [`wait`].
pub fn at_once<F: Future<Output = Outcome> + Unpin>(work: &mut F) -> Option<Outcome> {
    let _entered = carrier().runtime().enter();
    // A panic leaves the future in an unknown state, but it is not polled again then.
    let ended = std::panic::catch_unwind(AssertUnwindSafe(|| work.now_or_never()));
    ended.unwrap_or_else(|panic| Some(Err(Failure::panicked(&*panic))))
}

/// Wakes whoever fetches ends of calls, at the first of them. If many calls are under way that is done behind those that are ending now, so that all of
/// them are found: stores answer many requests in one message.
pub fn wake_for_ends(under_way: usize, wake: impl FnOnce() + Send + 'static) {
    if under_way < MANY_UNDER_WAY {
        wake();
        return;
    }
    carrier().runtime().spawn(async move {
        // Goes on only when its thread has nothing else to do.
        tokio::task::yield_now().await;
        wake();
    });
}

/// Runs `work` to its end on the caller's thread, which must not be one of the library's.
pub fn wait(work: impl Future<Output = Outcome>) -> Outcome {
    match std::panic::catch_unwind(AssertUnwindSafe(|| carrier().wait(work))) {
        Ok(outcome) => outcome,
        Err(panic) => Err(Failure::panicked(&*panic)),
    }
}

/// The same for a while; `None` if it has not ended by then, and it may be waited for again.
pub fn wait_for<F: Future<Output = Outcome> + Unpin>(work: &mut F, patience: Duration) -> Option<Outcome> {
    // A panic leaves the future in an unknown state, but it is not polled again then.
    let ended = std::panic::catch_unwind(AssertUnwindSafe(|| {
        carrier().wait(async { tokio::time::timeout(patience, work).await.ok() })
    }));
    ended.unwrap_or_else(|panic| Some(Err(Failure::panicked(&*panic))))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;
    use crate::{Class, Reply};

    #[test]
    fn threads_are_one_unless_a_sane_number_is_wanted() {
        assert_eq!(
            [None, Some("8"), Some("0"), Some("many"), Some("65")].map(threads),
            [1, 8, 1, 1, 1]
        );
    }

    fn outcome_of(work: impl Future<Output = Outcome> + Send + 'static, cancel: bool) -> Outcome {
        let (sender, outcome) = sync_channel(1);
        let call = start(work, move |outcome| sender.send(outcome).expect("somebody waits"));
        if cancel {
            call.cancel();
            call.cancel();
        }
        outcome.recv().expect("called once")
    }

    #[test]
    fn the_end_is_called_whatever_happens() {
        assert!(matches!(outcome_of(async { Ok(Reply::Done) }, false), Ok(Reply::Done)));
        let cancelled = outcome_of(std::future::pending(), true).err().expect("cancelled");
        assert_eq!(cancelled.class, Class::Cancelled);
        let panicked = outcome_of(async { panic!("planted") }, false).err().expect("panicked");
        assert_eq!(panicked.class, Class::Internal);
        assert!(panicked.message.contains("planted"), "{}", panicked.message);
    }

    #[test]
    fn what_has_not_ended_at_once_goes_on() {
        assert!(matches!(
            at_once(&mut async { Ok(Reply::Done) }.boxed()),
            Some(Ok(Reply::Done))
        ));
        let panicked = at_once(&mut async { panic!("planted") }.boxed());
        assert!(matches!(panicked, Some(Err(failure)) if failure.class == Class::Internal));
        let mut later = async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(Reply::Count(7))
        }
        .boxed();
        assert!(at_once(&mut later).is_none());
        assert!(matches!(outcome_of(later, false), Ok(Reply::Count(7))));
    }

    #[test]
    fn a_wait_on_the_librarys_thread_fails() {
        let (sender, told) = sync_channel(1);
        start(async { Ok(Reply::Done) }, move |_| {
            let (_, attended) = start_attended(async { Ok(Reply::Done) });
            sender.send(attended.wait()).expect("somebody waits");
        });
        let failure = told.recv().expect("called once").err().expect("it cannot wait for itself");
        assert_eq!(failure.class, Class::Internal);
    }

    #[test]
    fn a_panic_at_the_end_leaves_the_library_alive() {
        start(async { Ok(Reply::Done) }, |_| panic!("planted"));
        assert!(matches!(wait(async { Ok(Reply::Done) }), Ok(Reply::Done)));
    }
}
