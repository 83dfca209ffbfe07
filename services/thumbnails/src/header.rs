//! Reads the format, size, frame count and orientation of an image without decoding it, so decompression bombs can be rejected
//! early.

use serde::Serialize;

use crate::bytes::Reader;
use crate::codec::{heif, jxl, svg, tiff};
use crate::format::Format;
use crate::{exif, iptc, xmp};

/// The properties of an image according to its header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Info {
    pub format: Format,
    /// The stored width, before the orientation is applied. It is 0 for an SVG, which must be parsed to find its size.
    pub width: u32,
    pub height: u32,
    /// The EXIF orientation, from 1 to 8.
    pub orientation: u8,
    /// The number of frames, capped at the given limit plus one.
    pub frames: u32,
    /// Whether the image is stored in several scans or passes, which makes decoding more expensive.
    pub progressive: bool,
    pub alpha: bool,
    /// Whether this is a lossless JPEG, which can only be decoded at full size.
    #[serde(skip)]
    pub lossless: bool,
    /// The decoder's peak memory per pixel. Used for TIFF, WebP, AVIF, HEIC and JPEG XL.
    #[serde(skip)]
    pub pixel_bytes: u8,
    /// Pixels that are decoded but not shown, such as the padding of tiles.
    #[serde(skip)]
    pub hidden_pixels: u64,
    /// Whether the colours are CMYK.
    pub cmyk: bool,
    /// The stored EXIF data, for requests that keep metadata.
    #[serde(skip)]
    pub exif: Option<Vec<u8>>,
    /// The stored XMP packet.
    #[serde(skip)]
    pub xmp: Option<Vec<u8>>,
    /// The stored IPTC records.
    #[serde(skip)]
    pub iptc: Option<Vec<u8>>,
    /// The ICC profile. A PNG's profile is compressed, so its decoder reads it instead.
    #[serde(skip)]
    pub icc: Option<Vec<u8>>,
}

impl Info {
    /// Width times height.
    pub fn pixels(&self) -> u64 {
        u64::from(self.width) * u64::from(self.height)
    }
}

/// The reason that a header is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("the source is not an image in a supported format")]
    Unknown,
    #[error("the {0} header is corrupt or truncated")]
    Corrupt(&'static str),
    #[error("{0} is not supported")]
    Unsupported(&'static str),
}

/// Larger metadata and profiles are ignored.
pub const META_MAX: usize = 4 << 20;
/// The limit on segments and stray bytes before the first scan of a JPEG. Real files have at most a few hundred.
const STEPS_MAX: u32 = 1 << 16;

/// Reads the header. The frame count is capped at `frames_max` plus one.
pub fn read(bytes: &[u8], frames_max: u32) -> Result<Info, HeaderError> {
    read_image(bytes, frames_max, false)
}

/// Like [`read`]. With `prefer_thumbnail`, describes the embedded thumbnail of a HEIC or AVIF file that has one.
pub fn read_image(bytes: &[u8], frames_max: u32, prefer_thumbnail: bool) -> Result<Info, HeaderError> {
    let format = sniff(bytes).ok_or(HeaderError::Unknown)?;
    let mut info = Info {
        format,
        width: 0,
        height: 0,
        orientation: 1,
        frames: 1,
        progressive: false,
        alpha: false,
        lossless: false,
        pixel_bytes: 0,
        hidden_pixels: 0,
        cmyk: false,
        exif: None,
        xmp: None,
        iptc: None,
        icc: None,
    };
    let read = match format {
        Format::Jpeg => jpeg(bytes, &mut info),
        Format::Png => png(bytes, &mut info, frames_max),
        Format::Webp => webp(bytes, &mut info, frames_max),
        Format::Gif => gif(bytes, &mut info, frames_max),
        Format::Avif | Format::Heic => {
            heif::read(bytes, prefer_thumbnail)?.describe(&mut info);
            Some(())
        }
        Format::Jxl => jxl::describe(bytes, &mut info),
        Format::Tiff => tiff::describe(bytes, &mut info),
        Format::Bmp => bmp(bytes, &mut info),
        Format::Ico => ico(bytes, &mut info),
        Format::Svg => return Ok(Info { alpha: true, ..info }),
    };
    read.ok_or(HeaderError::Corrupt(format.name()))?;
    if info.width == 0 || info.height == 0 {
        return Err(HeaderError::Corrupt(format.name()));
    }
    // The other formats set their orientation while their header is read.
    if let (Format::Jpeg | Format::Png | Format::Webp, Some(exif)) = (format, &info.exif) {
        info.orientation = exif::orientation(exif);
    }
    Ok(info)
}

/// Returns true if `info`, which was read from a prefix of the file, cannot change when more bytes are read.
pub fn is_complete_from_prefix(bytes: &[u8], info: &Info) -> bool {
    match info.format {
        // These headers were read up to the pixel data, or have all their fields at the front.
        Format::Jpeg | Format::Png | Format::Tiff | Format::Bmp => true,
        // The embedded images have their own sizes.
        Format::Ico => false,
        // In the extended format, EXIF, XMP and frames follow the pixels. Its flags say whether any are present.
        Format::Webp => bytes.get(12..16) != Some(b"VP8X") || bytes.get(20).is_some_and(|flags| flags & 0b1110 == 0),
        // Frames are counted over the whole file, boxes may be at its end, and an SVG must be parsed completely.
        Format::Gif | Format::Avif | Format::Heic | Format::Jxl | Format::Svg => false,
    }
}

/// Identifies the format by its magic bytes. File names and media types are not trusted.
pub fn sniff(bytes: &[u8]) -> Option<Format> {
    let has = |at: usize, magic: &[u8]| bytes.get(at..at + magic.len()) == Some(magic);
    if has(0, b"\xff\xd8\xff") {
        Some(Format::Jpeg)
    } else if has(0, b"\x89PNG\r\n\x1a\n") {
        Some(Format::Png)
    } else if has(0, b"RIFF") && has(8, b"WEBP") {
        Some(Format::Webp)
    } else if has(0, b"GIF87a") || has(0, b"GIF89a") {
        Some(Format::Gif)
    } else if has(4, b"ftyp") {
        heif::sniff(bytes)
    } else if has(0, jxl::CODESTREAM) || has(0, jxl::CONTAINER) {
        Some(Format::Jxl)
    } else if has(0, b"II*\0") || has(0, b"MM\0*") || has(0, b"II+\0") || has(0, b"MM\0+") {
        Some(Format::Tiff)
    } else if has(0, b"BM") && bytes.len() > 26 {
        Some(Format::Bmp)
    } else if has(0, b"\0\0\x01\0") {
        Some(Format::Ico)
    } else if svg::is_svg(bytes) {
        Some(Format::Svg)
    } else {
        None
    }
}

/// Returns false if a file that [`sniff`] takes for `format` only happens to start like one, such as a text that starts with
/// "BMW".
pub fn is_plausible(bytes: &[u8], format: Format) -> bool {
    match format {
        // The second header has at most 124 bytes.
        Format::Bmp => matches!(bytes.get(14..18), Some([12..=124, 0, 0, 0])),
        // The first icon has a reserved byte, and at most one colour plane.
        Format::Ico => matches!(bytes.get(4..12), Some([1..=255, 0, _, _, _, 0 | 255, 0 | 1, 0])),
        _ => true,
    }
}

fn jpeg(bytes: &[u8], info: &mut Info) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.take(2)?;
    let (mut profile, mut components) = (Vec::new(), 0);
    let mut steps = 0..STEPS_MAX;
    loop {
        steps.next()?;
        // Skip stray bytes before a marker, as libjpeg does.
        if reader.u8()? != 0xff {
            continue;
        }
        let mut marker = reader.u8()?;
        while marker == 0xff {
            steps.next()?;
            marker = reader.u8()?;
        }
        // These markers have no segment, and `ff 00` is not a marker.
        if matches!(marker, 0x00 | 0x01 | 0xd0..=0xd7) {
            continue;
        }
        let len = usize::from(reader.u16()?);
        let body = reader.take(len.checked_sub(2)?)?;
        match marker {
            // Start of frame, except for the hierarchical modes, which no decoder supports.
            0xc0..=0xc3 | 0xc9..=0xcb => {
                let mut frame = Reader::new(body);
                frame.u8()?;
                info.height = u32::from(frame.u16()?);
                info.width = u32::from(frame.u16()?);
                components = frame.u8()?;
                info.cmyk = components == 4;
                info.progressive = matches!(marker, 0xc2 | 0xca);
                info.lossless = marker == 0xc3;
            }
            0xe1 if body.starts_with(b"Exif\0\0") && info.exif.is_none() => info.exif = body.get(6..).map(<[u8]>::to_vec),
            0xe1 if body.starts_with(xmp::SEGMENT) && info.xmp.is_none() => {
                info.xmp = body.get(xmp::SEGMENT.len()..).map(<[u8]>::to_vec)
            }
            0xed if body.starts_with(iptc::SEGMENT) && info.iptc.is_none() => {
                info.iptc = iptc::records(body.get(iptc::SEGMENT.len()..)?).map(<[u8]>::to_vec);
            }
            0xe2 if body.starts_with(b"ICC_PROFILE\0") => {
                let [number, count] = body.get(12..14)?.try_into().ok()?;
                profile.push((number, count, body.get(14..)?));
            }
            // Start of scan. If it does not cover all components, more scans follow.
            0xda => {
                info.progressive |= body.first().is_some_and(|count| *count < components);
                break;
            }
            0xd9 => break,
            _ => (),
        }
    }
    info.icc = join_profile(profile);
    Some(())
}

/// Joins an ICC profile from its chunks of up to 64 KiB. Each chunk has a sequence number and the total count.
fn join_profile(mut parts: Vec<(u8, u8, &[u8])>) -> Option<Vec<u8>> {
    parts.sort_by_key(|(number, ..)| *number);
    let count = parts.first()?.1;
    let is_complete = parts.len() == usize::from(count)
        && parts
            .iter()
            .zip(1..)
            .all(|((number, of, _), expected)| *number == expected && *of == count);
    is_complete.then(|| parts.iter().flat_map(|(.., part)| part.iter().copied()).collect())
}

fn png(bytes: &[u8], info: &mut Info, frames_max: u32) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.take(8)?;
    let mut is_first = true;
    loop {
        let len = reader.u32()? as usize;
        let kind = reader.take(4)?;
        if is_first != (kind == b"IHDR") {
            return None;
        }
        is_first = false;
        if kind == b"IDAT" || kind == b"IEND" {
            return Some(());
        }
        let body = reader.take(len)?;
        reader.take(4)?;
        let mut fields = Reader::new(body);
        match kind {
            b"IHDR" => {
                info.width = fields.u32()?;
                info.height = fields.u32()?;
                fields.u8()?;
                info.alpha = fields.u8()? & 4 != 0;
                fields.take(2)?;
                info.progressive = fields.u8()? == 1;
            }
            b"tRNS" => info.alpha = true,
            b"acTL" => info.frames = fields.u32()?.clamp(1, frames_max.saturating_add(1)),
            b"eXIf" if body.len() <= META_MAX => info.exif = Some(body.to_vec()),
            b"iTXt" if body.len() <= META_MAX && info.xmp.is_none() => info.xmp = xmp::of_itxt(body).map(<[u8]>::to_vec),
            _ => (),
        }
    }
}

fn webp(bytes: &[u8], info: &mut Info, frames_max: u32) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.take(12)?;
    // The decoder's planes plus the output pixels.
    info.pixel_bytes = 7;
    let mut frames = 0u32;
    while let (Some(kind), Some(len)) = (reader.take(4), reader.u32_le()) {
        let len = len as usize;
        let body = match reader.take(len) {
            Some(body) => body,
            None => reader.rest(),
        };
        // Chunks are padded to an even length, but the last one often lacks its padding.
        if len % 2 == 1 {
            let _padding = reader.u8();
        }
        let mut fields = Reader::new(body);
        match kind {
            b"VP8X" => {
                let flags = fields.u8()?;
                info.alpha = flags & 0x10 != 0;
                if flags & 2 != 0 {
                    // An animation needs the frame, the canvas, the previous canvas and our copy.
                    info.pixel_bytes = 20;
                }
                fields.take(3)?;
                info.width = fields.u24_le()? + 1;
                info.height = fields.u24_le()? + 1;
            }
            b"VP8 " if info.width == 0 => {
                fields.take(3)?;
                if fields.take(3)? != b"\x9d\x01\x2a" {
                    return None;
                }
                info.width = u32::from(fields.u16_le()? & 0x3fff);
                info.height = u32::from(fields.u16_le()? & 0x3fff);
            }
            b"VP8L" if info.width == 0 => {
                if fields.u8()? != 0x2f {
                    return None;
                }
                let bits = fields.u32_le()?;
                info.width = (bits & 0x3fff) + 1;
                info.height = (bits >> 14 & 0x3fff) + 1;
                info.alpha = bits >> 28 & 1 == 1;
            }
            b"ANMF" => {
                frames += 1;
                if frames > frames_max {
                    break;
                }
            }
            b"ICCP" if body.len() <= META_MAX => info.icc = Some(body.to_vec()),
            b"EXIF" if body.len() <= META_MAX => {
                info.exif = Some(body.strip_prefix(b"Exif\0\0").unwrap_or(body).to_vec());
            }
            b"XMP " if body.len() <= META_MAX => info.xmp = Some(body.to_vec()),
            _ => (),
        }
    }
    info.frames = frames.max(1);
    Some(())
}

fn gif(bytes: &[u8], info: &mut Info, frames_max: u32) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.take(6)?;
    info.width = u32::from(reader.u16_le()?);
    info.height = u32::from(reader.u16_le()?);
    info.alpha = true;
    let flags = reader.u8()?;
    reader.take(2)?;
    take_palette(&mut reader, flags)?;
    let mut frames = 0u32;
    // A truncated file keeps the frames counted so far.
    while let Some(kind) = reader.u8() {
        let is_frame = match kind {
            0x21 => reader.u8().map(|_| false),
            0x2c => {
                let size = reader.take(4).and_then(|_| Some((reader.u16_le()?, reader.u16_le()?)));
                // The limits are checked against the canvas size, but each frame is decoded in full, so its size must be bounded
                // too.
                if size.is_some_and(|(width, height)| u64::from(width) * u64::from(height) > gif_frame_max(info)) {
                    return None;
                }
                size.and_then(|_| reader.u8())
                    .and_then(|flags| take_palette(&mut reader, flags))
                    .and_then(|()| reader.u8())
                    .map(|_| true)
            }
            _ => break,
        };
        let Some(is_frame) = is_frame else { break };
        frames += u32::from(is_frame);
        if frames > frames_max || skip_blocks(&mut reader).is_none() {
            break;
        }
    }
    info.frames = frames.max(1);
    Some(())
}

/// Returns the pixel limit for one frame of this GIF. Some files have frames that are slightly larger than their canvas.
pub fn gif_frame_max(info: &Info) -> u64 {
    (u64::from(info.width) * u64::from(info.height)).max(1 << 20)
}

/// Skips the GIF colour table that `flags` announces, if any.
pub fn take_palette(reader: &mut Reader<'_>, flags: u8) -> Option<()> {
    if flags & 0x80 != 0 {
        reader.take(3 << ((flags & 7) + 1))?;
    }
    Some(())
}

/// Skips GIF data sub-blocks up to and including their terminator.
pub fn skip_blocks(reader: &mut Reader<'_>) -> Option<()> {
    loop {
        match reader.u8()? {
            0 => return Some(()),
            len => reader.take(usize::from(len))?,
        };
    }
}

fn bmp(bytes: &[u8], info: &mut Info) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.seek(14)?;
    if reader.u32_le()? == 12 {
        info.width = u32::from(reader.u16_le()?);
        info.height = u32::from(reader.u16_le()?);
    } else {
        // A negative height means that rows are stored top-down.
        info.width = (reader.u32_le()? as i32).unsigned_abs();
        info.height = (reader.u32_le()? as i32).unsigned_abs();
    }
    info.alpha = true;
    Some(())
}

fn ico(bytes: &[u8], info: &mut Info) -> Option<()> {
    (info.width, info.height) = largest_icon(bytes)?.1;
    info.alpha = true;
    Some(())
}

/// Returns the directory index and size of the largest icon in an ICO file.
pub fn largest_icon(bytes: &[u8]) -> Option<(usize, (u32, u32))> {
    let mut reader = Reader::new(bytes);
    reader.seek(4)?;
    let mut largest = (0, (0, 0));
    for icon in 0..usize::from(reader.u16_le()?) {
        let side = |byte: u8| if byte == 0 { 256 } else { u32::from(byte) };
        let declared = (side(reader.u8()?), side(reader.u8()?));
        let offset = reader.take(14)?.last_chunk().map_or(0, |offset| u32::from_le_bytes(*offset));
        let picture = bytes.get(offset as usize..).unwrap_or_default();
        // An embedded PNG has its own size, which overrides the directory entry.
        let own = picture.get(16..24).filter(|_| picture.starts_with(b"\x89PNG"));
        let own = own.and_then(|size| Some((Reader::new(size).u32()?, Reader::new(size.get(4..)?).u32()?)));
        let size = own.unwrap_or(declared);
        let pixels = |(width, height): (u32, u32)| u64::from(width) * u64::from(height);
        if pixels(size) > pixels(largest.1) {
            largest = (icon, size);
        }
    }
    Some(largest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_in_the_first_bytes() {
        let mut gif = b"GIF89a\x05\0\x07\0\0\0\0".to_vec();
        for _ in 0..3 {
            gif.extend(b"\x2c\0\0\0\0\x05\0\x07\0\0\x02\x02\x44\x01\0");
        }
        let info = read(&gif, 10).expect("valid");
        assert_eq!((info.width, info.height, info.frames), (5, 7, 3));
        assert_eq!(read(&gif, 1).expect("valid").frames, 2, "counted to the limit and one more");
        let webp = b"RIFF\x1a\0\0\0WEBPVP8L\x0d\0\0\0\x2f\x04\x80\x01\x10\0\0\0\0\0\0\0\0";
        let info = read(webp, 1).expect("valid");
        assert_eq!((info.width, info.height, info.alpha), (5, 7, true));
        let ico = [&b"\0\0\x01\0\x02\0"[..], &[16, 16], &[0; 14], &[0, 0], &[0; 14]].concat();
        assert_eq!(read(&ico, 1).expect("valid").width, 256);
    }

    #[test]
    fn a_jpeg_has_its_size_after_other_segments() {
        let exif = exif::sample(6, "me");
        let mut jpeg = b"\xff\xd8\xff\xe1".to_vec();
        jpeg.extend((exif.len() as u16 + 8).to_be_bytes());
        jpeg.extend(b"Exif\0\0");
        jpeg.extend(&exif);
        jpeg.extend(b"\xff\xe2\0\x12ICC_PROFILE\0\x02\x02cdstray\xff\0\xff\xe2\0\x12ICC_PROFILE\0\x01\x02ab");
        jpeg.extend(b"\xff\xc2\0\x0b\x08\x12\x34\x45\x67\x04\x01\x11\0\xff\xda\0\x02");
        let info = read(&jpeg, 1).expect("valid");
        assert_eq!((info.width, info.height, info.orientation), (0x4567, 0x1234, 6));
        assert!(info.progressive && info.cmyk);
        assert_eq!(info.icc.as_deref(), Some(&b"abcd"[..]));
        for at in 0..jpeg.len() - 4 {
            assert!(read(&jpeg[..at], 1).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn non_image_files_are_rejected() {
        for bytes in [
            &b"<html><body>no</body></html>"[..],
            b"%PDF-1.7",
            b"PK\x03\x04",
            b"#!/bin/sh",
            b"",
            b"\xff\xd8",
            b"II*",
            b"not an <svg",
        ] {
            assert_eq!(read(bytes, 1), Err(HeaderError::Unknown), "{bytes:?}");
        }
        let entities = b"<?xml version='1.0'?><!DOCTYPE svg [<!ENTITY a 'b'>]><svg xmlns='http://www.w3.org/2000/svg'/>";
        assert_eq!(sniff(entities), Some(Format::Svg));
    }

    /// Truncates and corrupts a header of each format at every offset.
    #[test]
    fn corrupt_headers_do_not_panic() {
        let samples: [&[u8]; 9] = [
            b"\xff\xd8\xff\xe1\0\x08Exif\0\0\xff\xc0\0\x0b\x08\0\x04\0\x04\x01\x01\x11\0\xff\xda",
            b"\x89PNG\r\n\x1a\n\0\0\0\x0dIHDR\0\0\0\x04\0\0\0\x04\x08\x06\0\0\0crc_\0\0\0\x08acTL\0\0\0\x02\0\0\0\0crc_\0\0\0\0IDAT",
            b"RIFF\x1a\0\0\0WEBPVP8X\x0a\0\0\0\x10\0\0\0\x04\0\0\x04\0\0ANMF\x02\0\0\0abEXIF\x04\0\0\0II*\0",
            b"RIFF\x1a\0\0\0WEBPVP8 \x0a\0\0\0\x10\0\0\x9d\x01\x2a\x04\0\x04\0",
            b"GIF89a\x05\0\x07\0\x80\0\0rgbrgb\x21\xf9\x04\0\0\0\0\0\x2c\0\0\0\0\x05\0\x07\0\0\x02\x02\x44\x01\0\x3b",
            b"\0\0\0\x1cftypavif\0\0\0\0avifmif1\0\0\0\x24meta\0\0\0\0\0\0\0\x0epitm\0\0\0\0\0\x01",
            b"II*\0\x08\0\0\0\x02\0\0\x01\x03\0\x01\0\0\0\x04\0\0\0\x01\x01\x03\0\x01\0\0\0\x04\0\0\0",
            b"BM\0\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0\x04\0\0\0\x04\0\0\0\x01\0\x18\0",
            b"<?xml version='1.0'?><svg width='4' height='4'/>",
        ];
        for sample in samples {
            for at in 0..sample.len() {
                let _any = read(&sample[..at], 3);
                for byte in 0..=255 {
                    let mut wrong = sample.to_vec();
                    wrong[at] = byte;
                    let _any = read(&wrong, 3);
                }
            }
        }
    }
}
