//! JPEG through libjpeg-turbo. The decoder scales down in the DCT domain, which accounts for most of the service's speed.
#![allow(unsafe_code)] // bindings to C; each block has its reason

use std::ffi::{CStr, c_int};

use turbojpeg_sys as raw;

use super::scaled::{self, Chroma, Planes};
use super::{CodecError, Meta};
use crate::header::Info;
use crate::picture::{Picture, Samples, bytes_of};
use crate::{iptc, xmp};

/// The limit on scans in a progressive file. Each scan costs as much as the first, and normal files have about ten.
const SCANS_MAX: c_int = 100;
/// The library's memory limit in MiB. The coefficients of a 100-megapixel progressive file take 600 MiB.
const MEMORY_MAX_MIB: c_int = 768;

/// The smallest file for our own decoder. Building its tables takes about as long as the library needs for a file of this size.
const SCALED_DECODER_BYTES_MIN: usize = 64 << 10;

/// The limit on metadata in one segment: 65,533 bytes, less an allowance for the segment's signature.
const SEGMENT_MAX: usize = 65_000;
const NAME: &str = "JPEG";

/// A compressor or decompressor, freed when dropped.
struct Handle(raw::tjhandle);

impl Handle {
    fn new(kind: raw::TJINIT) -> Option<Handle> {
        // SAFETY: takes a number and returns a handle or null.
        let handle = unsafe { raw::tj3Init(kind as c_int) };
        (!handle.is_null()).then_some(Handle(handle))
    }

    fn set(&self, param: raw::TJPARAM, value: c_int) -> bool {
        // SAFETY: the handle is valid until dropped, and the library rejects unknown parameters.
        unsafe { raw::tj3Set(self.0, param as c_int, value) == 0 }
    }

    fn get(&self, param: raw::TJPARAM) -> c_int {
        // SAFETY: as above.
        unsafe { raw::tj3Get(self.0, param as c_int) }
    }

    fn error(&self) -> String {
        // SAFETY: the library returns a NUL-terminated string that is valid until the next call on the handle.
        let text = unsafe { CStr::from_ptr(raw::tj3GetErrorStr(self.0)) };
        text.to_string_lossy().into_owned()
    }

    /// Returns true if the last error was only a warning, so the call still produced pixels.
    fn is_warning(&self) -> bool {
        // SAFETY: the handle is valid.
        unsafe { raw::tj3GetErrorCode(self.0) == raw::TJERR_TJERR_WARNING as c_int }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SAFETY: tj3Init created the handle, and it is freed only once.
        unsafe { raw::tj3Destroy(self.0) }
    }
}

/// Returns the smallest decoding scale, in eighths, at which the image is at least `width` by `height`.
pub fn eighths(info: &Info, width: f64, height: f64) -> u32 {
    [1, 2, 4]
        .into_iter()
        .filter(|_| !info.lossless)
        .find(|eighths| {
            let side = |side: u32| f64::from((side * eighths).div_ceil(8));
            side(info.width) >= width && side(info.height) >= height
        })
        .unwrap_or(8)
}

/// Decodes at `eighths` of the size, rounding each side up. The missing part of a truncated file is grey.
pub fn decode(bytes: &[u8], info: &Info, eighths: u32) -> Result<Picture, CodecError> {
    // Our own decoder handles common files, and leaves unusual or corrupt ones to the library.
    let planes = if bytes.len() >= SCALED_DECODER_BYTES_MIN {
        scaled::planes(bytes, info.width, info.height, eighths)
    } else {
        None
    };
    match planes {
        Some(planes) => from_planes(&planes),
        None => decode_any(bytes, info, eighths),
    }
}

/// Converts YCbCr planes to RGB.
fn from_planes(planes: &Planes) -> Result<Picture, CodecError> {
    let handle = Handle::new(raw::TJINIT_TJINIT_DECOMPRESS).ok_or_else(|| CodecError::decode(NAME, "out of memory"))?;
    let (sampling, across, down) = match planes.chroma {
        Chroma::None => (raw::TJSAMP_TJSAMP_GRAY, 1, 1),
        Chroma::Full => (raw::TJSAMP_TJSAMP_444, 1, 1),
        Chroma::HalfAcross => (raw::TJSAMP_TJSAMP_422, 2, 1),
        Chroma::HalfDown => (raw::TJSAMP_TJSAMP_440, 1, 2),
        Chroma::HalfBoth => (raw::TJSAMP_TJSAMP_420, 2, 2),
    };
    let (width, height) = (planes.width, planes.height);
    let len = bytes_of(width, height, Samples::Rgb).ok_or_else(|| CodecError::decode(NAME, "the image is too large"))?;
    let mut pixels = vec![0; len];
    let (mut starts, mut strides) = ([std::ptr::null(); 3], [0 as c_int; 3]);
    for (at, plane) in planes.planes.iter().enumerate().take(3) {
        // The library reads luma in pairs where chroma is subsampled.
        let (columns, rows) = match at {
            0 => (width.next_multiple_of(across), height.next_multiple_of(down)),
            _ => (width.div_ceil(across), height.div_ceil(down)),
        };
        let (columns, rows) = (columns as usize, rows as usize);
        assert!(
            plane.stride >= columns && plane.samples.len() >= plane.stride * rows,
            "plane {at} has {} samples in rows of {}: expected {rows} rows of {columns}",
            plane.samples.len(),
            plane.stride
        );
        starts[at] = plane.samples.as_ptr();
        strides[at] = plane.stride as c_int;
    }
    assert!(
        planes.planes.len() == if planes.chroma == Chroma::None { 1 } else { 3 },
        "a plane is missing"
    );
    // SAFETY: as asserted above, each plane has the rows that the library reads for this subsampling, `strides` apart. The
    // library writes `height` unpadded rows of `width` 3-byte pixels, which is the size of `pixels`.
    let failed = !handle.set(raw::TJPARAM_TJPARAM_SUBSAMP, sampling)
        || unsafe {
            raw::tj3DecodeYUVPlanes8(
                handle.0,
                starts.as_ptr(),
                strides.as_ptr(),
                pixels.as_mut_ptr(),
                width as c_int,
                0,
                height as c_int,
                raw::TJPF_TJPF_RGB,
            )
        } != 0;
    if failed {
        Err(CodecError::decode(NAME, handle.error()))
    } else {
        Picture::new(width, height, Samples::Rgb, pixels).ok_or_else(|| CodecError::decode(NAME, "the image is empty"))
    }
}

/// Decodes with libjpeg-turbo.
fn decode_any(bytes: &[u8], info: &Info, eighths: u32) -> Result<Picture, CodecError> {
    let handle = Handle::new(raw::TJINIT_TJINIT_DECOMPRESS).ok_or_else(|| CodecError::decode(NAME, "out of memory"))?;
    let to_error = |handle: &Handle| CodecError::decode(NAME, handle.error());
    if !handle.set(raw::TJPARAM_TJPARAM_SCANLIMIT, SCANS_MAX) || !handle.set(raw::TJPARAM_TJPARAM_MAXMEMORY, MEMORY_MAX_MIB) {
        return Err(to_error(&handle));
    }
    // SAFETY: the pointer and length come from a slice that outlives the call.
    let failed = unsafe { raw::tj3DecompressHeader(handle.0, bytes.as_ptr(), bytes.len() as raw::size_t) } != 0;
    if failed && !handle.is_warning() {
        return Err(to_error(&handle));
    }
    let side = |param| u32::try_from(handle.get(param)).unwrap_or(0);
    let (width, height) = (side(raw::TJPARAM_TJPARAM_JPEGWIDTH), side(raw::TJPARAM_TJPARAM_JPEGHEIGHT));
    // The limits were checked against the size from our own header parser, so no other size may be decoded.
    if (width, height) != (info.width, info.height) {
        return Err(CodecError::decode(NAME, "two frames of different sizes"));
    }
    if handle.get(raw::TJPARAM_TJPARAM_PRECISION) != 8 {
        return Err(CodecError::decode(NAME, "more than 8 bits per sample are not supported"));
    }
    let eighths = if handle.get(raw::TJPARAM_TJPARAM_LOSSLESS) == 1 {
        8
    } else {
        eighths
    };
    // The library accepts only fractions in lowest terms.
    let halvings = eighths.trailing_zeros().min(3);
    let factor = raw::tjscalingfactor {
        num: (eighths >> halvings) as c_int,
        denom: 8 >> halvings,
    };
    // SAFETY: the handle is valid, and the library rejects unsupported factors.
    if unsafe { raw::tj3SetScalingFactor(handle.0, factor) } != 0 {
        return Err(to_error(&handle));
    }
    let (width, height) = ((width * eighths).div_ceil(8), (height * eighths).div_ceil(8));
    let colors = handle.get(raw::TJPARAM_TJPARAM_COLORSPACE);
    let is_cmyk = colors == raw::TJCS_TJCS_CMYK as c_int || colors == raw::TJCS_TJCS_YCCK as c_int;
    let (samples, format) = if is_cmyk {
        (Samples::Cmyk, raw::TJPF_TJPF_CMYK)
    } else {
        (Samples::Rgb, raw::TJPF_TJPF_RGB)
    };
    let len = bytes_of(width, height, samples).ok_or_else(|| CodecError::decode(NAME, "the image is too large"))?;
    // Pixels that a truncated file does not cover stay grey.
    let mut pixels = vec![128; len];
    // SAFETY: the source slice outlives the call. The library writes `height` unpadded rows (pitch 0) of `width` pixels in
    // `format`, both scaled as it documents. That is `len` bytes, the size of `pixels`.
    let failed = unsafe {
        raw::tj3Decompress8(
            handle.0,
            bytes.as_ptr(),
            bytes.len() as raw::size_t,
            pixels.as_mut_ptr(),
            0,
            format,
        )
    } != 0;
    if failed && !handle.is_warning() {
        return Err(to_error(&handle));
    }
    Picture::new(width, height, samples, pixels).ok_or_else(|| CodecError::decode(NAME, "the image is empty"))
}

/// JPEG encoder settings.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub quality: u8,
    pub progressive: bool,
    /// Disables chroma subsampling.
    pub full_chroma: bool,
}

/// Encodes an RGB image. The caller must remove alpha first.
pub fn encode(picture: &Picture, settings: Settings, meta: Meta<'_>) -> Result<Vec<u8>, CodecError> {
    encode_with(picture, settings, meta, 0)
}

/// Encodes with a restart marker every `restart` MCUs (0: none).
fn encode_with(picture: &Picture, settings: Settings, meta: Meta<'_>, restart: c_int) -> Result<Vec<u8>, CodecError> {
    let handle = Handle::new(raw::TJINIT_TJINIT_COMPRESS).ok_or_else(|| CodecError::encode(NAME, "out of memory"))?;
    if picture.samples() != Samples::Rgb {
        return Err(CodecError::encode(NAME, "expected RGB pixels"));
    }
    let chroma = if settings.full_chroma {
        raw::TJSAMP_TJSAMP_444
    } else {
        raw::TJSAMP_TJSAMP_420
    };
    let is_set = handle.set(raw::TJPARAM_TJPARAM_QUALITY, c_int::from(settings.quality.clamp(1, 100)))
        && handle.set(raw::TJPARAM_TJPARAM_SUBSAMP, chroma)
        && handle.set(raw::TJPARAM_TJPARAM_OPTIMIZE, 1)
        && handle.set(raw::TJPARAM_TJPARAM_RESTARTBLOCKS, restart)
        && handle.set(raw::TJPARAM_TJPARAM_PROGRESSIVE, c_int::from(settings.progressive));
    if !is_set {
        return Err(CodecError::encode(NAME, handle.error()));
    }
    let (mut out, mut len) = (std::ptr::null_mut(), 0 as raw::size_t);
    // SAFETY: the source has `height` unpadded rows of `width` pixels. The library allocates the result and sets `out` and `len`.
    let failed = unsafe {
        raw::tj3Compress8(
            handle.0,
            picture.pixels().as_ptr(),
            picture.width() as c_int,
            0,
            picture.height() as c_int,
            raw::TJPF_TJPF_RGB,
            &mut out,
            &mut len,
        )
    } != 0;
    // SAFETY: on success, `out` holds `len` bytes. The library's buffer is freed exactly once, here, even after a failure.
    let jpeg = unsafe {
        let jpeg = (!failed && !out.is_null()).then(|| with_meta(std::slice::from_raw_parts(out, len as usize), meta));
        raw::tj3Free(out.cast());
        jpeg
    };
    jpeg.ok_or_else(|| CodecError::encode(NAME, handle.error()))
}

/// Inserts the metadata and colour profile after the SOI marker. Metadata that does not fit in a segment is omitted.
fn with_meta(jpeg: &[u8], meta: Meta<'_>) -> Vec<u8> {
    let (start, rest) = jpeg.split_at(jpeg.len().min(2));
    let parts = [meta.icc, meta.exif, meta.xmp, meta.iptc];
    let more: usize = parts.iter().flatten().map(|part| part.len() + 64).sum();
    let mut out = Vec::with_capacity(jpeg.len() + more);
    out.extend_from_slice(start);
    if let Some(exif) = meta.exif.filter(|exif| exif.len() <= SEGMENT_MAX) {
        segment(&mut out, 0xe1, &[b"Exif\0\0", exif]);
    }
    if let Some(packet) = meta.xmp.filter(|packet| packet.len() <= SEGMENT_MAX) {
        segment(&mut out, 0xe1, &[xmp::SEGMENT, packet]);
    }
    if let Some(records) = meta.iptc.filter(|records| records.len() <= SEGMENT_MAX) {
        segment(&mut out, 0xed, &[iptc::SEGMENT, &iptc::segment(records)]);
    }
    let parts = meta
        .icc
        .map(|icc| icc.chunks(SEGMENT_MAX).collect::<Vec<_>>())
        .unwrap_or_default();
    if let Ok(count) = u8::try_from(parts.len()) {
        for (part, number) in parts.iter().zip(1..) {
            segment(&mut out, 0xe2, &[b"ICC_PROFILE\0", &[number, count], part]);
        }
    }
    out.extend_from_slice(rest);
    out
}

fn segment(out: &mut Vec<u8>, marker: u8, parts: &[&[u8]]) {
    let len: usize = parts.iter().map(|part| part.len()).sum::<usize>() + 2;
    out.extend([0xff, marker]);
    out.extend((len as u16).to_be_bytes());
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exif;
    use crate::header;

    const SETTINGS: Settings = Settings {
        quality: 90,
        progressive: false,
        full_chroma: true,
    };

    fn gradient(width: u32, height: u32) -> Picture {
        let pixels =
            (0..height).flat_map(|y| (0..width).flat_map(move |x| [(x * 255 / width) as u8, (y * 255 / height) as u8, 90]));
        Picture::new(width, height, Samples::Rgb, pixels.collect()).expect("fits")
    }

    fn near(picture: &Picture, x: u32, y: u32, expected: [u8; 3]) -> bool {
        picture
            .pixel(x, y)
            .iter()
            .zip(expected)
            .all(|(sample, expected)| sample.abs_diff(expected) < 12)
    }

    #[test]
    fn encoded_image_decodes_at_every_scale() {
        let source = gradient(67, 43);
        for progressive in [false, true] {
            let exif = exif::sample(6, "me");
            let icc = vec![7; 100_000];
            let meta = Meta {
                icc: Some(&icc),
                exif: Some(&exif),
                ..Meta::default()
            };
            let jpeg = encode(&source, Settings { progressive, ..SETTINGS }, meta).expect("encodes");
            let info = header::read(&jpeg, 1).expect("valid");
            assert_eq!(
                (info.width, info.height, info.orientation, info.progressive),
                (67, 43, 6, progressive)
            );
            assert_eq!(info.icc.as_deref(), Some(&icc[..]));
            for (eighths, width, height) in [(8, 67, 43), (4, 34, 22), (2, 17, 11), (1, 9, 6)] {
                let picture = decode(&jpeg, &info, eighths).expect("decodes");
                assert_eq!((picture.width(), picture.height()), (width, height));
                // The position of that pixel's centre in the source.
                let part = |at: u32, side: f64| ((f64::from(at) + 0.5) * 8.0 / f64::from(eighths) / side * 255.0) as u8;
                let expected = [part(width / 2, 67.0), part(height / 2, 43.0), 90];
                assert!(
                    near(&picture, width / 2, height / 2, expected),
                    "{eighths}: {:?} {expected:?}",
                    picture.pixel(width / 2, height / 2)
                );
            }
        }
    }

    /// Draws stripes and noise of many frequencies, with as much detail as a small image can hold.
    fn texture(width: u32, height: u32) -> Picture {
        let sample = |x: u32, y: u32, part: u32| {
            let grain = (x ^ y.wrapping_mul(7)).wrapping_mul(2_654_435_761 + part) >> 26;
            let wave = (f64::from(x * (part + 2)) / 5.0).sin() * (f64::from(y) / 3.0).cos();
            (128.0 + 60.0 * wave + f64::from(grain)) as u8
        };
        let pixels = (0..height).flat_map(|y| (0..width).flat_map(move |x| [0, 1, 2].map(|part| sample(x, y, part))));
        Picture::new(width, height, Samples::Rgb, pixels.collect()).expect("fits")
    }

    /// Returns the maximum and mean difference between two images, first in luma and then in the RGB channels.
    fn differences(ours: &Picture, theirs: &Picture) -> [(f64, f64); 2] {
        let light = |pixel: &[u8]| 0.299 * f64::from(pixel[0]) + 0.587 * f64::from(pixel[1]) + 0.114 * f64::from(pixel[2]);
        let pixels = || {
            ours.pixels()
                .as_chunks::<3>()
                .0
                .iter()
                .zip(theirs.pixels().as_chunks::<3>().0)
        };
        let lights: Vec<f64> = pixels().map(|(one, other)| (light(one) - light(other)).abs()).collect();
        let colors = pixels().flat_map(|(one, other)| one.iter().zip(other).map(|(one, other)| f64::from(one.abs_diff(*other))));
        [lights, colors.collect()].map(|all| {
            (
                all.iter().copied().fold(0.0, f64::max),
                all.iter().sum::<f64>() / all.len() as f64,
            )
        })
    }

    /// Covers every kind of file, with smooth and detailed content. The results differ slightly: the library uses another filter
    /// at 1/4 and 1/2 scale, and decodes subsampled chroma at twice our resolution.
    #[test]
    fn scaled_decoder_matches_libjpeg_turbo() {
        let kinds = [(false, false), (true, false), (false, true), (true, true)];
        for ((full_chroma, progressive), restart) in kinds.into_iter().flat_map(|kind| [(kind, 0), (kind, 1), (kind, 3)]) {
            for (width, height) in [(67, 43), (160, 96), (8, 8), (17, 1)] {
                for (source, far_max, mean_max) in [(gradient(width, height), 12.0, 7.0), (texture(width, height), 24.0, 8.0)] {
                    let settings = Settings {
                        full_chroma,
                        progressive,
                        ..SETTINGS
                    };
                    let jpeg = encode_with(&source, settings, Meta::default(), restart).expect("encodes");
                    let info = header::read(&jpeg, 1).expect("valid");
                    for eighths in [1, 2, 4] {
                        let what = format!("{width}x{height}/{eighths} {settings:?} {restart}");
                        let planes = scaled::planes(&jpeg, width, height, eighths);
                        let ours = from_planes(&planes.unwrap_or_else(|| panic!("the scaled decoder declined {what}")))
                            .expect("decodes");
                        let theirs = decode_any(&jpeg, &info, eighths).expect("decodes");
                        assert_eq!((ours.width(), ours.height()), (theirs.width(), theirs.height()));
                        let [(max, mean), (max_color, mean_color)] = differences(&ours, &theirs);
                        assert!(
                            max <= far_max && mean <= mean_max,
                            "{what}: luma differs by up to {max}, and by {mean} on average"
                        );
                        // In an image smaller than an MCU, a subsampled chroma value mostly covers padding.
                        if !full_chroma && width.min(height) < 16 {
                            continue;
                        }
                        let (far_max, mean_max) = if full_chroma {
                            (far_max * 1.2, mean_max * 1.2)
                        } else {
                            (80.0, 16.0)
                        };
                        assert!(
                            max_color <= far_max && mean_color <= mean_max,
                            "{what}: RGB differs by up to {max_color}, and by {mean_color} on average"
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn scaled_decoder_declines_unsupported_and_truncated_files() {
        let jpeg = encode(&gradient(64, 64), SETTINGS, Meta::default()).expect("encodes");
        assert!(scaled::planes(&jpeg, 64, 64, 8).is_none() && scaled::planes(&jpeg, 64, 63, 2).is_none());
        let progressive = encode(
            &gradient(64, 64),
            Settings {
                progressive: true,
                ..SETTINGS
            },
            Meta::default(),
        )
        .expect("encodes");
        for jpeg in [jpeg, progressive] {
            for cut in 0..jpeg.len() - 3 {
                assert!(
                    scaled::planes(&jpeg[..cut], 64, 64, 2).is_none(),
                    "cut at {cut} of {}",
                    jpeg.len()
                );
            }
            for at in 0..jpeg.len() {
                let mut wrong = jpeg.clone();
                wrong[at] ^= 0x55;
                let _any = scaled::planes(&wrong, 64, 64, 4);
            }
        }
    }

    #[test]
    fn decoding_scale_covers_the_requested_size() {
        let jpeg = encode(&gradient(800, 400), SETTINGS, Meta::default()).expect("encodes");
        let info = header::read(&jpeg, 1).expect("valid");
        for (width, height, expected) in [
            (100.0, 50.0, 1),
            (101.0, 50.0, 2),
            (100.0, 51.0, 2),
            (200.0, 100.0, 2),
            (300.0, 0.0, 4),
            (401.0, 0.0, 8),
            (5000.0, 0.0, 8),
        ] {
            assert_eq!(eighths(&info, width, height), expected, "{width}x{height}");
        }
    }

    #[test]
    fn truncated_file_keeps_its_top_rows() {
        let jpeg = encode(&gradient(64, 64), SETTINGS, Meta::default()).expect("encodes");
        let info = header::read(&jpeg, 1).expect("valid");
        let picture = decode(&jpeg[..jpeg.len() / 2 + 300], &info, 8).expect("the top rows decode");
        assert!(near(&picture, 32, 2, [127, 8, 90]), "{:?}", picture.pixel(32, 2));
        assert!(decode(&jpeg[..20], &info, 8).is_err());
        assert!(decode(b"\xff\xd8\xff", &info, 8).is_err());
    }
}
