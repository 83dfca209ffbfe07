//! [`StopSignal`] ends the waits of a store's threads, so that an idle thread need not wake to check for shutdown.

use std::convert::Infallible;

use base::MonoTime;
use base::shutdown::Shutdown;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, select_biased};
use parking_lot::Mutex;

pub(super) struct StopSignal {
    flag: Shutdown,
    /// Nothing is ever sent. Dropping the sender wakes all receivers.
    sender: Mutex<Option<Sender<Infallible>>>,
    stopped: Receiver<Infallible>,
}

impl StopSignal {
    pub fn new() -> StopSignal {
        // Only a channel without capacity sleeps at once. The others spin first, which triples the cost of a wake-up.
        let (sender, stopped) = crossbeam_channel::bounded(0);
        StopSignal {
            flag: Shutdown::default(),
            sender: Mutex::new(Some(sender)),
            stopped,
        }
    }

    pub fn stop(&self) {
        self.flag.stop();
        *self.sender.lock() = None;
    }

    pub fn is_stopped(&self) -> bool {
        self.flag.is_stopped()
    }

    /// Returns a flag for the threads that may outlive the store.
    pub fn flag(&self) -> &Shutdown {
        &self.flag
    }

    /// Waits for the next item. Returns `None` once the store stops, even if items are left.
    pub fn receive<T>(&self, inbox: &Receiver<T>) -> Option<T> {
        select_biased! {
            recv(self.stopped) -> _ => None,
            recv(inbox) -> item => item.ok(),
        }
    }

    /// Returns false if the store stops first.
    pub fn sleep_until(&self, time: MonoTime) -> bool {
        self.stopped.recv_timeout(time.since(MonoTime::now())) == Err(RecvTimeoutError::Timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_signal_ends_current_and_later_waits() {
        let (signal, (sender, inbox)) = (StopSignal::new(), crossbeam_channel::bounded(1));
        sender.send(1).unwrap();
        assert_eq!(signal.receive(&inbox), Some(1));
        assert!(signal.sleep_until(MonoTime::now()));
        std::thread::scope(|scope| {
            scope.spawn(|| assert_eq!(signal.receive(&inbox), None));
            scope.spawn(|| assert!(!signal.sleep_until(MonoTime::now() + Duration::from_secs(60))));
            signal.stop();
        });
        sender.send(2).unwrap();
        assert_eq!(signal.receive(&inbox), None);
        assert!(!signal.sleep_until(MonoTime::now()));
    }
}
