//! A temporary queue of bytes on disk, such as a compressed upload that waits for a decoder.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::Error;
use crate::disk::create_new;
use crate::frames::FRAME;
use crate::store::Inner;
use crate::usage::{Reservation, file_cost};

/// Bytes in an unnamed file, which counts against the size limit and is deleted on drop.
pub struct Spool {
    store: Arc<Inner>,
    file: Option<File>,
    /// The declared length of the content that the bytes decode to.
    content_len: Option<u64>,
    len: u64,
    /// The bytes that [`Spool::take`] has returned.
    taken: u64,
    /// Released after the file is closed.
    reservation: Reservation,
}

impl Spool {
    pub(crate) fn new(store: Arc<Inner>, content_len: Option<u64>) -> Spool {
        Spool {
            file: None,
            content_len,
            len: 0,
            taken: 0,
            reservation: content_len.map_or_else(|| Reservation::provisional(&store.usage), |_| Reservation::none(&store.usage)),
            store,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len == self.taken
    }

    /// Appends `bytes`. Blocks until there is space.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let len = self.len + bytes.len() as u64;
        let timeout = self.store.config.space_wait;
        if self.content_len.is_some_and(|len| len > self.store.usage.capacity()) {
            return Err(Error::Full); // spooling it would evict blobs in vain
        }
        self.store.reserve(&mut self.reservation, file_cost(len), timeout)?;
        let create = || self.create().map_err(Error::io("create a temporary upload file"));
        let file = match &self.file {
            Some(file) => file,
            None => {
                let file = self.store.with_space(timeout, create)?;
                &*self.file.insert(file)
            }
        };
        let write = || file.write_all_at(bytes, self.len).map_err(Error::io("write an upload"));
        self.store.with_space(timeout, write)?;
        self.reservation.set_written(len);
        self.len = len;
        Ok(())
    }

    fn create(&self) -> io::Result<File> {
        let path = self.store.config.dir.join(format!("tmp/{:x}", self.store.next_file()));
        let file = create_new(&path)?;
        fs::remove_file(path)?;
        Ok(file)
    }

    /// Returns the next bytes in order, at most [`FRAME`]. The result is empty once all have been taken.
    pub fn take(&mut self) -> Result<Vec<u8>, Error> {
        let Some(file) = &self.file else { return Ok(Vec::new()) };
        let mut piece = vec![0; (self.len - self.taken).min(FRAME as u64) as usize];
        file.read_exact_at(&mut piece, self.taken)
            .map_err(Error::io("read an upload"))?;
        self.taken += piece.len() as u64;
        Ok(piece)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Store};

    #[test]
    fn spooled_bytes_are_returned_and_counted_until_dropped() {
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(Config::new(dir.path(), 64 << 20)).expect("opens");
        let before = store.stats().used;
        let bytes: Vec<u8> = (0..3_000_000u32).map(|n| (n / 7) as u8).collect();
        let mut spool = store.spool();
        bytes.chunks(70_000).for_each(|piece| spool.write(piece).expect("writes"));
        let mut read = Vec::new();
        while !spool.is_empty() {
            read.extend(spool.take().expect("reads"));
        }
        assert!(read == bytes);
        assert!(store.stats().used >= before + bytes.len() as u64);
        drop(spool);
        assert_eq!(store.stats().used, before);
    }
}
