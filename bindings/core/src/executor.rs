//! Decides which thread drives the runtime, and with it the clients' sockets, timers and tasks.
//!
//! Normally the library's own thread does. If the program makes one blocking call at a time, the calling thread drives the
//! runtime itself, which saves two thread wake-ups per call. When such calls stop, the library thread resumes within
//! [`POLL_INTERVAL`].
//!
//! At most one thread drives the runtime at a time. Calls with a callback complete only on the library thread.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// After this many consecutive calls without concurrency, callers drive the runtime.
const SEQUENTIAL_CALLS_MIN: u32 = 16;
/// How often the library thread checks that callers still drive the runtime. Background tasks are delayed by at most this.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

thread_local! {
    /// Whether this is a thread of the library, on which callbacks run.
    pub(crate) static IS_LIBRARY_THREAD: Cell<bool> = const { Cell::new(false) };
}

pub(crate) struct Executor {
    runtime: Runtime,
    /// Whether the runtime has worker threads, so that no other thread needs to drive it.
    drives_itself: bool,
    state: Mutex<State>,
    changed: Condvar,
    /// Makes the library thread stop driving.
    stop_driving: Notify,
    /// Wakes the driving caller, which then checks `is_relieved`.
    relieve: AtomicWaker,
    is_relieved: AtomicBool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Driver {
    #[default]
    Idle,
    Library,
    /// A thread that waits for a call.
    Caller,
}

#[derive(Default)]
struct State {
    driver: Driver,
    /// Threads that wait for a call.
    waiting: usize,
    /// Calls in flight that no thread waits for.
    unattended: usize,
    /// Consecutive calls that had no concurrent call.
    sequential_calls: u32,
    /// How often a caller has started to drive.
    turns: u64,
    /// The library thread must start driving.
    must_drive: bool,
    /// The library thread must stop driving.
    must_stop: bool,
    /// Calls that wait for the library thread to start driving.
    queued: Vec<BoxFuture<'static, ()>>,
}

impl Executor {
    /// Starts an executor that lives as long as the process. Several threads are the runtime's own workers.
    pub fn start(threads: usize) -> &'static Executor {
        let mut builder = match threads {
            1 => Builder::new_current_thread(),
            _ => Builder::new_multi_thread(),
        };
        let runtime = builder
            .worker_threads(threads)
            .thread_name("ferrite-client")
            .on_thread_start(|| IS_LIBRARY_THREAD.set(true))
            .enable_all()
            .build();
        let executor: &'static Executor = Box::leak(Box::new(Executor {
            runtime: runtime.expect("a thread can be started"),
            drives_itself: threads > 1,
            state: Mutex::default(),
            changed: Condvar::new(),
            stop_driving: Notify::new(),
            relieve: AtomicWaker::new(),
            is_relieved: AtomicBool::new(false),
        }));
        if threads == 1 {
            let thread = std::thread::Builder::new().name("ferrite-client".into());
            thread.spawn(|| executor.serve()).expect("a thread can be started");
        }
        executor
    }

    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }

    /// Runs a call that no thread waits for.
    pub fn spawn(&'static self, run: impl Future<Output = ()> + Send + 'static) {
        if self.drives_itself {
            self.runtime.spawn(run);
            return;
        }
        let run = run.map(|()| self.state().unattended -= 1);
        let mut state = self.state();
        state.unattended += 1;
        self.request_library_thread(&mut state);
        if state.driver == Driver::Library {
            drop(state);
            self.runtime.spawn(run);
        } else {
            state.queued.push(run.boxed());
        }
    }

    /// Runs `work` to completion on this thread, which must not be the library thread.
    pub fn wait<F: Future>(&self, work: F) -> F::Output {
        if self.drives_itself {
            return self.runtime.block_on(work);
        }
        let mut work = pin!(work);
        let mut waiting = Waiting {
            drives: self.enter(),
            executor: self,
        };
        if waiting.drives {
            let ended = self.runtime.block_on(poll_fn(|context| {
                self.relieve.register(context.waker());
                match work.as_mut().poll(context) {
                    Poll::Ready(output) => Poll::Ready(Some(output)),
                    Poll::Pending if self.is_relieved.load(Ordering::Acquire) => Poll::Ready(None),
                    Poll::Pending => Poll::Pending,
                }
            }));
            match ended {
                Some(output) => return output,
                None => waiting.leave(&mut self.state()),
            }
        }
        self.runtime.handle().block_on(work)
    }

    /// Registers a waiting thread, and returns whether it drives the runtime.
    fn enter(&self) -> bool {
        let mut state = self.state();
        state.waiting += 1;
        if state.waiting > 1 || state.unattended > 0 {
            self.request_library_thread(&mut state);
            return false;
        }
        if state.driver == Driver::Library {
            state.sequential_calls += 1;
            if state.sequential_calls < SEQUENTIAL_CALLS_MIN {
                return false;
            }
            state.must_stop = true;
            self.stop_driving.notify_one();
            let left = self.changed.wait_while(state, |state| state.must_stop);
            state = left.expect("the lock is not poisoned");
        }
        if state.driver != Driver::Idle || state.must_drive {
            return false;
        }
        state.driver = Driver::Caller;
        state.turns += 1;
        self.is_relieved.store(false, Ordering::Relaxed);
        true
    }

    /// Makes the library thread drive, because calls are concurrent or have a callback.
    fn request_library_thread(&self, state: &mut State) {
        state.sequential_calls = 0;
        let has_changed = match state.driver {
            Driver::Library => std::mem::take(&mut state.must_stop),
            _ => !std::mem::replace(&mut state.must_drive, true),
        };
        if has_changed {
            self.changed.notify_all();
        }
        if has_changed && state.driver == Driver::Caller {
            self.is_relieved.store(true, Ordering::Release);
            self.relieve.wake();
        }
    }

    /// The main loop of the library thread.
    fn serve(&self) {
        IS_LIBRARY_THREAD.set(true);
        let mut state = self.state();
        loop {
            // Sleep as long as callers drive.
            let mut turns = None;
            while !state.must_drive && (state.driver == Driver::Caller || turns != Some(state.turns)) {
                turns = Some(state.turns);
                let looked = self
                    .changed
                    .wait_timeout_while(state, POLL_INTERVAL, |state| !state.must_drive);
                state = looked.expect("the lock is not poisoned").0;
            }
            let free = self.changed.wait_while(state, |state| state.driver == Driver::Caller);
            state = free.expect("the lock is not poisoned");
            state.driver = Driver::Library;
            state.must_drive = false;
            while !state.must_stop {
                let queued = std::mem::take(&mut state.queued);
                drop(state);
                self.runtime.block_on(async {
                    queued.into_iter().for_each(|run| drop(tokio::spawn(run)));
                    self.stop_driving.notified().await;
                });
                state = self.state();
            }
            state.driver = Driver::Idle;
            state.must_stop = false;
            state.sequential_calls = 0;
            self.changed.notify_all();
        }
    }
}

/// Guards the registration of a waiting thread.
struct Waiting<'a> {
    executor: &'a Executor,
    drives: bool,
}

impl Waiting<'_> {
    /// Stops driving the runtime, if this thread does.
    fn leave(&mut self, state: &mut State) {
        if std::mem::take(&mut self.drives) {
            state.driver = Driver::Idle;
            if state.must_drive {
                self.executor.changed.notify_all();
            }
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.executor.state();
        self.leave(&mut state);
        state.waiting -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::thread::{ThreadId, current};

    use super::*;

    /// Returns the thread that runs tasks while this one waits.
    fn driver(executor: &Executor) -> ThreadId {
        executor.wait(async { tokio::spawn(async { current().id() }).await.expect("no panic") })
    }

    /// Makes sequential calls until the caller drives.
    fn sequential_calls(executor: &Executor) {
        let drives = (0..10 * SEQUENTIAL_CALLS_MIN).any(|_| driver(executor) == current().id());
        assert!(drives, "the caller never drives");
    }

    #[test]
    fn sequential_callers_drive_the_runtime() {
        let executor = Executor::start(1);
        sequential_calls(executor);
        std::thread::scope(|scope| {
            let other = scope.spawn(|| (0..10 * SEQUENTIAL_CALLS_MIN).any(|_| driver(executor) == current().id()));
            assert!(other.join().expect("no panic"));
        });
    }

    #[test]
    fn callbacks_run_on_library_thread_while_a_caller_waits() {
        let executor = Executor::start(1);
        for _ in 0..20 {
            sequential_calls(executor);
            let (sender, ended) = channel();
            let (goal, waited) = tokio::sync::oneshot::channel();
            std::thread::scope(|scope| {
                let caller = scope.spawn(|| executor.wait(waited).expect("sent"));
                executor.spawn(async move {
                    sender
                        .send(current().name().map(str::to_owned))
                        .expect("the receiver is alive");
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    goal.send(7).expect("the receiver is alive");
                });
                assert_eq!(ended.recv().expect("runs").as_deref(), Some("ferrite-client"));
                assert_eq!(caller.join().expect("no panic"), 7);
            });
        }
    }

    #[test]
    fn background_tasks_continue_without_callers() {
        let executor = Executor::start(1);
        sequential_calls(executor);
        let (sender, ended) = channel();
        executor.wait(async {
            let _left = tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                sender.send(()).expect("the receiver is alive");
            });
        });
        ended.recv_timeout(Duration::from_secs(20)).expect("goes on");
    }

    #[test]
    fn concurrent_callers_get_their_results() {
        for threads in [1, 2] {
            let executor = Executor::start(threads);
            std::thread::scope(|scope| {
                for caller in 0..8u64 {
                    scope.spawn(move || {
                        for number in 0..500 {
                            let wait = Duration::from_micros((caller * number) % 50);
                            let answer = executor.wait(async move {
                                let answer = tokio::spawn(async move {
                                    tokio::time::sleep(wait).await;
                                    number
                                });
                                answer.await.expect("no panic")
                            });
                            assert_eq!(answer, number);
                        }
                    });
                }
            });
        }
    }
}
