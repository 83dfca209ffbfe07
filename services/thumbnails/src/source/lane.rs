//! The download slots, the queue and the threads of one kind of source. A kind that hangs does not hold up the others.

use chassis::threads::Threads;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::SourceError;
use crate::config::Config;

/// The threads on which one kind of source can block.
const THREADS: usize = 128;

pub struct Lane {
    /// The downloads that run or wait.
    places: Semaphore,
    slots: Semaphore,
    pub threads: Threads,
}

impl Lane {
    pub fn new(kind: &str, config: &Config) -> std::io::Result<Lane> {
        Ok(Lane {
            places: Semaphore::new(config.limits.downloads_max + config.server.queue_max),
            slots: Semaphore::new(config.limits.downloads_max),
            threads: Threads::new(&format!("source-{kind}"), THREADS)?,
        })
    }

    /// Waits for a slot, in the order of arrival. Fails at once if the queue is full.
    pub async fn enter(&self) -> Result<[SemaphorePermit<'_>; 2], SourceError> {
        let place = self.places.try_acquire().map_err(|_| SourceError::Busy)?;
        Ok([place, self.slots.acquire().await.expect("the semaphore is never closed")])
    }
}
