//! Decoders and encoders, one module per format. All FFI calls to C codecs are in these modules.
//!
//! Decoders receive only input that was identified and checked against the limits ([`crate::header`], [`crate::limits`]). They
//! return a [`crate::picture::Picture`].

#[cfg(any(feature = "avif", feature = "rav1e"))]
pub mod avif;
pub mod bmp;
mod channels;
pub mod gif;
pub mod heic;
pub mod heif;
pub mod jpeg;
pub mod jxl;
pub mod png;
mod rect;
pub mod scaled;
pub mod svg;
pub mod tiff;
pub mod webp;

use crate::picture::{Frame, Picture};

/// A failure to decode or encode an image.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The source is corrupt, or the decoder does not support it.
    #[error("failed to decode {format}: {reason}")]
    Decode { format: &'static str, reason: String },
    /// The encoder failed, which is the service's fault and not the client's.
    #[error("failed to encode {format}: {reason}")]
    Encode { format: &'static str, reason: String },
    /// A codec or font is not installed. The text says what to install.
    #[error("{0}")]
    Unavailable(&'static str),
}

impl CodecError {
    /// Creates a decoding error.
    pub fn decode(format: &'static str, reason: impl ToString) -> CodecError {
        CodecError::Decode {
            format,
            reason: reason.to_string(),
        }
    }

    /// Creates an encoding error.
    pub fn encode(format: &'static str, reason: impl ToString) -> CodecError {
        CodecError::Encode {
            format,
            reason: reason.to_string(),
        }
    }
}

/// Runs an animation decoder that is limited to one frame, and returns that frame.
pub fn first_frame(
    decode: impl FnOnce(&mut dyn FnMut(Frame) -> Result<(), CodecError>) -> Result<u32, CodecError>,
) -> Result<Picture, CodecError> {
    let mut found = None;
    decode(&mut |frame| {
        found = Some(frame.picture);
        Ok(())
    })?;
    found.ok_or_else(|| CodecError::decode("animation", "no frames"))
}

/// The metadata to embed in a result.
#[derive(Clone, Copy, Debug, Default)]
pub struct Meta<'a> {
    pub icc: Option<&'a [u8]>,
    /// A bare TIFF structure, without a format-specific header.
    pub exif: Option<&'a [u8]>,
    /// A bare XMP packet. Not written to AVIF and GIF.
    pub xmp: Option<&'a [u8]>,
    /// Bare IPTC records. Written only to JPEG.
    pub iptc: Option<&'a [u8]>,
}
