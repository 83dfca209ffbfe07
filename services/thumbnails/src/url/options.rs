//! Processing options and their syntax, `name:argument:argument`, with imgproxy's long and short names.

use std::collections::{BTreeMap, BTreeSet};

use super::UrlError;
use super::args::{Args, anchor, color};
use crate::format::Format;
use crate::limits::{SIDE_MAX, SOURCE_BYTES_MAX};

/// How an image is fitted to the requested size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Resizing {
    /// Fits the whole image inside the size, keeping its aspect ratio.
    #[default]
    Fit,
    /// Fills the size, keeping the aspect ratio and cropping the excess.
    Fill,
    /// Like `Fill`, but a smaller image is cropped to the requested aspect ratio instead of being enlarged.
    FillDown,
    /// Scales to exactly the size, ignoring the aspect ratio.
    Force,
    /// `Fill` if the image and the size are both portrait or both landscape, and otherwise `Fit`.
    Auto,
}

/// The part of an image that a gravity refers to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Anchor {
    #[default]
    Center,
    North,
    South,
    East,
    West,
    NorthEast,
    NorthWest,
    SouthEast,
    SouthWest,
    /// The most salient area.
    Smart,
    /// The focus point given by the gravity's `x` and `y`, each from 0 to 1.
    Focus,
}

/// An anchor with offsets, or a focus point.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Gravity {
    pub anchor: Anchor,
    /// The offset in pixels or, below 1, as a fraction of the width. For `Focus`, it is measured from the left.
    pub x: f64,
    pub y: f64,
}

/// The area of the source to keep. A side below 1 is a fraction of the source's side, and 0 is the whole side.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Crop {
    pub width: f64,
    pub height: f64,
    pub gravity: Option<Gravity>,
}

/// Settings for removing a border of uniform colour.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Trim {
    pub threshold: f64,
    /// The border colour. It defaults to the colour of the top left pixel.
    pub color: Option<[u8; 3]>,
    /// Trim equal amounts from the left and the right.
    pub equal_horizontal: bool,
    pub equal_vertical: bool,
}

/// The position of a watermark.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Place {
    At(Gravity),
    /// Tiled across the whole image.
    Replicate {
        x: f64,
        y: f64,
    },
}

/// A watermark over the result.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Watermark {
    pub opacity: f64,
    pub place: Place,
    /// The size as a fraction of the result's size, or 0 for the watermark's own size.
    pub scale: f64,
}

/// The processing options of a URL. Their `Debug` text is part of cache keys: see `service/key.rs` before changing a field.
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    pub resizing: Resizing,
    pub width: u32,
    pub height: u32,
    pub min_width: u32,
    pub min_height: u32,
    pub zoom: (f64, f64),
    pub dpr: f64,
    pub enlarge: bool,
    pub extend: Option<Gravity>,
    pub extend_ratio: Option<Gravity>,
    pub gravity: Gravity,
    pub crop: Option<Crop>,
    pub trim: Option<Trim>,
    /// Top, right, bottom, left.
    pub padding: [u32; 4],
    pub auto_rotate: Option<bool>,
    /// Clockwise quarter turns.
    pub rotate: u8,
    pub flip_horizontal: bool,
    pub flip_vertical: bool,
    pub background: Option<[u8; 3]>,
    pub blur: f64,
    pub sharpen: f64,
    pub pixelate: u32,
    pub watermark: Option<Watermark>,
    pub strip_metadata: Option<bool>,
    pub keep_copyright: Option<bool>,
    pub strip_color_profile: Option<bool>,
    /// 0 selects the format's default.
    pub quality: u8,
    pub format_quality: BTreeMap<Format, u8>,
    pub max_bytes: usize,
    pub format: Option<Format>,
    /// Sources in these formats are served unprocessed, unless another format is requested.
    pub skip: BTreeSet<Format>,
    pub raw: bool,
    /// Use the embedded thumbnail of a HEIC or AVIF source.
    pub enforce_thumbnail: bool,
    pub max_src_resolution: Option<f64>,
    pub max_src_file_size: Option<u64>,
    pub max_animation_frames: Option<u32>,
    /// The maximum megapixels per frame.
    pub max_animation_frame_resolution: Option<f64>,
    /// Larger results are scaled down.
    pub max_result_dimension: Option<u32>,
    pub cachebuster: String,
    pub expires: u64,
    pub filename: Option<String>,
    pub attachment: Option<bool>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            resizing: Resizing::Fit,
            width: 0,
            height: 0,
            min_width: 0,
            min_height: 0,
            zoom: (1.0, 1.0),
            dpr: 1.0,
            enlarge: false,
            extend: None,
            extend_ratio: None,
            gravity: Gravity::default(),
            crop: None,
            trim: None,
            padding: [0; 4],
            auto_rotate: None,
            rotate: 0,
            flip_horizontal: false,
            flip_vertical: false,
            background: None,
            blur: 0.0,
            sharpen: 0.0,
            pixelate: 0,
            watermark: None,
            strip_metadata: None,
            keep_copyright: None,
            strip_color_profile: None,
            quality: 0,
            format_quality: BTreeMap::new(),
            max_bytes: 0,
            format: None,
            skip: BTreeSet::new(),
            raw: false,
            enforce_thumbnail: false,
            max_src_resolution: None,
            max_src_file_size: None,
            max_animation_frames: None,
            max_animation_frame_resolution: None,
            max_result_dimension: None,
            cachebuster: String::new(),
            expires: 0,
            filename: None,
            attachment: None,
        }
    }
}

/// The names of each option, with the long name first. The reference table and `url.allowed-options` use the long name.
pub const NAMES: &[&[&str]] = &[
    &["resize", "rs"],
    &["size", "s"],
    &["resizing_type", "rt"],
    &["width", "w"],
    &["height", "h"],
    &["min-width", "min_width", "mw"],
    &["min-height", "min_height", "mh"],
    &["zoom", "z"],
    &["dpr"],
    &["enlarge", "el"],
    &["extend", "ex"],
    &["extend_aspect_ratio", "extend_ar", "exar"],
    &["gravity", "g"],
    &["crop", "c"],
    &["trim", "t"],
    &["padding", "pd"],
    &["auto_rotate", "ar"],
    &["rotate", "rot"],
    &["flip", "fl"],
    &["background", "bg"],
    &["blur", "bl"],
    &["sharpen", "sh"],
    &["pixelate", "pix"],
    &["watermark", "wm"],
    &["strip_metadata", "sm"],
    &["keep_copyright", "kcr"],
    &["strip_color_profile", "scp"],
    &["quality", "q"],
    &["format_quality", "fq"],
    &["max_bytes", "mb"],
    &["format", "f", "ext"],
    &["skip_processing", "skp"],
    &["raw"],
    &["enforce_thumbnail", "eth"],
    &["preserve_hdr", "ph"],
    &["cachebuster", "cb"],
    &["expires", "exp"],
    &["filename", "fn"],
    &["return_attachment", "att"],
    &["preset", "pr"],
    &["max_src_resolution", "msr"],
    &["max_src_file_size", "msfs"],
    &["max_animation_frames", "maf"],
    &["max_animation_frame_resolution", "mafr"],
    &["max_result_dimension", "mrd"],
];

/// Returns the long name of an option.
pub fn canonical(name: &str) -> Option<&'static str> {
    let names = NAMES.iter().find(|names| names.contains(&name))?;
    names.first().copied()
}

impl Options {
    /// Applies one option other than `preset`. The caller checks whether a URL may use it: options that override limits are
    /// allowed only in presets, unless `url.allow-limits` is set.
    pub(super) fn apply(&mut self, name: &str, args: &[&str]) -> Result<(), UrlError> {
        let args = Args { name, args };
        match name {
            "resize" => {
                args.at_most(5 + 3)?;
                if let Some(kind) = args.get(0) {
                    self.resizing = resizing(kind).ok_or_else(|| args.invalid())?;
                }
                self.apply_size(args.skip(1))?;
            }
            "size" => self.apply_size(args)?,
            "resizing_type" => self.resizing = resizing(args.one()?).ok_or_else(|| args.invalid())?,
            "width" => self.width = args.only_dimension()?,
            "height" => self.height = args.only_dimension()?,
            "min-width" => self.min_width = args.only_dimension()?,
            "min-height" => self.min_height = args.only_dimension()?,
            "zoom" => {
                args.at_most(2)?;
                let x = args.float(0)?.ok_or_else(|| args.invalid())?;
                let y = args.float(1)?.unwrap_or(x);
                args.check(x > 0.0 && y > 0.0)?;
                self.zoom = (x, y);
            }
            "dpr" => {
                let dpr = args.only_float()?;
                args.check(dpr > 0.0)?;
                self.dpr = dpr;
            }
            "enlarge" => self.enlarge = args.only_bool()?,
            "extend" => self.extend = args.extend(self.extend)?,
            "extend_aspect_ratio" => self.extend_ratio = args.extend(self.extend_ratio)?,
            "gravity" => self.gravity = args.gravity(self.gravity)?,
            "crop" => self.apply_crop(args)?,
            "trim" => self.apply_trim(args)?,
            "padding" => self.apply_padding(args)?,
            "auto_rotate" => self.auto_rotate = Some(args.only_bool()?),
            "rotate" => {
                let angle: i64 = args.one()?.parse().map_err(|_| args.invalid())?;
                args.check(angle % 90 == 0)?;
                self.rotate = (angle / 90).rem_euclid(4) as u8;
            }
            "flip" => {
                args.at_most(2)?;
                self.flip_horizontal = args.bool(0).unwrap_or(self.flip_horizontal);
                self.flip_vertical = args.bool(1).unwrap_or(self.flip_vertical);
            }
            "background" => self.background = args.background()?,
            "blur" => self.blur = args.sigma()?,
            "sharpen" => self.sharpen = args.sigma()?,
            "pixelate" => self.pixelate = args.only_dimension()?,
            "watermark" => self.apply_watermark(args)?,
            "strip_metadata" => self.strip_metadata = Some(args.only_bool()?),
            "keep_copyright" => self.keep_copyright = Some(args.only_bool()?),
            "strip_color_profile" => self.strip_color_profile = Some(args.only_bool()?),
            "quality" => self.quality = args.quality(0)?,
            "format_quality" => {
                args.check(!args.args.is_empty() && args.args.len().is_multiple_of(2))?;
                for number in (0..args.args.len()).step_by(2) {
                    let format = args.get(number).and_then(Format::from_name).ok_or_else(|| args.invalid())?;
                    self.format_quality.insert(format, args.quality(number + 1)?);
                }
            }
            "max_bytes" => self.max_bytes = args.one()?.parse().map_err(|_| args.invalid())?,
            "format" => {
                let format = Format::from_name(args.one()?).ok_or_else(|| args.invalid())?;
                self.format = Some(output(format)?);
            }
            "skip_processing" => {
                for name in args.args {
                    self.skip.insert(Format::from_name(name).ok_or_else(|| args.invalid())?);
                }
            }
            "raw" => self.raw = args.only_bool()?,
            "enforce_thumbnail" => self.enforce_thumbnail = args.only_bool()?,
            // Accepted for compatibility. Results always have 8 bits per channel.
            "preserve_hdr" => args.at_most(1)?,
            "cachebuster" => self.cachebuster = args.one()?.to_owned(),
            "expires" => self.expires = args.bound()?.unwrap_or(0),
            "filename" => self.filename = args.filename()?,
            "return_attachment" => self.attachment = Some(args.only_bool()?),
            "max_src_resolution" => self.max_src_resolution = Some(args.limit()?),
            "max_src_file_size" => self.max_src_file_size = Some(args.bound()?.unwrap_or(SOURCE_BYTES_MAX)),
            "max_animation_frames" => {
                let frames: u32 = args.one()?.parse().map_err(|_| args.invalid())?;
                args.check(frames > 0)?;
                self.max_animation_frames = Some(frames);
            }
            "max_animation_frame_resolution" => {
                self.max_animation_frame_resolution = Some(args.limit()?).filter(|max| *max > 0.0)
            }
            "max_result_dimension" => self.max_result_dimension = args.bound()?.map(|side| side.min(SIDE_MAX.into()) as u32),
            _ => return Err(UrlError::UnknownOption(name.to_owned())),
        }
        Ok(())
    }

    fn apply_size(&mut self, args: Args<'_>) -> Result<(), UrlError> {
        args.at_most(7)?;
        if let Some(width) = args.dimension(0)? {
            self.width = width;
        }
        if let Some(height) = args.dimension(1)? {
            self.height = height;
        }
        if let Some(enlarge) = args.bool(2) {
            self.enlarge = enlarge;
        }
        if args.get(3).is_some() {
            self.extend = args.skip(3).extend(self.extend)?;
        }
        Ok(())
    }

    fn apply_crop(&mut self, args: Args<'_>) -> Result<(), UrlError> {
        args.at_most(5)?;
        let mut crop = self.crop.unwrap_or(Crop {
            width: 0.0,
            height: 0.0,
            gravity: None,
        });
        crop.width = args.float(0)?.unwrap_or(0.0);
        crop.height = args.float(1)?.unwrap_or(crop.height);
        args.check(crop.width >= 0.0 && crop.height >= 0.0)?;
        if args.args.len() > 2 {
            crop.gravity = Some(args.skip(2).gravity(crop.gravity.unwrap_or_default())?);
        }
        self.crop = (crop.width > 0.0 || crop.height > 0.0).then_some(crop);
        Ok(())
    }

    fn apply_trim(&mut self, args: Args<'_>) -> Result<(), UrlError> {
        args.at_most(4)?;
        let Some(threshold) = args.float(0)? else {
            self.trim = None;
            return Ok(());
        };
        args.check(threshold >= 0.0)?;
        let color = match args.get(1) {
            Some(hex) => Some(color(hex).ok_or_else(|| args.invalid())?),
            None => None,
        };
        self.trim = Some(Trim {
            threshold,
            color,
            equal_horizontal: args.bool(2).unwrap_or(self.trim.is_some_and(|trim| trim.equal_horizontal)),
            equal_vertical: args.bool(3).unwrap_or(self.trim.is_some_and(|trim| trim.equal_vertical)),
        });
        Ok(())
    }

    /// As in CSS, an omitted side defaults to the opposite side, or to the first value.
    fn apply_padding(&mut self, args: Args<'_>) -> Result<(), UrlError> {
        args.at_most(4)?;
        let top = args.dimension(0)?.unwrap_or(self.padding[0]);
        let right = args.dimension(1)?.unwrap_or(top);
        let bottom = args.dimension(2)?.unwrap_or(top);
        let left = args.dimension(3)?.unwrap_or(right);
        self.padding = [top, right, bottom, left];
        Ok(())
    }

    fn apply_watermark(&mut self, args: Args<'_>) -> Result<(), UrlError> {
        args.at_most(7)?;
        let opacity = args.float(0)?.ok_or_else(|| args.invalid())?;
        args.check((0.0..=1.0).contains(&opacity))?;
        let previous = self
            .watermark
            .map_or(Place::At(Gravity::default()), |watermark| watermark.place);
        let (Place::At(Gravity { x, y, .. }) | Place::Replicate { x, y }) = previous;
        let (x, y) = (args.float(2)?.unwrap_or(x), args.float(3)?.unwrap_or(y));
        let place = match args.get(1) {
            None => match previous {
                Place::At(gravity) => Place::At(Gravity { x, y, ..gravity }),
                Place::Replicate { .. } => Place::Replicate { x, y },
            },
            Some("re") => Place::Replicate { x, y },
            Some(name) => {
                let anchor = anchor(name).ok_or_else(|| args.invalid())?;
                args.check(!matches!(anchor, Anchor::Smart | Anchor::Focus))?;
                Place::At(Gravity { anchor, x, y })
            }
        };
        let scale = args
            .float(4)?
            .or(self.watermark.map(|watermark| watermark.scale))
            .unwrap_or(0.0);
        args.check(scale >= 0.0)?;
        self.watermark = (opacity > 0.0).then_some(Watermark { opacity, place, scale });
        Ok(())
    }
}

/// Rejects formats that this build cannot produce.
pub(super) fn output(format: Format) -> Result<Format, UrlError> {
    if format.is_output() || format == Format::Svg {
        Ok(format)
    } else {
        Err(UrlError::NoOutput(format.name()))
    }
}

fn resizing(name: &str) -> Option<Resizing> {
    Some(match name {
        "fit" => Resizing::Fit,
        "fill" => Resizing::Fill,
        "fill-down" => Resizing::FillDown,
        "force" => Resizing::Force,
        "auto" => Resizing::Auto,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Options, UrlError> {
        let mut options = Options::default();
        for part in text.split('/') {
            let mut args = part.split(':');
            let name = args.next().unwrap_or_default();
            let name = canonical(name).ok_or_else(|| UrlError::UnknownOption(name.to_owned()))?;
            options.apply(name, &args.collect::<Vec<_>>())?;
        }
        Ok(options)
    }

    fn must_read(text: &str) -> Options {
        read(text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn long_and_short_names_are_equivalent() {
        for (long, short) in [
            ("resize:fill:300:200:1", "rs:fill:300:200:1"),
            ("resizing_type:fill/width:300/height:200/enlarge:1", "rs:fill:300:200:1"),
            ("size:300:200:1:1:no:2:3", "s:300:200:1:1:no:2:3"),
            ("min-width:10/min-height:20", "mw:10/mh:20"),
            ("zoom:2", "z:2:2"),
            ("gravity:fp:0.25:0.75", "g:fp:0.25:0.75"),
            ("crop:0.5:100:nowe:3:4", "c:0.5:100:nowe:3:4"),
            ("trim:10:ff00ff:1:0", "t:10:f0f:true:false"),
            ("padding:10:20", "pd:10:20:10:20"),
            ("rotate:-90", "rot:270"),
            ("background:255:0:255", "bg:ff00ff"),
            ("format_quality:jpeg:50:webp:60", "fq:jpg:50:webp:60"),
            ("watermark:0.5:soea:10:10:0.2", "wm:0.5:soea:10:10:0.2"),
            ("format:png", "ext:png"),
            ("filename:cat", "fn:Y2F0:1"),
        ] {
            assert_eq!(must_read(long), must_read(short), "{long}");
        }
    }

    #[test]
    fn omitted_arguments_keep_their_values() {
        let options = must_read("rs:fill:300:200:1/rs:::100");
        assert_eq!(
            (options.resizing, options.width, options.height, options.enlarge),
            (Resizing::Fill, 300, 100, true)
        );
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for text in [
            "rs:fll:1:1",
            "w:-1",
            "w:",
            "w:1:2",
            "h:1.5",
            "dpr:0",
            "dpr:NaN",
            "dpr:inf",
            "z:0",
            "g:xx",
            "g:sm:1",
            "g:fp:2:0",
            "g:fp",
            "c:-1:1",
            "t:x",
            "rot:45",
            "bg:12",
            "bg:1:2",
            "bg:256:0:0",
            "bl:-1",
            "q:101",
            "fq:jpeg",
            "fq:exe:1",
            "f:exe",
            "skp:exe",
            "exp:x",
            "wm:2",
            "wm",
            "wm:1:sm",
            "maf:0",
            "ex:1:sm",
            "unheard:1",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
