//! The memory budget for sources. A source holds its reservation while it is downloaded, queued and processed.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::SourceError;

/// Memory is reserved in units of this many bytes.
const UNIT: usize = 64 << 10;

/// A memory budget. A source that does not fit is rejected, because partial downloads that wait for each other would deadlock.
/// It can start again with [`MemoryBudget::set_aside`].
#[derive(Clone)]
pub struct MemoryBudget {
    free: Arc<Semaphore>,
    units_max: usize,
}

impl MemoryBudget {
    pub fn new(bytes_max: u64) -> MemoryBudget {
        let units_max = (bytes_max as usize / UNIT).clamp(1, u32::MAX as usize);
        MemoryBudget {
            free: Arc::new(Semaphore::new(units_max)),
            units_max,
        }
    }

    fn take(&self, units: usize) -> Result<OwnedSemaphorePermit, SourceError> {
        let taken = self.free.clone().try_acquire_many_owned(units as u32);
        taken.map_err(|_| SourceError::Busy)
    }

    /// Reserves memory for `bytes`, and returns a handle that releases it when dropped.
    pub fn reserve(&self, bytes: Bytes) -> Result<Bytes, SourceError> {
        let permit = self.take(self.units(bytes.len()))?;
        Ok(Bytes::from_owner(Reserved { bytes, _permit: permit }))
    }

    /// Returns true if no memory is free. That is always so while a download waits for some.
    pub fn is_exhausted(&self) -> bool {
        self.free.available_permits() == 0
    }

    /// Waits for all the memory that one download of up to `bytes_max` can need, both compressed and decompressed.
    pub async fn set_aside(&self, bytes_max: u64) -> SetAside {
        let units = self.units((bytes_max as usize).saturating_mul(2));
        let permit = self.free.clone().acquire_many_owned(units as u32).await;
        SetAside {
            budget: MemoryBudget::new((units * UNIT) as u64),
            permit: permit.expect("the semaphore is never closed"),
        }
    }

    /// Returns the units needed for `len` bytes. A source larger than the budget takes all of it.
    fn units(&self, len: usize) -> usize {
        len.div_ceil(UNIT).min(self.units_max)
    }
}

/// The memory of one download.
pub struct SetAside {
    pub budget: MemoryBudget,
    permit: OwnedSemaphorePermit,
}

impl SetAside {
    /// Releases the memory that `bytes` does not need, and the rest when the result is dropped.
    pub fn shrink_to(mut self, bytes: Bytes) -> Bytes {
        let permit = self
            .permit
            .split(self.budget.units(bytes.len()))
            .expect("the budget has the size of the permit");
        Bytes::from_owner(Reserved { bytes, _permit: permit })
    }
}

struct Reserved<B> {
    bytes: B,
    _permit: OwnedSemaphorePermit,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Reserved<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

/// A download buffer that extends its reservation as it grows.
pub struct DownloadBuffer {
    budget: MemoryBudget,
    bytes_max: u64,
    bytes: BytesMut,
    permit: OwnedSemaphorePermit,
}

impl DownloadBuffer {
    /// Creates a buffer for about `expected` bytes and at most `bytes_max`.
    pub fn new(budget: &MemoryBudget, expected: u64, bytes_max: u64) -> Result<DownloadBuffer, SourceError> {
        Ok(DownloadBuffer {
            budget: budget.clone(),
            bytes_max,
            bytes: BytesMut::with_capacity(expected.min(bytes_max) as usize),
            permit: budget.take(0)?,
        })
    }

    pub fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub fn push(&mut self, piece: &[u8]) -> Result<(), SourceError> {
        let len = self.bytes.len() + piece.len();
        if len as u64 > self.bytes_max {
            return Err(SourceError::TooLarge { max: self.bytes_max });
        }
        let more = self.budget.units(len) - self.permit.num_permits();
        self.permit.merge(self.budget.take(more)?);
        self.bytes.extend_from_slice(piece);
        Ok(())
    }

    /// Fails if the source ended before `expected_len` bytes.
    pub fn check_end(&self, expected_len: Option<u64>) -> Result<(), SourceError> {
        match expected_len {
            Some(expected_len) if self.len() < expected_len => {
                Err(SourceError::Down(format!("received {} of {expected_len} bytes", self.len())))
            }
            _ => Ok(()),
        }
    }

    pub fn finish(self) -> Bytes {
        Bytes::from_owner(Reserved {
            bytes: self.bytes,
            _permit: self.permit,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_hold_their_reservation_until_dropped() {
        let budget = MemoryBudget::new(4 * UNIT as u64);
        let piece = vec![7; UNIT];
        let mut source = DownloadBuffer::new(&budget, 0, 1 << 20).expect("fits the budget");
        (0..3).for_each(|_| source.push(&piece).expect("fits the budget"));
        let mut other = DownloadBuffer::new(&budget, 0, 1 << 20).expect("fits the budget");
        other.push(&piece).expect("fits the budget");
        assert!(matches!(other.push(&piece), Err(SourceError::Busy)));
        drop(other);
        let len = source.len();
        assert!(
            matches!(source.check_end(Some(len + 1)), Err(SourceError::Down(_))),
            "the download is truncated"
        );
        assert!(
            [None, Some(len)]
                .iter()
                .all(|expected_len| source.check_end(*expected_len).is_ok())
        );
        let source = source.finish();
        assert_eq!(source.len(), 3 * UNIT);
        assert!(budget.reserve(vec![0; 2 * UNIT].into()).is_err());
        let part = source.slice(1..2);
        drop(source);
        assert!(
            budget.reserve(vec![0; 2 * UNIT].into()).is_err(),
            "a slice holds the whole reservation"
        );
        drop(part);
        let all = budget
            .reserve(vec![0; 9 * UNIT].into())
            .expect("a single source may exceed the budget");
        assert!(budget.reserve(vec![0; 1].into()).is_err());
        drop(all);
        let mut source = DownloadBuffer::new(&budget, 0, 3).expect("fits the budget");
        assert!(matches!(source.push(b"abcd"), Err(SourceError::TooLarge { max: 3 })));
    }
}
