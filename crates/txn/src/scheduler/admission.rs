//! [`Admission`]: the store's budget of running commands, which all stripes share.
//!
//! While the budget suffices, a command costs two atomic updates. Otherwise commands queue here, whatever their stripe. Each
//! priority gets its share and is served in order of arrival, so that neither a large command nor a quiet stripe starves.
//!
//! Every step ends with [`Admission::admit_queued`]. A step that queues a command raises `queued` and then reads `used`. A step
//! that releases quota lowers `used` and then reads `queued`. So at least one of them admits the command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};

use base::priority::{PerPriority, Priority, Shares};
use parking_lot::Mutex;

use super::stripe::Shared;
use super::{Config, TaskId};
use crate::metrics;

/// [`Admission::used`] counts commands above this bit, and their bytes below it.
const COMMANDS_SHIFT: u32 = 40;

/// A position in the queue.
#[derive(Clone, Copy, Debug)]
pub struct Ticket(Priority, u64);

/// A command that waits for admission.
#[derive(Clone, Copy, Debug)]
pub struct Applicant {
    pub stripe: usize,
    pub task: TaskId,
    pub bytes: u64,
}

#[derive(Default)]
struct Queue {
    next: u64,
    applicants: PerPriority<BTreeMap<u64, Applicant>>,
    shares: Shares,
}

impl Queue {
    fn len(&self) -> usize {
        Priority::ALL.iter().map(|priority| self.applicants[*priority].len()).sum()
    }
}

pub struct Admission {
    commands_max: u64,
    bytes_max: u64,
    pub(super) response_bytes_max: u64,
    queue_max: usize,
    /// The number and size of the admitted commands.
    used: AtomicU64,
    /// A running command has grown beyond the budget.
    is_overdrawn: AtomicBool,
    #[cfg(test)]
    peak_bytes: AtomicU64,
    /// The length of the queue, which is read without its lock.
    queued: AtomicUsize,
    /// Locked after a stripe.
    queue: Mutex<Queue>,
}

/// Memory that a running command has taken in addition to its admission, until this is dropped.
///
/// A command cannot wait for memory while it holds some. So new commands leave it half a budget, and beyond that one command at a
/// time may continue. The others drop what they have, and try again.
pub struct Growth {
    shared: Arc<Shared>,
    bytes: u64,
    is_overdraft: bool,
}

impl Growth {
    pub(super) fn new(shared: Arc<Shared>) -> Growth {
        Growth {
            shared,
            bytes: 0,
            is_overdraft: false,
        }
    }

    /// Returns false if the command must stop.
    pub fn grow_to(&mut self, bytes: u64) -> bool {
        let (admission, added) = (&self.shared.admission, bytes.saturating_sub(self.bytes));
        let used_bytes = (admission.used.fetch_add(added, SeqCst) + added) % (1 << COMMANDS_SHIFT);
        self.bytes += added;
        admission.note_peak();
        if used_bytes > admission.bytes_max + admission.bytes_max / 2 && !self.is_overdraft {
            self.is_overdraft = !admission.is_overdrawn.swap(true, SeqCst);
            return self.is_overdraft;
        }
        true
    }
}

/// Its command is still admitted, and its end starts the queued ones.
impl Drop for Growth {
    fn drop(&mut self) {
        self.shared.admission.used.fetch_sub(self.bytes, SeqCst);
        if self.is_overdraft {
            self.shared.admission.is_overdrawn.store(false, SeqCst);
        }
    }
}

impl Admission {
    pub fn new(config: &Config) -> Admission {
        Admission {
            commands_max: config.commands_max as u64,
            bytes_max: config.bytes_max,
            response_bytes_max: config.response_bytes_max,
            queue_max: config.queue_max,
            used: AtomicU64::new(0),
            is_overdrawn: AtomicBool::new(false),
            #[cfg(test)]
            peak_bytes: AtomicU64::new(0),
            queued: AtomicUsize::new(0),
            queue: Mutex::default(),
        }
    }

    /// Takes quota for a new command, if there is enough and no command is queued.
    pub fn try_admit(&self, bytes: u64) -> bool {
        self.queued.load(SeqCst) == 0 && self.try_acquire(bytes)
    }

    /// Returns true if the queued commands wait for the size of the admitted ones, and not for their number.
    pub fn lacks_only_memory(&self) -> bool {
        self.used.load(SeqCst) >> COMMANDS_SHIFT < self.commands_max
    }

    /// Takes quota even if that exceeds the budget.
    pub fn acquire(&self, bytes: u64) {
        self.used.fetch_add(weight(bytes), SeqCst);
        metrics::IN_FLIGHT.inc();
    }

    pub fn release(&self, bytes: u64) {
        self.used.fetch_sub(weight(bytes), SeqCst);
        metrics::IN_FLIGHT.dec();
    }

    /// Returns `None` if the queue is full.
    pub fn enqueue(&self, priority: Priority, applicant: Applicant) -> Option<Ticket> {
        let mut queue = self.queue.lock();
        if queue.len() >= self.queue_max {
            return None;
        }
        let number = queue.next;
        queue.next += 1;
        queue.applicants[priority].insert(number, applicant);
        self.publish(&queue);
        Some(Ticket(priority, number))
    }

    /// Removes a command from the queue, unless it has been admitted.
    pub fn cancel(&self, Ticket(priority, number): Ticket) {
        let mut queue = self.queue.lock();
        queue.applicants[priority].remove(&number);
        self.publish(&queue);
    }

    /// Takes quota for the first queued commands that fit, and returns them.
    pub fn admit_queued(&self) -> Vec<Applicant> {
        let mut admitted = Vec::new();
        if self.queued.load(SeqCst) > 0 {
            let mut queue = self.queue.lock();
            let Queue { applicants, shares, .. } = &mut *queue;
            while let Some(priority) = shares.next(|priority| !applicants[priority].is_empty())
                && let Some(first) = applicants[priority].first_entry()
                && self.try_acquire(first.get().bytes)
            {
                admitted.push(first.remove());
                shares.charge(priority, 1);
            }
            self.publish(&queue);
        }
        admitted
    }

    #[cfg(test)]
    pub fn is_idle(&self) -> bool {
        self.used.load(SeqCst) == 0 && self.queued.load(SeqCst) == 0
    }

    /// Returns the most memory that was admitted since the last call.
    #[cfg(test)]
    pub fn take_peak_bytes(&self) -> u64 {
        self.peak_bytes.swap(0, SeqCst)
    }

    fn note_peak(&self) {
        #[cfg(test)]
        self.peak_bytes
            .fetch_max(self.used.load(SeqCst) % (1 << COMMANDS_SHIFT), SeqCst);
    }

    fn try_acquire(&self, bytes: u64) -> bool {
        let add = |used: u64| {
            let (commands, used_bytes) = (used >> COMMANDS_SHIFT, used % (1 << COMMANDS_SHIFT));
            let fits = commands < self.commands_max && (commands == 0 || used_bytes + bytes <= self.bytes_max);
            fits.then(|| used + weight(bytes))
        };
        let is_admitted = self.used.try_update(SeqCst, SeqCst, add).is_ok();
        if is_admitted {
            metrics::IN_FLIGHT.inc();
            self.note_peak();
        }
        is_admitted
    }

    fn publish(&self, queue: &Queue) {
        self.queued.store(queue.len(), SeqCst);
        metrics::QUEUED.set(queue.len() as i64);
    }
}

fn weight(bytes: u64) -> u64 {
    (1 << COMMANDS_SHIFT) + bytes
}
