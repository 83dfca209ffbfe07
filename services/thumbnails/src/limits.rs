//! Resource limits, which are checked against the header before any pixel is decoded.

use crate::format::Format;
use crate::header::Info;
use crate::url::options::Options;

/// Limits on sources and results.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// The maximum size of a source in bytes.
    pub source_bytes: u64,
    /// The maximum megapixels of a source.
    pub resolution: f64,
    /// The maximum frames used from an animation. Later frames are dropped, and 1 disables animation.
    pub frames: u32,
    /// The maximum frames in a file, including dropped ones.
    pub frames_file: u32,
    /// The maximum megapixels of all used frames together.
    pub frames_resolution: f64,
    /// The maximum megapixels per frame. If set, it replaces `frames_resolution`.
    pub frame_resolution: Option<f64>,
    /// The maximum width and height of a result.
    pub result_side: u32,
    /// The maximum memory for decoding one image, in bytes.
    pub decoded_bytes: u64,
}

/// An exceeded limit.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum LimitError {
    #[error("the source is larger than {max} bytes (limits.source-max)")]
    Bytes { max: u64 },
    #[error("the source is {width}x{height}, which exceeds {max} megapixels (limits.resolution-max)")]
    Resolution { width: u32, height: u32, max: f64 },
    #[error("the source has more than {max} frames (limits.frames-file-max)")]
    Frames { max: u32 },
    #[error("the frames of the source exceed {max} megapixels in total (limits.frames-resolution-max)")]
    FramesResolution { max: f64 },
    #[error("the frames of the source exceed {max} megapixels each (max_animation_frame_resolution)")]
    FrameResolution { max: f64 },
    #[error("the result would be {width}x{height}, which exceeds {max} pixels on a side (limits.result-side-max)")]
    Result { width: u64, height: u64, max: u32 },
    #[error("decoding the source needs {bytes} bytes of memory, which exceeds {max} (limits.decoded-max)")]
    Memory { bytes: u64, max: u64 },
    #[error("scaling the image needs {bytes} bytes of memory, which exceeds {max} (limits.decoded-max)")]
    Scaled { bytes: u64, max: u64 },
}

/// Pixels in a megapixel.
pub const MEGA: f64 = 1e6;
/// The longest side of any result, which is the limit of the JPEG encoder.
pub const SIDE_MAX: u32 = 65_500;
/// The largest source that any setting allows.
pub const SOURCE_BYTES_MAX: u64 = 1 << 30;

impl Limits {
    /// Applies the overrides from the URL or a preset.
    pub fn with(mut self, options: &Options) -> Limits {
        set(&mut self.source_bytes, options.max_src_file_size);
        set(&mut self.resolution, options.max_src_resolution);
        set(&mut self.frames, options.max_animation_frames);
        self.frame_resolution = options.max_animation_frame_resolution;
        // A `max_result_dimension` below the configured limit does not reject results, but scales them down.
        self.result_side = self.result_side.max(options.max_result_dimension.unwrap_or(0)).min(SIDE_MAX);
        self
    }

    /// Checks that a source with this header may be decoded, given that `used` of its frames are needed.
    pub fn check(&self, info: &Info, used: u32) -> Result<(), LimitError> {
        let (width, height) = (info.width, info.height);
        let pixels = f64::from(width) * f64::from(height);
        if pixels > self.resolution * MEGA {
            return Err(LimitError::Resolution {
                width,
                height,
                max: self.resolution,
            });
        }
        if info.frames > self.frames_file {
            return Err(LimitError::Frames { max: self.frames_file });
        }
        let all = pixels * f64::from(used);
        match self.frame_resolution {
            Some(max) if used > 1 && pixels > max * MEGA => Err(LimitError::FrameResolution { max }),
            None if used > 1 && all > self.frames_resolution * MEGA => Err(LimitError::FramesResolution {
                max: self.frames_resolution,
            }),
            _ => Ok(()),
        }
    }

    /// Checks that decoding at `eighths` of the size fits in memory, and returns the estimate.
    pub fn check_memory(&self, info: &Info, eighths: u32) -> Result<u64, LimitError> {
        let bytes = decoded_bytes(info, eighths);
        if bytes > self.decoded_bytes {
            Err(LimitError::Memory {
                bytes,
                max: self.decoded_bytes,
            })
        } else {
            Ok(bytes)
        }
    }

    /// Checks that decoding at full size fits in memory with `extra` bytes more, and returns `extra`.
    pub fn check_extra_memory(&self, info: &Info, extra: u64) -> Result<u64, LimitError> {
        let (bytes, max) = (decoded_bytes(info, 8).saturating_add(extra), self.decoded_bytes);
        if bytes > max {
            Err(LimitError::Memory { bytes, max })
        } else {
            Ok(extra)
        }
    }

    /// Checks that the intermediate images, which may be larger than the result, fit in memory.
    pub fn check_scaled(&self, bytes: u64) -> Result<u64, LimitError> {
        if bytes > self.decoded_bytes {
            Err(LimitError::Scaled {
                bytes,
                max: self.decoded_bytes,
            })
        } else {
            Ok(bytes)
        }
    }

    /// Checks the size of a result.
    pub fn check_result(&self, (width, height): (u64, u64)) -> Result<(), LimitError> {
        if width.max(height) > u64::from(self.result_side) {
            Err(LimitError::Result {
                width,
                height,
                max: self.result_side,
            })
        } else {
            Ok(())
        }
    }
}

fn set<T: Copy>(limit: &mut T, own: Option<T>) {
    if let Some(own) = own {
        *limit = own;
    }
}

/// Estimates the decoder's peak memory, including the pixels and its working buffers.
pub fn decoded_bytes(info: &Info, eighths: u32) -> u64 {
    // Clamp the count so that the multiplications below cannot overflow. The clamped value still exceeds any limit.
    let pixels = info.pixels().saturating_add(info.hidden_pixels).min(u64::MAX >> 12);
    match info.format {
        Format::Jpeg => {
            let eighths = u64::from(eighths);
            let samples = if info.cmyk { 4 } else { 3 };
            // A progressive file is buffered as two-byte coefficients, with chroma at up to full resolution.
            let coefficients = if info.progressive { pixels * 2 * samples } else { 0 };
            // Scaled decoding may hold planes in addition to the pixels.
            let copies = if eighths < 8 { 2 } else { 1 };
            pixels * samples * copies * eighths * eighths / 64 + coefficients
        }
        Format::Tiff | Format::Webp | Format::Avif | Format::Heic | Format::Jxl => pixels * u64::from(info.pixel_bytes),
        Format::Bmp | Format::Ico => pixels * 12,
        Format::Png if info.frames == 1 => pixels * 5,
        // The canvas, a copy of it, and the frame.
        Format::Gif | Format::Png => pixels * 12,
        Format::Svg => pixels * 8,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub fn limits() -> Limits {
        Limits {
            source_bytes: 1 << 20,
            resolution: 50.0,
            frames: 10,
            frames_file: 1000,
            frames_resolution: 20.0,
            frame_resolution: None,
            result_side: 8192,
            decoded_bytes: 1 << 28,
        }
    }

    fn info(format: Format, width: u32, height: u32, frames: u32) -> Info {
        Info {
            format,
            width,
            height,
            orientation: 1,
            frames,
            progressive: false,
            alpha: false,
            lossless: false,
            pixel_bytes: 7,
            hidden_pixels: 0,
            cmyk: false,
            exif: None,
            xmp: None,
            iptc: None,
            icc: None,
        }
    }

    #[test]
    fn decompression_bombs_are_rejected_by_their_headers() {
        assert!(limits().check(&info(Format::Png, 10_000, 5_000, 1), 1).is_ok());
        for (format, width, height, frames) in [
            (Format::Png, u32::MAX, u32::MAX, 1),
            (Format::Jpeg, 65_535, 65_535, 1),
            (Format::Gif, 10, 10, 1001),
            (Format::Gif, 2000, 2000, 10),
        ] {
            assert!(limits().check(&info(format, width, height, frames), frames).is_err());
        }
        // A still result needs only one frame.
        assert!(limits().check(&info(Format::Gif, 2000, 2000, 10), 1).is_ok());
        assert!(limits().check_result((8193, 1)).is_err());
        assert!(limits().check_memory(&info(Format::Png, 10_000, 10_000, 1), 8).is_err());
        assert_eq!(
            limits().check_memory(&info(Format::Jpeg, 10_000, 10_000, 1), 1),
            Ok(9_375_000)
        );
    }

    #[test]
    fn url_options_override_limits() {
        let options = Options {
            max_src_resolution: Some(0.1),
            max_animation_frames: Some(1),
            ..Options::default()
        };
        let still = limits().with(&options);
        assert!(still.check(&info(Format::Png, 400, 400, 1), 1).is_err());
        assert_eq!(still.frames, 1);
        let options = Options {
            max_animation_frame_resolution: Some(4.0),
            max_result_dimension: Some(9000),
            ..Options::default()
        };
        let each = limits().with(&options);
        assert!(
            each.check(&info(Format::Gif, 2000, 2000, 10), 10).is_ok(),
            "a limit on each frame, not on all"
        );
        assert!(each.check(&info(Format::Gif, 2001, 2000, 2), 2).is_err());
        assert!(each.check(&info(Format::Gif, 2001, 2000, 2), 1).is_ok());
        assert!(each.check_result((9000, 1)).is_ok());
    }
}
