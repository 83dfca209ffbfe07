//! The last step of the pipeline: chooses the format, quality and metadata of the result, and encodes it.

use super::{Error, Job, Output, Truncation};
use crate::codec::{CodecError, Meta, bmp, gif, heic, jpeg, jxl, png, tiff, webp};
use crate::format::Format;
use crate::header::Info;
use crate::ops::resize::resized;
use crate::picture::{Frame, Picture};
use crate::{exif, xmp};

/// `max_bytes` does not lower the quality below this.
const QUALITY_MIN: u8 = 10;
/// The size of a GIF's palette at the lowest quality.
const GIF_COLORS_MIN: usize = 8;

impl Job<'_> {
    pub(super) fn format(&self, info: &Info, is_translucent: bool) -> Format {
        // An animation becomes a still only if the URL asks for that.
        let fits = |format: &Format| !self.is_animated(info) || keeps_animation(*format, info);
        if let Some(format) = self.accepted.iter().copied().find(fits).or(self.options.format) {
            return format;
        }
        let listed = &self.defaults.formats;
        match info.format {
            format if listed.contains(&format) => format,
            _ if !listed.is_empty() => {
                let is_flattened = self.options.background.is_some();
                let mut fitting = listed.iter().copied().filter(fits);
                fitting
                    .find(|format| format.has_alpha() || !is_translucent || is_flattened)
                    .unwrap_or(listed[0])
            }
            Format::Svg | Format::Ico => Format::Png,
            format if format.is_browser_supported() && format.is_output() => format,
            _ if is_translucent => Format::Png,
            _ => Format::Jpeg,
        }
    }

    fn quality(&self, format: Format) -> u8 {
        let of_format = self.options.format_quality.get(&format).copied();
        let requested = match self.options.quality {
            0 => of_format.unwrap_or(0),
            quality => quality,
        };
        match format {
            // Only `max_bytes` reduces the palette.
            Format::Gif => 100,
            _ if requested > 0 => requested,
            Format::Webp => self.defaults.quality_webp,
            Format::Avif => self.defaults.quality_avif,
            _ => self.defaults.quality_jpeg,
        }
    }

    pub(super) fn encode(&self, picture: Picture, format: Format, info: &Info) -> Result<Output, Error> {
        let picture = fitted(picture, format);
        // The JPEG XL encoder requires two pixels on each side.
        let is_too_thin = format == Format::Jxl && picture.width().min(picture.height()) == 1;
        let format = if is_too_thin { Format::Png } else { format };
        let picture = if format.has_alpha() && picture.is_translucent() {
            picture
        } else {
            // This also drops the alpha channel of a fully opaque image, which saves encoding it.
            picture.flatten([255; 3])
        };
        let exif = self.exif(info);
        let xmp = self.xmp(info);
        let icc = picture.icc.clone();
        let meta = Meta {
            icc: icc.as_deref(),
            exif: exif.as_deref(),
            xmp: xmp.as_deref(),
            iptc: info.iptc.as_deref().filter(|_| !self.strips_metadata()),
        };
        Ok(Output {
            format,
            bytes: self.within_max_bytes(format, |quality| self.write(&picture, format, quality, meta))?,
            width: picture.width(),
            height: picture.height(),
            truncation: Truncation::new(1, info),
        })
    }

    /// Calls `write` with ever lower qualities until its result is within `max_bytes`, or the quality cannot be lowered.
    fn within_max_bytes(&self, format: Format, write: impl Fn(u8) -> Result<Vec<u8>, CodecError>) -> Result<Vec<u8>, Error> {
        let has_quality = matches!(
            format,
            Format::Jpeg | Format::Webp | Format::Avif | Format::Heic | Format::Gif
        );
        let mut quality = self.quality(format);
        loop {
            self.check_cancelled()?;
            let bytes = write(quality)?;
            if self.options.max_bytes == 0 || bytes.len() <= self.options.max_bytes || !has_quality || quality <= QUALITY_MIN {
                return Ok(bytes);
            }
            // The size falls slightly faster than the quality. Each step lowers the quality by at least 10%, so the loop
            // terminates.
            let excess = self.options.max_bytes as f64 / bytes.len() as f64;
            quality = (f64::from(quality) * excess.clamp(0.5, 0.9)) as u8;
            quality = quality.max(QUALITY_MIN);
        }
    }

    fn write(&self, picture: &Picture, format: Format, quality: u8, meta: Meta<'_>) -> Result<Vec<u8>, CodecError> {
        match format {
            Format::Jpeg => {
                let settings = jpeg::Settings {
                    quality,
                    progressive: self.defaults.jpeg_progressive,
                    full_chroma: quality >= 90,
                };
                jpeg::encode(picture, settings, meta)
            }
            Format::Png => png::encode(
                picture,
                png::Settings {
                    colors: self.defaults.png_colors,
                },
                meta,
            ),
            Format::Webp => webp::encode(picture, self.webp(quality), meta),
            #[cfg(any(feature = "avif", feature = "rav1e"))]
            Format::Avif => crate::codec::avif::encode(
                picture,
                crate::codec::avif::Settings {
                    quality,
                    speed: self.defaults.avif_speed,
                },
                meta,
            ),
            Format::Gif => gif::encode_frames(
                &[Frame {
                    picture: picture.clone(),
                    delay_ms: 0,
                }],
                1,
                gif_colors(quality),
            ),
            Format::Heic => heic::encode(picture, quality),
            Format::Jxl => jxl::encode(picture),
            Format::Tiff => tiff::encode(picture),
            Format::Bmp => bmp::encode_bmp(picture),
            Format::Ico => bmp::encode_ico(picture),
            other => Err(CodecError::encode(other.name(), "this build has no encoder for it")),
        }
    }

    fn webp(&self, quality: u8) -> webp::Settings {
        webp::Settings {
            quality,
            method: self.defaults.webp_method,
            lossless: false,
        }
    }

    /// Returns the EXIF data to embed in the result, if any.
    fn exif(&self, info: &Info) -> Option<Vec<u8>> {
        let exif = info.exif.as_deref()?;
        if self.strips_metadata() {
            let keeps_copyright = self.options.keep_copyright.unwrap_or(self.defaults.keep_copyright);
            if keeps_copyright { exif::copyright(exif) } else { None }
        } else if self.orientation(info) == info.orientation {
            Some(exif::upright(exif))
        } else {
            Some(exif.to_vec())
        }
    }

    /// Returns the XMP packet to embed in the result, if any.
    fn xmp(&self, info: &Info) -> Option<Vec<u8>> {
        let packet = info.xmp.as_deref().filter(|_| !self.strips_metadata())?;
        Some(if self.orientation(info) == info.orientation {
            xmp::upright(packet)
        } else {
            packet.to_vec()
        })
    }

    fn strips_metadata(&self) -> bool {
        self.options.strip_metadata.unwrap_or(self.defaults.strip_metadata)
    }

    pub(super) fn encode_frames(&self, frames: Vec<Frame>, loops: u32, info: &Info) -> Result<Output, Error> {
        let format = self.format(info, true);
        let frames: Vec<Frame> = frames
            .into_iter()
            .map(|frame| Frame {
                picture: fitted(frame.picture, format),
                ..frame
            })
            .collect();
        let first = frames
            .first()
            .ok_or_else(|| CodecError::decode(info.format.name(), "no frames"))?;
        let (width, height) = (first.picture.width(), first.picture.height());
        let bytes = self.within_max_bytes(format, |quality| match format {
            Format::Gif => gif::encode_frames(&frames, loops, gif_colors(quality)),
            Format::Png => png::encode_frames(&frames, loops),
            _ => webp::encode_frames(&frames, loops, self.webp(quality)),
        })?;
        Ok(Output {
            format,
            bytes,
            width,
            height,
            truncation: Truncation::new(frames.len() as u32, info),
        })
    }
}

/// Returns true if a result in `format` keeps the animation of the source. Requesting PNG is a common way to get a still of a
/// GIF or WebP, so only a PNG source gives an animated PNG.
pub(super) fn keeps_animation(format: Format, info: &Info) -> bool {
    format.has_animation() && (format != Format::Png || info.format == Format::Png)
}

/// Returns the palette size for a quality. It falls steeply, because the file size follows its logarithm.
fn gif_colors(quality: u8) -> usize {
    (gif::COLORS_MAX * usize::from(quality).pow(2) / 10_000).max(GIF_COLORS_MIN)
}

/// Scales an image down to the largest size that `format` allows.
fn fitted(picture: Picture, format: Format) -> Picture {
    let scale = (f64::from(format.side_max()) / f64::from(picture.width().max(picture.height()))).min(1.0);
    let [width, height] = [picture.width(), picture.height()].map(|side| (f64::from(side) * scale).round() as u32);
    resized(picture, width, height)
}
