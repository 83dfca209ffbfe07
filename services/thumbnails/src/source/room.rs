//! The memory budget for sources. A source holds its reservation while it is downloaded, queued and processed.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::SourceError;

/// Memory is reserved in units of this many bytes.
const PART: usize = 64 << 10;

/// A memory budget. A source that does not fit is rejected, because partial downloads that wait for each other would deadlock.
#[derive(Clone)]
pub struct Room {
    free: Arc<Semaphore>,
    parts_max: usize,
}

impl Room {
    pub fn new(bytes_max: u64) -> Room {
        let parts_max = (bytes_max as usize / PART).clamp(1, u32::MAX as usize);
        Room {
            free: Arc::new(Semaphore::new(parts_max)),
            parts_max,
        }
    }

    fn take(&self, parts: usize) -> Result<OwnedSemaphorePermit, SourceError> {
        let taken = self.free.clone().try_acquire_many_owned(parts as u32);
        taken.map_err(|_| SourceError::Busy)
    }

    /// Reserves memory for `bytes`, and returns a handle that releases it when dropped.
    pub fn hold(&self, bytes: Bytes) -> Result<Bytes, SourceError> {
        let place = self.take(self.parts(bytes.len()))?;
        Ok(Bytes::from_owner(Held { bytes, _place: place }))
    }

    /// Returns the units needed for `len` bytes. A source larger than the budget takes all of it.
    fn parts(&self, len: usize) -> usize {
        len.div_ceil(PART).min(self.parts_max)
    }
}

struct Held<B> {
    bytes: B,
    _place: OwnedSemaphorePermit,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Held<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

/// A download buffer that extends its reservation as it grows.
pub struct Growing {
    room: Room,
    bytes_max: u64,
    bytes: BytesMut,
    place: OwnedSemaphorePermit,
}

impl Growing {
    /// Creates a buffer for about `expected` bytes and at most `bytes_max`.
    pub fn new(room: &Room, expected: u64, bytes_max: u64) -> Result<Growing, SourceError> {
        Ok(Growing {
            room: room.clone(),
            bytes_max,
            bytes: BytesMut::with_capacity(expected.min(bytes_max) as usize),
            place: room.take(0)?,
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
        let more = self.room.parts(len) - self.place.num_permits();
        self.place.merge(self.room.take(more)?);
        self.bytes.extend_from_slice(piece);
        Ok(())
    }

    /// Fails if the source ended before its `wanted` length.
    pub fn check_end(&self, wanted: Option<u64>) -> Result<(), SourceError> {
        match wanted {
            Some(wanted) if self.len() < wanted => Err(SourceError::Down(format!("received {} of {wanted} bytes", self.len()))),
            _ => Ok(()),
        }
    }

    pub fn finish(self) -> Bytes {
        Bytes::from_owner(Held {
            bytes: self.bytes,
            _place: self.place,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_hold_their_reservation_until_dropped() {
        let room = Room::new(4 * PART as u64);
        let piece = vec![7; PART];
        let mut source = Growing::new(&room, 0, 1 << 20).expect("has room");
        (0..3).for_each(|_| source.push(&piece).expect("has room"));
        let mut other = Growing::new(&room, 0, 1 << 20).expect("has room");
        other.push(&piece).expect("has room");
        assert!(matches!(other.push(&piece), Err(SourceError::Busy)));
        drop(other);
        let len = source.len();
        assert!(
            matches!(source.check_end(Some(len + 1)), Err(SourceError::Down(_))),
            "it broke off"
        );
        assert!([None, Some(len)].iter().all(|wanted| source.check_end(*wanted).is_ok()));
        let source = source.finish();
        assert_eq!(source.len(), 3 * PART);
        assert!(room.hold(vec![0; 2 * PART].into()).is_err());
        let part = source.slice(1..2);
        drop(source);
        assert!(room.hold(vec![0; 2 * PART].into()).is_err(), "a part keeps all");
        drop(part);
        let all = room.hold(vec![0; 9 * PART].into()).expect("alone it may be larger");
        assert!(room.hold(vec![0; 1].into()).is_err());
        drop(all);
        let mut source = Growing::new(&room, 0, 3).expect("has room");
        assert!(matches!(source.push(b"abcd"), Err(SourceError::TooLarge { max: 3 })));
    }
}
