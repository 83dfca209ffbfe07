//! The memory budget for sources. A source holds its reservation while it is downloaded, queued and processed.

use bytes::{Bytes, BytesMut};
use limits::{Budget, Reservation};

use super::SourceError;

/// A memory budget. A source that does not fit is rejected, because partial downloads that wait for each other would deadlock.
/// It can start again with [`MemoryBudget::set_aside`].
#[derive(Clone)]
pub struct MemoryBudget(Budget);

impl MemoryBudget {
    pub fn new(bytes_max: u64) -> MemoryBudget {
        MemoryBudget(Budget::new(bytes_max as usize))
    }

    /// Reserves memory for `bytes`, and returns a handle that releases it when dropped.
    pub fn reserve(&self, bytes: Bytes) -> Result<Bytes, SourceError> {
        Ok(self.take(bytes.len())?.attach(bytes))
    }

    /// Returns true if no memory is free. That is always so while a download waits for some.
    pub fn is_exhausted(&self) -> bool {
        self.0.is_exhausted()
    }

    /// Waits for all the memory that one download of up to `bytes_max` can need, both compressed and decompressed.
    pub async fn set_aside(&self, bytes_max: u64) -> SetAside {
        let reservation = self.0.reserve((bytes_max as usize).saturating_mul(2)).await;
        SetAside {
            budget: MemoryBudget::new(reservation.amount() as u64),
            reservation,
        }
    }

    fn take(&self, bytes: usize) -> Result<Reservation, SourceError> {
        self.0.try_reserve(bytes).ok_or(SourceError::Busy)
    }
}

/// The memory of one download.
pub struct SetAside {
    pub budget: MemoryBudget,
    reservation: Reservation,
}

impl SetAside {
    /// Releases the memory that `bytes` does not need, and the rest when the result is dropped.
    pub fn shrink_to(mut self, bytes: Bytes) -> Bytes {
        self.reservation.shrink_to(bytes.len());
        self.reservation.attach(bytes)
    }
}

/// A download buffer that extends its reservation as it grows.
pub struct DownloadBuffer {
    budget: MemoryBudget,
    bytes_max: u64,
    bytes: BytesMut,
    reservation: Reservation,
}

impl DownloadBuffer {
    /// Creates a buffer for about `expected` bytes and at most `bytes_max`.
    pub fn new(budget: &MemoryBudget, expected: u64, bytes_max: u64) -> Result<DownloadBuffer, SourceError> {
        Ok(DownloadBuffer {
            budget: budget.clone(),
            bytes_max,
            bytes: BytesMut::with_capacity(expected.min(bytes_max) as usize),
            reservation: budget.take(0)?,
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
        if !self.budget.0.try_grow(&mut self.reservation, len) {
            return Err(SourceError::Busy);
        }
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
        self.reservation.attach(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: usize = 64 << 10;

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
