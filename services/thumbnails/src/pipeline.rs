//! Converts a source to a result: reads the header, checks the limits, plans the geometry, decodes at the smallest sufficient
//! scale, applies the operations and encodes.

mod encode;
mod vector;

use std::cell::Cell;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::codec::{CodecError, bmp, first_frame, gif, heic, heif, jpeg, jxl, png, svg, tiff, webp};
use crate::format::Format;
use crate::geometry::{self, Plan};
use crate::header::{self, HeaderError, Info};
use crate::limits::{LimitError, Limits};
use crate::ops::resize::{Part, resize, resized};
use crate::ops::{color, filter, smart, trim, watermark};
use crate::picture::{Frame, Picture};
use crate::url::options::{Anchor, Gravity, Options, Watermark};

/// The memory per result pixel after scaling: two RGBA images, or one plus the encoder's buffers. Measured values are 5 to 10,
/// and 30 for translucent WebP, which is rarely large.
const FINISHING_BYTES: u64 = 10;

/// The reason that a job failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error(transparent)]
    LimitError(#[from] LimitError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("the source is {0}, but an SVG result requires an SVG source")]
    NotSvg(&'static str),
    /// The client disconnected, or the request timed out.
    #[error("the request was cancelled or timed out")]
    Cancelled,
}

/// Output settings that apply unless the URL overrides them.
#[derive(Clone, Debug)]
pub struct Defaults {
    pub limits: Limits,
    pub quality_jpeg: u8,
    pub quality_webp: u8,
    pub quality_avif: u8,
    pub jpeg_progressive: bool,
    pub webp_method: u8,
    pub avif_speed: u8,
    /// The PNG palette size, or 0 for true colour.
    pub png_colors: usize,
    /// An image that can be shrunk while decoding is decoded to at least this multiple of the result size.
    pub decode_margin: f64,
    pub auto_rotate: bool,
    pub strip_metadata: bool,
    pub keep_copyright: bool,
    pub strip_color_profile: bool,
    pub watermark: Option<Arc<Picture>>,
    pub watermark_opacity: f64,
    /// `output.default-formats`.
    pub formats: Vec<Format>,
    pub rasterize_svg: bool,
    pub sanitize_svg: bool,
    pub fonts: Arc<svg::Fonts>,
}

/// An encoded result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    pub format: Format,
    pub bytes: Vec<u8>,
    pub width: u32,
    pub height: u32,
    pub truncation: Option<Truncation>,
}

/// The frame counts of a result that has fewer frames than its source. The cache stores them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Truncation {
    pub kept: u32,
    pub total: u32,
}

impl Truncation {
    fn new(kept: u32, info: &Info) -> Option<Truncation> {
        (kept < info.frames).then_some(Truncation {
            kept,
            total: info.frames,
        })
    }
}

/// A request to process one image.
pub struct Job<'a> {
    pub bytes: &'a [u8],
    pub options: &'a Options,
    pub defaults: &'a Defaults,
    /// Formats negotiated with the client, best first. They override the format in the URL.
    pub accepted: &'a [Format],
    /// Returns true if the job should stop. It is polled between steps.
    pub cancelled: &'a (dyn Fn() -> bool + Sync),
}

/// The header of a source, and the estimated cost of its job.
pub struct Estimate {
    pub info: Info,
    /// Peak memory in bytes.
    pub bytes: u64,
}

impl Job<'_> {
    fn limits(&self) -> Limits {
        self.defaults.limits.with(self.options)
    }

    /// Reads the header, checks the limits and estimates the memory. See also [`Job::estimate_content`].
    pub fn estimate(&self) -> Result<Estimate, Error> {
        let limits = self.limits();
        if self.bytes.len() as u64 > limits.source_bytes {
            return Err(LimitError::Bytes {
                max: limits.source_bytes,
            }
            .into());
        }
        let info = header::read_image(self.bytes, limits.frames_file, self.options.enforce_thumbnail)?;
        limits.check(&info, self.frames(&info))?;
        if info.format == Format::Svg {
            // The text in UTF-8 and its embedded files, then the parsed document.
            let len = self.bytes.len() as u64;
            let bytes = 4 * len
                + if self.is_passthrough(&info) {
                    (32 * len).min(svg::TREE_BYTES_MAX)
                } else {
                    svg::TREE_BYTES_MAX + svg::RENDER_BYTES_MAX
                };
            return Ok(Estimate { info, bytes });
        }
        if self.options.format == Some(Format::Svg) {
            return Err(Error::NotSvg(info.format.name()));
        }
        if self.is_passthrough(&info) {
            let bytes = self.bytes.len() as u64;
            return Ok(Estimate { info, bytes });
        }
        let upright = self.upright(&info);
        let plan = Plan::new(upright.0, upright.1, self.options, false);
        let eighths = self.eighths(&info, &plan);
        let decoding = limits.check_memory(&info, eighths)?;
        let working = self.check_plan(&plan, &info, upright, eighths)?;
        let bytes = match self.frames(&info) {
            1 => decoding.max(working),
            // Decoding and processing alternate, so both hold memory. The frame passed between them is counted in both.
            _ => decoding + working - u64::from(info.width) * u64::from(info.height) * 4,
        };
        Ok(Estimate { info, bytes })
    }

    /// Returns true if the header does not determine the memory, so that [`Job::estimate_content`] is needed.
    pub fn needs_content_estimate(&self, info: &Info) -> bool {
        matches!(info.format, Format::Svg | Format::Jxl) && !self.is_passthrough(info)
    }

    /// Parses the source and returns the memory that [`Job::estimate`] leaves out: the canvas of an SVG, or the layers of a JPEG
    /// XL. This is too slow for tokio's threads.
    pub fn estimate_content(&self, info: &Info) -> Result<u64, Error> {
        match info.format {
            Format::Svg => self.estimate_canvas(info),
            Format::Jxl => Ok(self.limits().check_extra_memory(info, jxl::layer_bytes(self.bytes, info)?)?),
            _ => Ok(0),
        }
    }

    /// Returns the peak memory of a plan for an image that is decoded at `eighths` of `source`. If the plan enlarges the image,
    /// the memory limit is checked again, because the scaled image may be far larger than the final crop.
    fn check_plan(&self, plan: &Plan, info: &Info, source: (u32, u32), eighths: u32) -> Result<u64, LimitError> {
        let limits = self.limits();
        limits.check_result(plan.result())?;
        let (width, height) = plan.result();
        let pixels = |(width, height): (u32, u32)| u64::from(width) * u64::from(height);
        let samples = if info.format == Format::Jpeg && !info.cmyk { 3 } else { 4 };
        let scaling = plan.pixels_max(source, eighths, info.alpha).saturating_mul(samples);
        let finishing = self.finishing_bytes(plan, info, samples);
        let frames_before = width * height * 4 * u64::from(self.frames(info) - 1);
        let bytes = scaling.max(finishing).saturating_add(frames_before);
        if pixels(plan.scaled).max(width * height) > pixels(source) {
            limits.check_scaled(bytes)
        } else {
            Ok(bytes)
        }
    }

    /// Memory for finishing and encoding the result.
    fn finishing_bytes(&self, plan: &Plan, info: &Info, samples: u64) -> u64 {
        let (width, height) = plan.result();
        // Video encoders keep several more copies of the image.
        width
            * height
            * match self.format(info, true) {
                Format::Avif => 7 * samples,
                Format::Heic => 16 * samples,
                _ => FINISHING_BYTES,
            }
    }

    /// Returns the processed image without encoding it, for use as a watermark.
    pub fn picture(&self) -> Result<Picture, Error> {
        let Estimate { info, .. } = self.estimate()?;
        let (picture, plan) = self.decode(&info)?;
        self.finish(picture, &plan, true, &Cell::default())
    }

    /// Runs the job and returns the encoded result.
    pub fn run(&self) -> Result<Output, Error> {
        let Estimate { info, .. } = self.estimate()?;
        if self.is_passthrough(&info) {
            return Ok(Output {
                format: info.format,
                bytes: match info.format {
                    Format::Svg if self.defaults.sanitize_svg => svg::sanitize(self.bytes)?,
                    _ => self.bytes.to_vec(),
                },
                width: info.width,
                height: info.height,
                truncation: None,
            });
        }
        let frames = self.frames(&info);
        if frames > 1 {
            return self.animation(&info, frames);
        }
        self.check_cancelled()?;
        let (picture, plan) = self.decode(&info)?;
        self.check_cancelled()?;
        // Translucency, which can affect the format, is not known yet.
        let holds_profile = self.format(&info, true).has_profile() && self.format(&info, false).has_profile();
        let picture = self.finish(picture, &plan, holds_profile, &Cell::default())?;
        let format = self.format(&info, picture.is_translucent());
        self.encode(picture, format, &info)
    }

    /// Returns true if the source is served without being decoded.
    pub fn is_passthrough(&self, info: &Info) -> bool {
        let is_skipped = self.options.skip.contains(&info.format);
        match (info.format, self.options.format) {
            (Format::Svg, Some(Format::Svg)) => true,
            (Format::Svg, None) => is_skipped || !self.defaults.rasterize_svg,
            (source, result) => is_skipped && result.is_none_or(|result| result == source),
        }
    }

    fn check_cancelled(&self) -> Result<(), Error> {
        if (self.cancelled)() { Err(Error::Cancelled) } else { Ok(()) }
    }

    fn orientation(&self, info: &Info) -> u8 {
        if self.options.auto_rotate.unwrap_or(self.defaults.auto_rotate) {
            info.orientation
        } else {
            1
        }
    }

    /// Returns the size after all rotations.
    fn upright(&self, info: &Info) -> (u32, u32) {
        if self.swaps_axes(info) {
            (info.height, info.width)
        } else {
            (info.width, info.height)
        }
    }

    /// Returns the number of frames in the result.
    fn frames(&self, info: &Info) -> u32 {
        if self.is_animated(info) && encode::keeps_animation(self.format(info, true), info) {
            info.frames.min(self.limits().frames)
        } else {
            1
        }
    }

    fn is_animated(&self, info: &Info) -> bool {
        info.format.has_animation() && info.frames > 1 && self.limits().frames > 1
    }

    /// Returns the scale at which a JPEG or PNG is decoded, in eighths. The memory estimate assumes full size for other formats.
    fn eighths(&self, info: &Info, plan: &Plan) -> u32 {
        let can_shrink = match info.format {
            Format::Jpeg => true,
            Format::Png => !info.alpha && !info.progressive && info.frames == 1,
            _ => false,
        };
        if can_shrink { self.sufficient_eighths(info, plan) } else { 8 }
    }

    /// Returns the smallest decoding scale that leaves enough pixels for the result, in eighths.
    fn sufficient_eighths(&self, info: &Info, plan: &Plan) -> u32 {
        if self.options.trim.is_some() {
            return 8;
        }
        let margin = self.defaults.decode_margin;
        let upright = self.upright(info);
        let side = |scaled: u32, crop: u32, own: u32| f64::from(scaled) / f64::from(crop) * f64::from(own) * margin;
        let x = side(plan.scaled.0, plan.crop.0, upright.0);
        let y = side(plan.scaled.1, plan.crop.1, upright.1);
        let (x, y) = if upright == (info.width, info.height) {
            (x, y)
        } else {
            (y, x)
        };
        jpeg::eighths(info, x, y)
    }

    /// Decodes, crops, scales and rotates a still image, and returns it with its plan. Where possible, rotation comes last, when
    /// there are fewer pixels.
    fn decode(&self, info: &Info) -> Result<(Picture, Plan), Error> {
        if info.format == Format::Svg {
            return self.draw(info);
        }
        let upright = self.upright(info);
        let plan = Plan::new(upright.0, upright.1, self.options, false);
        let mut picture = match info.format {
            Format::Jpeg => jpeg::decode(self.bytes, info, self.eighths(info, &plan))?,
            Format::Png => png::decode(self.bytes, 8 / self.eighths(info, &plan))?,
            Format::Webp => webp::decode(self.bytes, info)?,
            Format::Gif => first_frame(|each| gif::decode_frames(self.bytes, info, 1, each))?,
            #[cfg(feature = "avif")]
            Format::Avif => {
                let file = heif::read(self.bytes, self.options.enforce_thumbnail)?;
                crate::codec::avif::decode(file, 8 / self.sufficient_eighths(info, &plan))?
            }
            #[cfg(not(feature = "avif"))]
            Format::Avif => return Err(CodecError::decode("AVIF", "this build has no decoder for it").into()),
            Format::Heic => heic::decode(self.bytes, &heif::read(self.bytes, self.options.enforce_thumbnail)?)?,
            Format::Jxl => jxl::decode(self.bytes, info, self.estimate_content(info)?)?,
            Format::Tiff => tiff::decode(self.bytes, 8 / self.sufficient_eighths(info, &plan))?,
            Format::Bmp | Format::Ico => bmp::decode(self.bytes, info)?,
            Format::Svg => unreachable!("drawn above"),
        };
        if picture.icc.is_none() && info.format != Format::Png {
            picture.icc = info.icc.as_deref().map(Into::into);
        }
        self.check_cancelled()?;
        self.trim_and_scale(picture, info, plan)
    }

    /// Trimming changes the size, so it replaces `plan`.
    fn trim_and_scale(&self, mut picture: Picture, info: &Info, mut plan: Plan) -> Result<(Picture, Plan), Error> {
        let mut upright = self.upright(info);
        if let Some(requested) = &self.options.trim {
            picture = trim::trim(color::to_srgb(picture), requested);
            upright = if self.swaps_axes(info) {
                (picture.height(), picture.width())
            } else {
                picture.size()
            };
            plan = Plan::new(upright.0, upright.1, self.options, false);
            self.check_plan(&plan, info, upright, 8)?;
        }
        Ok((self.scale(picture, &plan, upright, info, &Cell::default()), plan))
    }

    fn rotate(&self, picture: Picture, info: &Info) -> Picture {
        let mut picture = picture.oriented(self.orientation(info)).rotated(self.options.rotate);
        if self.options.flip_horizontal {
            picture = picture.mirrored();
        }
        if self.options.flip_vertical {
            picture.flip();
        }
        picture
    }

    /// Crops, scales and rotates the stored image. `full` is the upright size that the plan was made for, but the image may have
    /// been decoded at a smaller scale. See [`Job::place`] for `at`.
    fn scale(&self, picture: Picture, plan: &Plan, full: (u32, u32), info: &Info, at: &Cell<Option<(i64, i64)>>) -> Picture {
        if plan.crop == full {
            return self.scale_all(picture, plan, info);
        }
        let (upright_width, upright_height) = if self.swaps_axes(info) {
            (picture.height(), picture.width())
        } else {
            (picture.width(), picture.height())
        };
        let shrink = (
            f64::from(upright_width) / f64::from(full.0),
            f64::from(upright_height) / f64::from(full.1),
        );
        let crop = (f64::from(plan.crop.0) * shrink.0, f64::from(plan.crop.1) * shrink.1);
        // A smart crop analyses the pixels, so the image is rotated first. Other gravities need only its size.
        let upright = self.rotate(picture, info);
        let size = (
            (crop.0.round() as u32).clamp(1, upright.width()),
            (crop.1.round() as u32).clamp(1, upright.height()),
        );
        let (left, top) = self.place(&upright, size, (plan.crop_gravity, shrink.0), at);
        let part = Part {
            left: left as f64,
            top: top as f64,
            width: crop.0,
            height: crop.1,
        };
        resize(&upright, Some(part), plan.scaled.0, plan.scaled.1)
    }

    /// Returns true if the rotations swap width and height.
    fn swaps_axes(&self, info: &Info) -> bool {
        (self.orientation(info) >= 5) != (self.options.rotate % 2 == 1)
    }

    fn scale_all(&self, picture: Picture, plan: &Plan, info: &Info) -> Picture {
        let (width, height) = plan.scaled;
        let (width, height) = if self.swaps_axes(info) {
            (height, width)
        } else {
            (width, height)
        };
        self.rotate(resized(picture, width, height), info)
    }

    /// Returns the top left corner of a crop of `size`. The first position is cached in `at`, so that the crop does not move
    /// between the frames of an animation. The gravity's offsets are multiplied by `scale`.
    fn place(
        &self,
        picture: &Picture,
        size: (u32, u32),
        (gravity, scale): (Gravity, f64),
        at: &Cell<Option<(i64, i64)>>,
    ) -> (i64, i64) {
        let found = at.get().unwrap_or_else(|| match gravity.anchor {
            Anchor::Smart => {
                let (left, top) = smart::place(picture, size.0, size.1);
                (left.into(), top.into())
            }
            _ => geometry::position(picture.size(), size, gravity, scale),
        });
        at.set(Some(found));
        found
    }

    /// Applies the steps after scaling. Colours are converted to sRGB unless the result keeps the profile. See [`Job::place`] for
    /// `at`.
    fn finish(
        &self,
        picture: Picture,
        plan: &Plan,
        holds_profile: bool,
        at: &Cell<Option<(i64, i64)>>,
    ) -> Result<Picture, Error> {
        let options = self.options;
        let is_kept = holds_profile && !options.strip_color_profile.unwrap_or(self.defaults.strip_color_profile);
        let mut picture = if is_kept && color::profile_matches_samples(&picture) {
            picture
        } else {
            color::to_srgb(picture)
        };
        if plan.cut != (picture.width(), picture.height()) {
            let cut = (plan.cut.0.min(picture.width()), plan.cut.1.min(picture.height()));
            let (left, top) = self.place(&picture, cut, (plan.gravity, plan.dpr), at);
            picture = picture.crop(left as u32, top as u32, cut.0, cut.1);
        }
        self.check_cancelled()?;
        if options.blur > 0.0 {
            filter::blur(&mut picture, options.blur);
        }
        if options.sharpen > 0.0 {
            filter::sharpen(&mut picture, options.sharpen);
        }
        if options.pixelate > 1 {
            filter::pixelate(&mut picture, options.pixelate);
        }
        if let Some((size, gravity)) = plan.extend {
            let at = geometry::position(size, picture.size(), gravity, plan.dpr);
            picture = self.embed(picture, size.0, size.1, at);
        }
        let [top, right, bottom, left] = plan.padding;
        if plan.padding != [0; 4] {
            let (width, height) = (picture.width() + left + right, picture.height() + top + bottom);
            picture = self.embed(picture, width, height, (left.into(), top.into()));
        }
        if let Some(background) = options.background {
            picture = picture.flatten(background);
        }
        if let (Some(requested), Some(mark)) = (&options.watermark, &self.defaults.watermark) {
            let opacity = requested.opacity * self.defaults.watermark_opacity;
            picture = watermark::draw(picture, mark, &Watermark { opacity, ..*requested }, plan.dpr);
        }
        Ok(picture)
    }

    /// Places the image on a larger canvas, which has the background colour or is transparent.
    fn embed(&self, picture: Picture, width: u32, height: u32, (left, top): (i64, i64)) -> Picture {
        if (width, height) == (picture.width(), picture.height()) {
            return picture;
        }
        let icc = picture.icc.clone();
        let picture = picture.to_rgba();
        let color = match self.options.background {
            Some([red, green, blue]) => [red, green, blue, 255],
            None => [0; 4],
        };
        let mut canvas = Picture::filled(width, height, &color);
        canvas.paste(&picture, left, top);
        canvas.icc = icc;
        canvas
    }

    /// Processes all frames of an animation with the same plan.
    fn animation(&self, info: &Info, frames_max: u32) -> Result<Output, Error> {
        let upright = self.upright(info);
        let plan = Plan::new(upright.0, upright.1, self.options, false);
        let mut frames = Vec::new();
        let (cropped_at, result_cropped_at) = (Cell::default(), Cell::default());
        let profile: Option<Arc<[u8]>> = info.icc.as_deref().map(Into::into);
        let mut each = |mut frame: Frame| -> Result<(), Error> {
            self.check_cancelled()?;
            frame.picture.icc = frame.picture.icc.take().or_else(|| profile.clone());
            let scaled = self.scale(frame.picture, &plan, upright, info, &cropped_at);
            let picture = self.finish(scaled, &plan, false, &result_cropped_at)?;
            frames.push(Frame { picture, ..frame });
            Ok(())
        };
        let loops = match info.format {
            Format::Gif => gif::decode_frames(self.bytes, info, frames_max, &mut each)?,
            Format::Png => png::decode_frames(self.bytes, frames_max, &mut each)?,
            _ => webp::decode_frames(self.bytes, info, frames_max, &mut each)?,
        };
        self.encode_frames(frames, loops, info)
    }
}
