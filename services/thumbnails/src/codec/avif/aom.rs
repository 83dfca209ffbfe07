//! Encodes and decodes single AV1 frames with libaom.
#![allow(unsafe_code)] // bindings to C; each block has its reason

use std::ffi::{CStr, c_int, c_uint};
use std::mem::MaybeUninit;

use libaom_sys as raw;

use super::{NAME, Planes, Settings};
use crate::codec::CodecError;
use crate::codec::heif::Cicp;

/// A decoded frame with 8 to 12 bits per sample.
pub struct Decoded {
    pub depth: u32,
    pub cicp: Cicp,
    pub is_grey: bool,
    image: raw::aom_image_t,
    /// Owns the planes of `image`.
    _decoder: Codec,
}

impl Decoded {
    /// Returns how many pixels share one sample of a plane, horizontally and vertically.
    pub fn subsampling(&self, plane: usize) -> (usize, usize) {
        if plane == 0 {
            (1, 1)
        } else {
            (1 << self.image.x_chroma_shift, 1 << self.image.y_chroma_shift)
        }
    }

    /// Returns true if each sample has two bytes, in native byte order.
    pub fn has_wide_samples(&self) -> bool {
        self.image.fmt & raw::AOM_IMG_FMT_HIGHBITDEPTH != 0
    }

    /// Returns a row of a plane. A greyscale frame has only plane 0.
    pub fn row(&self, plane: usize, y: usize) -> &[u8] {
        let (step_x, step_y) = self.subsampling(plane);
        let len = (self.image.d_w as usize).div_ceil(step_x) << usize::from(self.has_wide_samples());
        let (start, stride) = (
            self.image.planes[plane],
            usize::try_from(self.image.stride[plane]).unwrap_or(0),
        );
        assert!(
            !start.is_null() && stride >= len && y < (self.image.d_h as usize).div_ceil(step_y),
            "plane {plane} has no row {y}"
        );
        // SAFETY: as asserted, the row is inside the plane. The plane lives until the decoder is used again, which it never is.
        unsafe { std::slice::from_raw_parts(start.add(y * stride), len) }
    }
}

/// An encoder or decoder, freed when dropped.
struct Codec(Box<raw::aom_codec_ctx_t>);

impl Codec {
    fn last_error(&mut self) -> String {
        // SAFETY: the context is valid. The library returns a NUL-terminated string that lives as long as the context.
        let text = unsafe { CStr::from_ptr(raw::aom_codec_error(&*self.0)) };
        text.to_string_lossy().into_owned()
    }

    fn control(&mut self, control: c_uint, value: c_int) -> Result<(), CodecError> {
        // SAFETY: the context is valid, and every control that we use takes one `int`-sized argument.
        let status = unsafe { raw::aom_codec_control(&mut *self.0, control as c_int, value) };
        match status {
            raw::AOM_CODEC_OK => Ok(()),
            _ => Err(CodecError::encode(NAME, format!("control {control}: {}", self.last_error()))),
        }
    }

    /// Appends the encoder's pending output to `out`.
    fn drain(&mut self, out: &mut Vec<u8>) {
        let mut iter = std::ptr::null();
        loop {
            // SAFETY: the context is valid; a packet lives until the next call, and is copied before it.
            unsafe {
                let packet = raw::aom_codec_get_cx_data(&mut *self.0, &mut iter);
                let Some(packet) = packet.as_ref() else { return };
                if packet.kind == raw::AOM_CODEC_CX_FRAME_PKT {
                    let frame = &packet.data.frame;
                    out.extend_from_slice(std::slice::from_raw_parts(frame.buf.cast::<u8>(), frame.sz));
                }
            }
        }
    }
}

impl Drop for Codec {
    fn drop(&mut self) {
        // SAFETY: the context is initialised, and is destroyed only once.
        unsafe { raw::aom_codec_destroy(&mut *self.0) };
    }
}

fn encoder(planes: &Planes, quantizer: u8) -> Result<Codec, CodecError> {
    let rejected = || CodecError::encode(NAME, "the encoder rejected its settings");
    let mut config = MaybeUninit::<raw::aom_codec_enc_cfg_t>::zeroed();
    let mut context = Box::new(MaybeUninit::<raw::aom_codec_ctx_t>::zeroed());
    // SAFETY: both structs hold only numbers and pointers, so all zeros is a valid value. The library fills the configuration
    // before we change its fields. It also initialises the context, which is boxed and never moves. The ABI version is that of
    // the bindings.
    unsafe {
        let interface = raw::aom_codec_av1_cx();
        if raw::aom_codec_enc_config_default(interface, config.as_mut_ptr(), raw::AOM_USAGE_ALL_INTRA) != raw::AOM_CODEC_OK {
            return Err(rejected());
        }
        let mut config = config.assume_init();
        (config.g_w, config.g_h) = (planes.width, planes.height);
        config.g_limit = 1;
        config.g_lag_in_frames = 0;
        config.g_threads = 1;
        config.g_bit_depth = raw::AOM_BITS_8;
        config.g_input_bit_depth = 8;
        config.rc_end_usage = raw::AOM_Q;
        config.rc_min_quantizer = u32::from(quantizer.saturating_sub(8));
        config.rc_max_quantizer = u32::from(quantizer.saturating_add(8).min(63));
        config.monochrome = c_uint::from(planes.is_grey);
        let version = raw::AOM_ENCODER_ABI_VERSION as c_int;
        if raw::aom_codec_enc_init_ver(context.as_mut_ptr(), interface, &config, 0, version) != raw::AOM_CODEC_OK {
            return Err(rejected());
        }
        Ok(Codec(Box::from_raw(Box::into_raw(context).cast())))
    }
}

/// Encodes one picture.
pub fn encode(planes: &mut Planes, settings: Settings) -> Result<Vec<u8>, CodecError> {
    // From 0 (best) to 63.
    let quantizer = ((100 - u32::from(settings.quality.min(100))) * 63 / 100) as u8;
    let (luma, color) = planes.lens();
    // The library always reads three planes, but ignores the chroma values of a greyscale image.
    planes.samples.resize(luma + 2 * color, 128);
    let mut codec = encoder(planes, quantizer)?;
    codec.control(raw::AOME_SET_CPUUSED, c_int::from(settings.speed.min(9)))?;
    codec.control(raw::AOME_SET_CQ_LEVEL, c_int::from(quantizer))?;
    codec.control(raw::AV1E_SET_COLOR_RANGE, raw::AOM_CR_FULL_RANGE as c_int)?;
    // With quantization matrices and sharper edges, `bench.py` measures similar SSIM to sharp's at a smaller file size.
    codec.control(raw::AOME_SET_TUNING, raw::AOM_TUNE_SSIM as c_int)?;
    codec.control(raw::AOME_SET_SHARPNESS, 1)?;
    codec.control(raw::AV1E_SET_ENABLE_QM, 1)?;
    // sRGB primaries and transfer with the BT.601 matrix, as in most files.
    codec.control(raw::AV1E_SET_COLOR_PRIMARIES, 1)?;
    codec.control(raw::AV1E_SET_TRANSFER_CHARACTERISTICS, 13)?;
    codec.control(raw::AV1E_SET_MATRIX_COEFFICIENTS, raw::AOM_CICP_MC_BT_601 as c_int)?;
    let mut image = MaybeUninit::<raw::aom_image_t>::zeroed();
    // SAFETY: all zeros is a valid image, which the library initialises around the buffer. The planes and strides are then set to
    // our layout, for which the buffer was resized above. The buffer outlives the call.
    let status = unsafe {
        let start = planes.samples.as_mut_ptr();
        if raw::aom_img_wrap(
            image.as_mut_ptr(),
            raw::AOM_IMG_FMT_I420,
            planes.width,
            planes.height,
            1,
            start,
        )
        .is_null()
        {
            return Err(CodecError::encode(NAME, "unsupported image size"));
        }
        let mut image = image.assume_init();
        image.planes = [start, start.add(luma), start.add(luma + color)];
        let half = planes.chroma_size().0 as c_int;
        image.stride = [planes.width as c_int, half, half];
        image.monochrome = c_int::from(planes.is_grey);
        image.range = raw::AOM_CR_FULL_RANGE;
        raw::aom_codec_encode(&mut *codec.0, &image, 0, 1, 0)
    };
    if status != raw::AOM_CODEC_OK {
        return Err(CodecError::encode(NAME, codec.last_error()));
    }
    let mut out = Vec::new();
    codec.drain(&mut out);
    // SAFETY: a null image flushes the encoder. The call discards any output that was not drained before it.
    unsafe { raw::aom_codec_encode(&mut *codec.0, std::ptr::null(), 0, 1, 0) };
    codec.drain(&mut out);
    if out.is_empty() {
        Err(CodecError::encode(NAME, "the encoder produced no output"))
    } else {
        Ok(out)
    }
}

/// Decodes the first frame. Its size must match the size that the container declares.
pub fn decode(bytes: &[u8], width: u32, height: u32) -> Result<Decoded, CodecError> {
    let to_error = |reason: &str| CodecError::decode(NAME, reason);
    let mut stream = MaybeUninit::<raw::aom_codec_stream_info_t>::zeroed();
    let mut context = Box::new(MaybeUninit::<raw::aom_codec_ctx_t>::zeroed());
    let config = raw::aom_codec_dec_cfg {
        threads: 1,
        w: 0,
        h: 0,
        allow_lowbitdepth: 1,
    };
    // SAFETY: all zeros is valid for both structs. The library reads only the given slice and initialises the boxed context.
    let mut codec = unsafe {
        let interface = raw::aom_codec_av1_dx();
        let status = raw::aom_codec_peek_stream_info(interface, bytes.as_ptr(), bytes.len(), stream.as_mut_ptr());
        let stream = stream.assume_init();
        // A still image has one sequence header, which bounds the size of all frames. The limits were checked against the
        // declared size, so nothing larger may be decoded.
        if !is_still(bytes) {
            return Err(to_error("the image has more than one frame"));
        }
        if status != raw::AOM_CODEC_OK || (stream.w, stream.h) != (width, height) {
            return Err(to_error("the header and the image differ in size"));
        }
        let version = raw::AOM_DECODER_ABI_VERSION as c_int;
        if raw::aom_codec_dec_init_ver(context.as_mut_ptr(), interface, &config, 0, version) != raw::AOM_CODEC_OK {
            return Err(to_error("the decoder failed to initialize"));
        }
        Codec(Box::from_raw(Box::into_raw(context).cast()))
    };
    // SAFETY: the slice outlives the call.
    if unsafe { raw::aom_codec_decode(&mut *codec.0, bytes.as_ptr(), bytes.len(), std::ptr::null_mut()) } != raw::AOM_CODEC_OK {
        return Err(CodecError::decode(NAME, codec.last_error()));
    }
    let mut iter = std::ptr::null();
    // SAFETY: the context is valid; the picture lives as long as no other call is made.
    let image = unsafe { raw::aom_codec_get_frame(&mut *codec.0, &mut iter).as_ref() };
    let image = image.ok_or_else(|| to_error("the image has no frame"))?;
    if (image.d_w, image.d_h) != (width, height) {
        return Err(to_error("the header and the image differ in size"));
    }
    Ok(Decoded {
        depth: image.bit_depth,
        cicp: Cicp {
            primaries: image.cp,
            transfer: image.tc,
            matrix: image.mc,
            is_full_range: image.range == raw::AOM_CR_FULL_RANGE,
        },
        is_grey: image.monochrome != 0,
        image: *image,
        _decoder: codec,
    })
}

/// The limit on frames in a still image, which may have several layers.
const LAYERS_MAX: usize = 4;

/// Returns true if the OBUs of an AV1 stream (AV1 specification, 5.3) form a still image: one sequence header, possibly repeated,
/// and a few frames. The decoder would otherwise decode every frame of the stream.
fn is_still(mut bytes: &[u8]) -> bool {
    let (mut sequence, mut frames) = (None, 0);
    while let Some((&head, rest)) = bytes.split_first() {
        let (kind, has_extension, has_size) = (head >> 3 & 15, head & 4 != 0, head & 2 != 0);
        let rest = rest.get(usize::from(has_extension)..).unwrap_or_default();
        let unit = if has_size {
            leb128(rest).and_then(|(size, rest)| rest.split_at_checked(size))
        } else {
            Some((rest, &rest[rest.len()..]))
        };
        let Some((unit, next)) = unit else { return false };
        match kind {
            1 if *sequence.get_or_insert(unit) != unit => return false,
            // A frame, or the header of one whose tiles follow.
            3 | 6 => frames += 1,
            _ => {}
        }
        bytes = next;
    }
    frames <= LAYERS_MAX
}

/// Reads a LEB128 integer and returns it with the remaining bytes.
fn leb128(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let len = bytes.iter().take(8).position(|byte| byte & 0x80 == 0)? + 1;
    let (groups, rest) = bytes.split_at_checked(len)?;
    let number = groups
        .iter()
        .rev()
        .fold(0u64, |number, group| number << 7 | u64::from(group & 0x7f));
    Some((usize::try_from(number).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn still_image_has_one_sequence_header_and_few_frames() {
        // Each OBU is a header (type and has-size flag), a size and a payload.
        let (delimiter, sequence, other, frame) = (&[0x12, 0][..], &[0x0a, 1, 7][..], &[0x0a, 1, 8][..], &[0x32, 2, 1, 1][..]);
        for (units, expected) in [
            (&[delimiter, sequence, frame][..], true),
            (&[sequence, frame, sequence, frame], true),
            (&[sequence, frame, other, frame], false),
            (&[sequence, frame, frame, frame, frame, frame], false),
            // An OBU without a size extends to the end of the stream.
            (&[sequence, &[0x30, 1, 2, 3]], true),
            (&[sequence, &[0x32, 200, 1, 1]], false),
        ] {
            assert_eq!(is_still(&units.concat()), expected, "{units:?}");
        }
    }
}
