//! Decodes and encodes still and animated WebP with libwebp.
#![allow(unsafe_code)] // bindings to C; each block has its reason

use std::borrow::Cow;
use std::ffi::c_int;
use std::mem::MaybeUninit;

use libwebp_sys as raw;

use super::{CodecError, Meta};
use crate::header::Info;
use crate::picture::{Frame, Picture, Samples, bytes_of};

const NAME: &str = "WebP";
/// The longest side that the format allows.
pub const SIDE_MAX: u32 = 16_383;

/// Decodes a still, or the first frame of an animation.
pub fn decode(bytes: &[u8], info: &Info) -> Result<Picture, CodecError> {
    let features = features(bytes)?;
    // The still image decoder rejects animations, even those with one frame.
    if features.has_animation != 0 {
        return super::first_frame(|each| decode_frames(bytes, info, 1, each));
    }
    let side = |side: c_int| u32::try_from(side).unwrap_or(0);
    let (width, height, has_alpha) = (side(features.width), side(features.height), features.has_alpha != 0);
    if (width, height) != (info.width, info.height) {
        return Err(CodecError::decode(NAME, "the canvas and the image differ in size"));
    }
    let samples = if has_alpha { Samples::Rgba } else { Samples::Rgb };
    let len = bytes_of(width, height, samples).ok_or_else(|| CodecError::decode(NAME, "the image is too large"))?;
    let mut pixels = vec![0; len];
    let stride = (width as usize * samples.bytes()) as c_int;
    let decode = if has_alpha {
        raw::WebPDecodeRGBAInto
    } else {
        raw::WebPDecodeRGBInto
    };
    // SAFETY: both slices outlive the call. The library gets their lengths, and rejects an image that does not fit.
    let done = unsafe { decode(bytes.as_ptr(), bytes.len(), pixels.as_mut_ptr(), len, stride) };
    if done.is_null() {
        return Err(CodecError::decode(NAME, "the file is corrupt or truncated"));
    }
    Picture::new(width, height, samples, pixels).ok_or_else(|| CodecError::decode(NAME, "the image is empty"))
}

fn features(bytes: &[u8]) -> Result<raw::WebPBitstreamFeatures, CodecError> {
    let mut features = MaybeUninit::<raw::WebPBitstreamFeatures>::zeroed();
    // SAFETY: all zeros is valid for this struct of numbers. The library fills it from the given slice.
    let (status, features) = unsafe {
        let status = raw::WebPGetFeatures(bytes.as_ptr(), bytes.len(), features.as_mut_ptr());
        (status, features.assume_init())
    };
    if status != raw::VP8StatusCode::VP8_STATUS_OK {
        return Err(CodecError::decode(NAME, "the header is corrupt"));
    }
    Ok(features)
}

/// Ends a truncated file after its last complete chunk, so that an animation keeps its complete frames.
fn without_partial_chunk(bytes: &[u8]) -> Cow<'_, [u8]> {
    // The file and each chunk start with a name and a length, and chunks are padded to an even length.
    let end_of = |start: usize| {
        Some(start + 8 + (u32::from_le_bytes(*bytes.get(start + 4..)?.first_chunk()?) as usize).next_multiple_of(2))
    };
    if bytes.len() < 12 || end_of(0).is_some_and(|end| end <= bytes.len()) {
        return bytes.into();
    }
    let mut len = 12;
    while let Some(end) = end_of(len).filter(|end| *end <= bytes.len()) {
        len = end;
    }
    [b"RIFF", &(len as u32 - 8).to_le_bytes()[..], &bytes[8..len]].concat().into()
}

/// An animation decoder, freed when dropped.
struct Frames(*mut raw::WebPAnimDecoder);

impl Drop for Frames {
    fn drop(&mut self) {
        // SAFETY: the library created the decoder, and it is freed only once.
        unsafe { raw::WebPAnimDecoderDelete(self.0) }
    }
}

/// Decodes up to `frames_max` frames and passes each to `each`, composed on the full canvas. Returns how many times the animation
/// plays (0: indefinitely).
pub fn decode_frames<E: From<CodecError>>(
    bytes: &[u8],
    info: &Info,
    frames_max: u32,
    mut each: impl FnMut(Frame) -> Result<(), E>,
) -> Result<u32, E> {
    let corrupt = || CodecError::decode(NAME, "the animation is corrupt");
    let bytes = without_partial_chunk(bytes);
    let data = raw::WebPData {
        bytes: bytes.as_ptr(),
        size: bytes.len(),
    };
    let mut options = MaybeUninit::<raw::WebPAnimDecoderOptions>::zeroed();
    // SAFETY: all zeros is a valid value, and the library sets its defaults. `data` points to a slice that outlives the decoder.
    let frames = unsafe {
        if raw::WebPAnimDecoderOptionsInit(options.as_mut_ptr()) == 0 {
            return Err(corrupt().into());
        }
        let mut options = options.assume_init();
        options.color_mode = raw::WEBP_CSP_MODE::MODE_RGBA;
        options.use_threads = 0;
        Frames(raw::WebPAnimDecoderNew(&data, &options))
    };
    if frames.0.is_null() {
        return Err(corrupt().into());
    }
    let mut canvas = raw::WebPAnimInfo::default();
    // SAFETY: the decoder is valid, and the library only fills the struct.
    if unsafe { raw::WebPAnimDecoderGetInfo(frames.0, &mut canvas) } == 0 {
        return Err(corrupt().into());
    }
    if (canvas.canvas_width, canvas.canvas_height) != (info.width, info.height) {
        return Err(corrupt().into());
    }
    let len = bytes_of(info.width, info.height, Samples::Rgba).ok_or_else(corrupt)?;
    let mut before = 0;
    for _ in 0..frames_max.min(canvas.frame_count) {
        let (mut pixels, mut until) = (std::ptr::null_mut(), 0);
        // SAFETY: the decoder is valid. On success, `pixels` points to its canvas, whose `len` bytes are valid until the next
        // call.
        let pixels = unsafe {
            if raw::WebPAnimDecoderGetNext(frames.0, &mut pixels, &mut until) == 0 || pixels.is_null() {
                return Err(corrupt().into());
            }
            std::slice::from_raw_parts(pixels, len).to_vec()
        };
        let picture = Picture::new(info.width, info.height, Samples::Rgba, pixels).ok_or_else(corrupt)?;
        let delay_ms = u32::try_from(until - before).unwrap_or(0);
        before = until;
        each(Frame { picture, delay_ms })?;
    }
    Ok(canvas.loop_count)
}

/// WebP encoder settings.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub quality: u8,
    /// From 0 (fastest) to 6 (smallest file).
    pub method: u8,
    pub lossless: bool,
}

impl Settings {
    fn to_raw(self) -> Result<raw::WebPConfig, CodecError> {
        let mut config = raw::WebPConfig::new().map_err(|()| CodecError::encode(NAME, "incompatible libwebp version"))?;
        config.quality = f32::from(self.quality.min(100));
        config.method = c_int::from(self.method.min(6));
        config.lossless = c_int::from(self.lossless);
        config.thread_level = 0;
        Ok(config)
    }
}

/// A libwebp picture, freed when dropped.
struct Source(raw::WebPPicture);

impl Source {
    fn new(picture: &Picture, is_lossless: bool) -> Result<Source, CodecError> {
        let to_error = || CodecError::encode(NAME, "out of memory");
        if picture.width().max(picture.height()) > SIDE_MAX {
            return Err(CodecError::encode(NAME, format!("a side is longer than {SIDE_MAX}")));
        }
        let mut source = Source(raw::WebPPicture::new().map_err(|()| to_error())?);
        source.0.width = picture.width() as c_int;
        source.0.height = picture.height() as c_int;
        source.0.use_argb = c_int::from(is_lossless);
        let import = match picture.samples() {
            Samples::Rgb => raw::WebPPictureImportRGB,
            Samples::Rgba => raw::WebPPictureImportRGBA,
            Samples::Cmyk => return Err(CodecError::encode(NAME, "expected RGB pixels")),
        };
        // SAFETY: the source has `height` rows of the given stride, which the library copies into its own memory.
        let done = unsafe { import(&mut source.0, picture.pixels().as_ptr(), picture.stride() as c_int) };
        if done == 0 { Err(to_error()) } else { Ok(source) }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        // SAFETY: the library initialised the picture, and it is freed only once.
        unsafe { raw::WebPPictureFree(&mut self.0) }
    }
}

/// A buffer that the library writes to, freed when dropped.
struct Sink(raw::WebPMemoryWriter);

impl Drop for Sink {
    fn drop(&mut self) {
        // SAFETY: the library initialised the writer, and it is freed only once.
        unsafe { raw::WebPMemoryWriterClear(&mut self.0) }
    }
}

/// Encodes a still image.
pub fn encode(picture: &Picture, settings: Settings, meta: Meta<'_>) -> Result<Vec<u8>, CodecError> {
    let config = settings.to_raw()?;
    let mut source = Source::new(picture, settings.lossless)?;
    let mut sink = MaybeUninit::<raw::WebPMemoryWriter>::zeroed();
    // SAFETY: all zeros is a valid value, and the library initialises it.
    let mut sink = unsafe {
        raw::WebPMemoryWriterInit(sink.as_mut_ptr());
        Sink(sink.assume_init())
    };
    source.0.writer = Some(raw::WebPMemoryWrite);
    source.0.custom_ptr = (&raw mut sink.0).cast();
    // SAFETY: the configuration and picture are valid. The writer's target outlives the call, and nothing else uses it meanwhile.
    if unsafe { raw::WebPEncode(&config, &mut source.0) } == 0 {
        return Err(CodecError::encode(NAME, format!("{:?}", source.0.error_code)));
    }
    // SAFETY: the writer holds `size` bytes at `mem`.
    let webp = unsafe { std::slice::from_raw_parts(sink.0.mem, sink.0.size) };
    let has_alpha = picture.samples() == Samples::Rgba;
    Ok(with_meta(webp, picture.width(), picture.height(), has_alpha, meta))
}

/// An animation encoder, freed when dropped.
struct Animation(*mut raw::WebPAnimEncoder);

impl Drop for Animation {
    fn drop(&mut self) {
        // SAFETY: the library created the encoder, and it is freed only once.
        unsafe { raw::WebPAnimEncoderDelete(self.0) }
    }
}

/// Encodes frames of equal size, which play `loops` times (0: indefinitely).
pub fn encode_frames(frames: &[Frame], loops: u32, settings: Settings) -> Result<Vec<u8>, CodecError> {
    let to_error = || CodecError::encode(NAME, "the frames cannot be assembled");
    let first = frames.first().ok_or_else(to_error)?;
    let config = settings.to_raw()?;
    let mut options = MaybeUninit::<raw::WebPAnimEncoderOptions>::zeroed();
    // SAFETY: all zeros is a valid value, and the library sets its defaults. The ABI version is that of the bindings.
    let animation = unsafe {
        let version = raw::WEBP_MUX_ABI_VERSION as c_int;
        if raw::WebPAnimEncoderOptionsInitInternal(options.as_mut_ptr(), version) == 0 {
            return Err(to_error());
        }
        let mut options = options.assume_init();
        options.anim_params.loop_count = loops.min(65_535) as c_int;
        options.allow_mixed = 1;
        let (width, height) = (first.picture.width() as c_int, first.picture.height() as c_int);
        Animation(raw::WebPAnimEncoderNewInternal(width, height, &options, version))
    };
    if animation.0.is_null() {
        return Err(to_error());
    }
    let mut at = 0i64;
    for frame in frames {
        let mut source = Source::new(&frame.picture, true)?;
        // SAFETY: encoder, picture and config are valid; the picture is copied.
        if unsafe { raw::WebPAnimEncoderAdd(animation.0, &mut source.0, at as c_int, &config) } == 0 {
            return Err(to_error());
        }
        at = (at + i64::from(frame.delay_ms)).min(i64::from(c_int::MAX));
    }
    let mut data = raw::WebPData::default();
    // SAFETY: a null frame ends the animation; then the result is assembled into `data`, which is copied and freed.
    unsafe {
        let is_ended = raw::WebPAnimEncoderAdd(animation.0, std::ptr::null_mut(), at as c_int, std::ptr::null()) != 0;
        if !is_ended || raw::WebPAnimEncoderAssemble(animation.0, &mut data) == 0 || data.bytes.is_null() {
            return Err(to_error());
        }
        let webp = std::slice::from_raw_parts(data.bytes, data.size).to_vec();
        raw::WebPDataClear(&mut data);
        Ok(webp)
    }
}

/// Converts the encoder's output to the extended file format if there is metadata to add.
fn with_meta(webp: &[u8], width: u32, height: u32, has_alpha: bool, meta: Meta<'_>) -> Vec<u8> {
    if meta.icc.is_none() && meta.exif.is_none() && meta.xmp.is_none() {
        return webp.to_vec();
    }
    let chunks = webp.get(12..).unwrap_or_default();
    // For a lossy image with alpha, the encoder has already written a VP8X chunk.
    let chunks = if chunks.starts_with(b"VP8X") {
        chunks.get(18..).unwrap_or_default()
    } else {
        chunks
    };
    let [icc, exif, xmp] = [meta.icc, meta.exif, meta.xmp].map(|part| u8::from(part.is_some()));
    let flags = icc << 5 | u8::from(has_alpha) << 4 | exif << 3 | xmp << 2;
    let mut body = b"WEBP".to_vec();
    let mut extended = vec![flags, 0, 0, 0];
    extended.extend_from_slice(&(width - 1).to_le_bytes()[..3]);
    extended.extend_from_slice(&(height - 1).to_le_bytes()[..3]);
    chunk(&mut body, b"VP8X", &extended);
    if let Some(icc) = meta.icc {
        chunk(&mut body, b"ICCP", icc);
    }
    body.extend_from_slice(chunks);
    if let Some(exif) = meta.exif {
        chunk(&mut body, b"EXIF", exif);
    }
    if let Some(xmp) = meta.xmp {
        chunk(&mut body, b"XMP ", xmp);
    }
    let mut out = b"RIFF".to_vec();
    out.extend((body.len() as u32).to_le_bytes());
    out.extend(body);
    out
}

fn chunk(out: &mut Vec<u8>, name: &[u8; 4], body: &[u8]) {
    out.extend_from_slice(name);
    out.extend((body.len() as u32).to_le_bytes());
    out.extend_from_slice(body);
    if body.len() % 2 == 1 {
        out.push(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exif;
    use crate::header;

    const SETTINGS: Settings = Settings {
        quality: 80,
        method: 4,
        lossless: false,
    };

    fn plain(color: [u8; 4]) -> Picture {
        Picture::filled(21, 13, &color)
    }

    #[test]
    fn still_images_round_trip_with_metadata() {
        for lossless in [false, true] {
            for color in [[200, 100, 50, 255], [200, 100, 50, 128]] {
                let exif = exif::sample(3, "me");
                let meta = Meta {
                    icc: Some(b"odd"),
                    exif: Some(&exif),
                    ..Meta::default()
                };
                let file = encode(&plain(color), Settings { lossless, ..SETTINGS }, meta).expect("encodes");
                let info = header::read(&file, 1).expect("valid");
                assert_eq!((info.width, info.height, info.orientation), (21, 13, 3));
                assert_eq!(info.icc.as_deref(), Some(&b"odd"[..]));
                let picture = decode(&file, &info).expect("decodes").to_rgba();
                assert!(
                    picture
                        .pixel(10, 6)
                        .iter()
                        .zip(color)
                        .all(|(sample, expected)| sample.abs_diff(expected) < 6)
                );
                assert!(decode(&file[..file.len() / 2], &info).is_err());
            }
        }
    }

    #[test]
    fn animations_round_trip() {
        let frames: Vec<Frame> = [([255, 0, 0, 255], 40), ([0, 255, 0, 255], 80), ([0, 0, 255, 0], 120)]
            .map(|(color, delay_ms)| Frame {
                picture: plain(color),
                delay_ms,
            })
            .into();
        let file = encode_frames(&frames, 3, SETTINGS).expect("encodes");
        let info = header::read(&file, 10).expect("valid");
        assert_eq!((info.frames, info.width), (3, 21));
        let mut read = Vec::new();
        let loops = decode_frames::<CodecError>(&file, &info, 10, |frame| {
            read.push(frame);
            Ok(())
        });
        assert_eq!(loops.expect("decodes"), 3);
        assert_eq!(read.iter().map(|frame| frame.delay_ms).collect::<Vec<_>>(), [40, 80, 120]);
        assert!(read[1].picture.pixel(5, 5)[1] > 200);
        assert_eq!(read[2].picture.pixel(5, 5)[3], 0);
        assert!(decode(&file, &info).expect("has a first frame").pixel(5, 5)[0] > 200);
    }

    #[test]
    fn single_frame_animation_decodes_as_a_still() {
        let settings = Settings {
            lossless: true,
            ..SETTINGS
        };
        let still = encode(&plain([9, 8, 7, 255]), settings, Meta::default()).expect("encodes");
        let mut body = b"WEBP".to_vec();
        chunk(&mut body, b"VP8X", &[2, 0, 0, 0, 20, 0, 0, 12, 0, 0]);
        chunk(&mut body, b"ANIM", &[0; 6]);
        let frame = [&[0, 0, 0, 0, 0, 0, 20, 0, 0, 12, 0, 0, 40, 0, 0, 0], &still[12..]].concat();
        chunk(&mut body, b"ANMF", &frame);
        let file = [b"RIFF", &(body.len() as u32).to_le_bytes()[..], &body].concat();
        let info = header::read(&file, 10).expect("valid");
        assert_eq!((info.frames, info.width, info.height, info.pixel_bytes), (1, 21, 13, 20));
        assert_eq!(decode(&file, &info).expect("decodes").pixel(5, 5)[..3], [9, 8, 7]);
    }
}
