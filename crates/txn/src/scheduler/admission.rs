//! [`Admission`]: the store's budget of running commands, which all stripes share.
//!
//! While the budget suffices, a command costs two atomic updates. Otherwise commands queue here, whatever their stripe. Each
//! priority gets its share and is served in order of arrival, so that neither a large command nor a quiet stripe starves.
//!
//! Every step ends with [`Admission::admit_queued`]. A step that queues a command raises `queued` and then reads `used`. A step
//! that releases quota lowers `used` and then reads `queued`. So at least one of them admits the command.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

use base::priority::{PerPriority, Priority, Shares};
use parking_lot::Mutex;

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
    queue_max: usize,
    /// The number and size of the admitted commands.
    used: AtomicU64,
    /// The length of the queue, which is read without its lock.
    queued: AtomicUsize,
    /// Locked after a stripe.
    queue: Mutex<Queue>,
}

impl Admission {
    pub fn new(config: &Config) -> Admission {
        Admission {
            commands_max: config.commands_max as u64,
            bytes_max: config.bytes_max,
            queue_max: config.queue_max,
            used: AtomicU64::new(0),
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

    fn try_acquire(&self, bytes: u64) -> bool {
        let add = |used: u64| {
            let (commands, used_bytes) = (used >> COMMANDS_SHIFT, used % (1 << COMMANDS_SHIFT));
            let fits = commands < self.commands_max && (commands == 0 || used_bytes + bytes <= self.bytes_max);
            fits.then(|| used + weight(bytes))
        };
        let is_admitted = self.used.fetch_update(SeqCst, SeqCst, add).is_ok();
        if is_admitted {
            metrics::IN_FLIGHT.inc();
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
