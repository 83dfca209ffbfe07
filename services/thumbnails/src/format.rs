//! Image formats, their names and their capabilities.

use serde::{Deserialize, Serialize};

/// A format that is read, written, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// JPEG, baseline and progressive.
    Jpeg,
    /// PNG of every colour type and depth.
    Png,
    /// WebP, lossy, lossless and animated.
    Webp,
    /// AVIF still images.
    Avif,
    /// GIF, animated too.
    Gif,
    /// TIFF and BigTIFF.
    Tiff,
    /// BMP.
    Bmp,
    /// ICO.
    Ico,
    /// SVG; a result only if the source is one.
    Svg,
    /// HEIC, if libheif is installed.
    Heic,
    /// JPEG XL.
    Jxl,
}

impl Format {
    /// Every format.
    pub const ALL: [Format; 11] = [
        Format::Jpeg,
        Format::Png,
        Format::Webp,
        Format::Avif,
        Format::Gif,
        Format::Tiff,
        Format::Bmp,
        Format::Ico,
        Format::Svg,
        Format::Heic,
        Format::Jxl,
    ];

    /// Parses a format name as written in URLs.
    pub fn from_name(name: &str) -> Option<Format> {
        Some(match name.to_ascii_lowercase().as_str() {
            "jpg" | "jpeg" => Format::Jpeg,
            "png" => Format::Png,
            "webp" => Format::Webp,
            "avif" => Format::Avif,
            "gif" => Format::Gif,
            "tif" | "tiff" => Format::Tiff,
            "bmp" => Format::Bmp,
            "ico" => Format::Ico,
            "svg" => Format::Svg,
            "heic" | "heif" => Format::Heic,
            "jxl" => Format::Jxl,
            _ => return None,
        })
    }

    /// Returns the usual file extension, which is also the metric label.
    pub fn name(self) -> &'static str {
        match self {
            Format::Jpeg => "jpg",
            Format::Png => "png",
            Format::Webp => "webp",
            Format::Avif => "avif",
            Format::Gif => "gif",
            Format::Tiff => "tiff",
            Format::Bmp => "bmp",
            Format::Ico => "ico",
            Format::Svg => "svg",
            Format::Heic => "heic",
            Format::Jxl => "jxl",
        }
    }

    /// Returns the media type.
    pub fn mime(self) -> &'static str {
        match self {
            Format::Jpeg => "image/jpeg",
            Format::Png => "image/png",
            Format::Webp => "image/webp",
            Format::Avif => "image/avif",
            Format::Gif => "image/gif",
            Format::Tiff => "image/tiff",
            Format::Bmp => "image/bmp",
            Format::Ico => "image/x-icon",
            Format::Svg => "image/svg+xml",
            Format::Heic => "image/heif",
            Format::Jxl => "image/jxl",
        }
    }

    /// Whether this build can encode pixels in this format.
    pub fn is_output(self) -> bool {
        match self {
            Format::Avif => cfg!(any(feature = "avif", feature = "rav1e")),
            other => other != Format::Svg,
        }
    }

    /// Whether all current browsers display this raster format.
    pub fn is_browser_supported(self) -> bool {
        matches!(self, Format::Jpeg | Format::Png | Format::Webp | Format::Avif | Format::Gif)
    }

    /// The longest side that the format allows. Larger results are scaled down.
    pub fn side_max(self) -> u32 {
        match self {
            Format::Ico => 256,
            Format::Webp => 16_383,
            Format::Avif | Format::Heic => 16_384,
            _ => crate::limits::SIDE_MAX,
        }
    }

    /// Whether the format supports transparency.
    pub fn has_alpha(self) -> bool {
        self != Format::Jpeg
    }

    /// Whether the encoder embeds a colour profile in still images.
    pub fn has_profile(self) -> bool {
        matches!(self, Format::Jpeg | Format::Png | Format::Webp)
    }

    /// Whether the service can write animations in this format.
    pub fn has_animation(self) -> bool {
        matches!(self, Format::Gif | Format::Webp | Format::Png)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for format in Format::ALL {
            assert_eq!(Format::from_name(format.name()), Some(format));
        }
        assert_eq!(Format::from_name("JPEG"), Some(Format::Jpeg));
        assert_eq!(Format::from_name("exe"), None);
    }
}
