//! [`Staging`] in memory, for the simulator and tests. Pinned files survive a simulated crash.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Write};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Pin, Source, Staged, Staging};

/// Clones share the files.
#[derive(Clone, Default)]
pub struct MemStaging(Arc<Mutex<BTreeMap<Pin, Bytes>>>);

struct MemFile {
    staging: MemStaging,
    content: Vec<u8>,
}

impl Staging for MemStaging {
    fn create(&self) -> io::Result<Box<dyn Staged>> {
        let (staging, content) = (self.clone(), Vec::new());
        Ok(Box::new(MemFile { staging, content }))
    }

    fn open(&self, pin: Pin) -> io::Result<Box<dyn Source>> {
        let content = self.0.lock().get(&pin).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(Cursor::new(content)))
    }

    fn pinned(&self) -> io::Result<Vec<Pin>> {
        Ok(self.0.lock().keys().copied().collect())
    }

    fn remove(&self, pin: Pin) {
        self.0.lock().remove(&pin);
    }
}

impl Write for MemFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.content.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Staged for MemFile {
    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn pin(self: Box<Self>, pin: Pin) -> io::Result<()> {
        self.staging.0.lock().insert(pin, self.content.into());
        Ok(())
    }
}
