//! Streaming decompression of zstd uploads.

use blob_store::{FRAME, Upload};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use zstd::stream::raw::{DParameter, Decoder, Operation};

use crate::error::Error;

/// Largest window of a compressed upload, as a power of two; what zstd's levels up to 19 use.
const WINDOW_LOG: u32 = 23;

/// Whether a body begins with a frame, or one to be skipped (RFC 8878, section 3.1).
pub(super) fn is_zstd(pieces: &[Bytes]) -> bool {
    let magic: Vec<u8> = pieces.iter().flatten().take(4).copied().collect();
    matches!(magic[..], [0x28, 0xB5, 0x2F, 0xFD] | [0x50..=0x5F, 0x2A, 0x4D, 0x18])
}

/// Decodes a body. What comes out is bounded by the upload's declared length, step by step: a bomb is refused when it passes it.
///
/// Frames that hold what a frame at rest does ([`Upload::write_frame`]) are kept as they came, which spares compressing again; others
/// are decoded and compressed anew, since a range of a blob can only be read where frames are small.
pub(super) struct Zstd {
    decoder: Decoder<'static>,
    /// Every frame that began has ended.
    is_whole: bool,
    has_begun: bool,
    out: Vec<u8>,
    /// The frame under way and what it held so far, while it may be kept.
    frame: Vec<u8>,
    content: Vec<u8>,
    /// The frame under way is too large to be kept, or does not start where one at rest does.
    is_plain: bool,
    _permit: OwnedSemaphorePermit,
}

impl Zstd {
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Result<Zstd, Error> {
        let mut decoder = Decoder::new().map_err(|_| Error::Compression)?;
        let window = DParameter::WindowLogMax(WINDOW_LOG);
        decoder.set_parameter(window).map_err(|_| Error::Compression)?;
        Ok(Zstd {
            decoder,
            is_whole: true,
            has_begun: false,
            out: vec![0; 64 << 10],
            frame: Vec::new(),
            content: Vec::new(),
            is_plain: false,
            _permit: permit,
        })
    }

    /// Returns true if the input so far is one or more complete frames.
    pub(super) fn is_complete(&self) -> bool {
        self.is_whole && self.has_begun
    }

    pub(super) fn write(&mut self, mut bytes: &[u8], upload: &mut Upload) -> Result<(), Error> {
        // With nothing to read the decoder would wait for another frame.
        if bytes.is_empty() {
            return Ok(());
        }
        loop {
            if self.is_whole {
                self.is_plain = !upload.is_aligned();
            }
            let step = self.decoder.run_on_buffers(bytes, &mut self.out);
            let step = step.map_err(|_| Error::Compression)?;
            let (read, rest) = bytes.split_at(step.bytes_read);
            let written = step.bytes_written;
            self.is_whole = step.remaining == 0;
            self.has_begun |= !read.is_empty();
            self.take(read, written, upload)?;
            bytes = rest;
            // A full buffer may have more behind it, unless the frame has ended.
            if bytes.is_empty() && (self.is_whole || written < self.out.len()) {
                return Ok(());
            }
        }
    }

    /// Passes on what came out of `read`: `written` bytes of `out`.
    fn take(&mut self, read: &[u8], written: usize, upload: &mut Upload) -> Result<(), Error> {
        if self.is_plain {
            return Ok(upload.write(&self.out[..written])?);
        }
        self.frame.extend_from_slice(read);
        self.content.extend_from_slice(&self.out[..written]);
        let is_small = self.content.len() <= FRAME && self.frame.len() <= FRAME + 64;
        match (is_small, self.is_whole) {
            (true, false) => Ok(()),
            (true, true) => {
                upload.write_frame(&self.content, &self.frame)?;
                self.forget();
                Ok(())
            }
            (false, _) => {
                self.is_plain = true;
                self.flush(upload)
            }
        }
    }

    fn flush(&mut self, upload: &mut Upload) -> Result<(), Error> {
        let content = std::mem::take(&mut self.content);
        self.forget();
        Ok(upload.write(&content)?)
    }

    fn forget(&mut self) {
        self.content.clear();
        self.frame.clear();
    }
}
