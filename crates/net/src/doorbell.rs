//! [`Doorbell`] runs jobs from other threads on the runtime, and wakes only one of its workers for that.
//!
//! A worker that another thread wakes for a task also wakes a sibling, to look for more tasks. A worker that wakes for I/O does
//! not, so the jobs are announced through a pipe.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

/// The waiting jobs that the doorbell's task runs itself. The others get their own tasks, so that all workers share a backlog.
const INLINE_JOBS_MAX: usize = 2;

pub type Job = Box<dyn FnOnce() + Send>;

/// The callers' work in flight bounds the queue.
type Queue = Arc<Mutex<Vec<Job>>>;

pub struct Doorbell {
    queue: Queue,
    bell: File,
}

impl Doorbell {
    /// Starts a task on the current runtime. It ends after the doorbell has been dropped.
    pub fn start() -> io::Result<Doorbell> {
        let (sender, receiver) = pipe::pipe()?;
        let (queue, bell) = (Queue::default(), File::from(sender.into_nonblocking_fd()?));
        tokio::spawn(run_jobs(receiver, queue.clone()));
        Ok(Doorbell { queue, bell })
    }

    /// Queues a short job. Jobs can run in any order. It never blocks.
    pub fn run(&self, job: Job) {
        let mut queue = self.queue.lock();
        queue.push(job);
        let is_first = queue.len() == 1;
        drop(queue);
        if is_first {
            // This fails only if the runtime has shut down, or if the pipe is full and so wakes the task anyway.
            let _rung = (&self.bell).write_all(&[0]);
        }
    }
}

async fn run_jobs(mut bell: pipe::Receiver, queue: Queue) {
    let mut rings = [0; 64];
    while bell.read(&mut rings).await.is_ok_and(|count| count > 0) {
        let mut jobs = std::mem::take(&mut *queue.lock());
        for job in jobs.drain(jobs.len().min(INLINE_JOBS_MAX)..) {
            tokio::spawn(async move { job() });
        }
        jobs.into_iter().for_each(|job| job());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_job_runs_on_the_runtime() {
        const JOBS: usize = 10_000;
        let doorbell = Doorbell::start().expect("a pipe");
        let (sender, mut done) = tokio::sync::mpsc::unbounded_channel();
        base::thread::spawn("ringer", move || {
            for _ in 0..JOBS {
                let (sender, is_on_runtime) = (sender.clone(), || tokio::runtime::Handle::try_current().is_ok());
                doorbell.run(Box::new(move || sender.send(is_on_runtime()).expect("the test listens")));
            }
        });
        for _ in 0..JOBS {
            assert_eq!(done.recv().await, Some(true));
        }
    }
}
