//! Streaming decompression of zstd uploads.

use blob_store::{FRAME, Upload};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use zstd::stream::raw::{DParameter, Decoder, Operation};

use crate::error::Error;

/// The maximum window of a compressed upload, as a power of two. It covers zstd levels up to 19.
const WINDOW_LOG: u32 = 23;

/// Returns true if the body starts with a zstd frame or a skippable frame (RFC 8878, section 3.1).
pub(super) fn is_zstd(pieces: &[Bytes]) -> bool {
    let magic: Vec<u8> = pieces.iter().flatten().take(4).copied().collect();
    matches!(magic[..], [0x28, 0xB5, 0x2F, 0xFD] | [0x50..=0x5F, 0x2A, 0x4D, 0x18])
}

/// Creates a decoder whose memory is limited by [`WINDOW_LOG`].
pub(crate) fn bounded() -> Result<Decoder<'static>, Error> {
    let mut decoder = Decoder::new().map_err(|_| Error::Compression)?;
    let window = DParameter::WindowLogMax(WINDOW_LOG);
    decoder.set_parameter(window).map_err(|_| Error::Compression)?;
    Ok(decoder)
}

/// Decodes a body. The output is checked against the declared length at every step, which stops compression bombs.
///
/// Frames that match the store's framing ([`Upload::write_frame`]) are stored unchanged. Others are recompressed, because range
/// reads need small frames.
pub(super) struct Zstd {
    decoder: Decoder<'static>,
    /// No frame is partially decoded.
    is_at_frame_end: bool,
    has_begun: bool,
    out: Vec<u8>,
    /// The current frame and its content so far, while it may still be stored unchanged.
    frame: Vec<u8>,
    content: Vec<u8>,
    /// The current frame is too large or misaligned, so it must be recompressed.
    must_recompress: bool,
    _permit: OwnedSemaphorePermit,
}

impl Zstd {
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Result<Zstd, Error> {
        Ok(Zstd {
            decoder: bounded()?,
            is_at_frame_end: true,
            has_begun: false,
            out: vec![0; 64 << 10],
            frame: Vec::new(),
            content: Vec::new(),
            must_recompress: false,
            _permit: permit,
        })
    }

    /// Returns true if the input so far is one or more complete frames.
    pub(super) fn is_complete(&self) -> bool {
        self.is_at_frame_end && self.has_begun
    }

    pub(super) fn write(&mut self, mut bytes: &[u8], upload: &mut Upload) -> Result<(), Error> {
        // Without input, the decoder would wait for another frame.
        if bytes.is_empty() {
            return Ok(());
        }
        loop {
            if self.is_at_frame_end {
                self.must_recompress = !upload.is_aligned();
            }
            let step = self.decoder.run_on_buffers(bytes, &mut self.out);
            let step = step.map_err(|_| Error::Compression)?;
            let (read, rest) = bytes.split_at(step.bytes_read);
            let written = step.bytes_written;
            self.is_at_frame_end = step.remaining == 0;
            self.has_begun |= !read.is_empty();
            self.forward(read, written, upload)?;
            bytes = rest;
            // After a full buffer, more output may be pending unless the frame has ended.
            if bytes.is_empty() && (self.is_at_frame_end || written < self.out.len()) {
                return Ok(());
            }
        }
    }

    /// Forwards the first `written` bytes of `out`, which were decoded from `read`.
    fn forward(&mut self, read: &[u8], written: usize, upload: &mut Upload) -> Result<(), Error> {
        if self.must_recompress {
            return Ok(upload.write(&self.out[..written])?);
        }
        self.frame.extend_from_slice(read);
        self.content.extend_from_slice(&self.out[..written]);
        let is_small = self.content.len() <= FRAME && self.frame.len() <= FRAME + 64;
        match (is_small, self.is_at_frame_end) {
            (true, false) => Ok(()),
            (true, true) => {
                upload.write_frame(&self.content, &self.frame)?;
                self.clear_frame();
                Ok(())
            }
            (false, _) => {
                self.must_recompress = true;
                self.flush(upload)
            }
        }
    }

    fn flush(&mut self, upload: &mut Upload) -> Result<(), Error> {
        let content = std::mem::take(&mut self.content);
        self.clear_frame();
        Ok(upload.write(&content)?)
    }

    fn clear_frame(&mut self) {
        self.content.clear();
        self.frame.clear();
    }
}
