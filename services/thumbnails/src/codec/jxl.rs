//! JPEG XL: jxl-oxide decodes the first frame, and zune-jpegxl encodes losslessly.

use jxl_bitstream::Bitstream;
use jxl_oxide::{AllocTracker, EnumColourEncoding, HdrType, ImageHeader, InitializeResult, JxlImage, RenderingIntent};
use jxl_oxide_common::Bundle as _;
use zune_core::bit_depth::BitDepth;
use zune_core::colorspace::ColorSpace as ZuneColorSpace;
use zune_core::options::EncoderOptions;

use super::channels::{Alpha, Channels, Model};
use super::{CodecError, heif};
use crate::bytes::Reader;
use crate::exif;
use crate::header::{Info, META_MAX};
use crate::limits::decoded_bytes;
use crate::ops::color::{ColorSpace, ToneMapper, Transfer};
use crate::picture::{Picture, Samples};

const NAME: &str = "JPEG XL";
/// The signature of a bare codestream.
pub const CODESTREAM: &[u8] = b"\xff\x0a";
/// The signature of a codestream in boxes.
pub const CONTAINER: &[u8] = b"\0\0\0\x0cJXL \r\n\x87\n";
/// The image header is parsed from this many bytes.
const HEADER_MAX: usize = 16 << 10;
/// The number of layers that a frame may be composed of.
const LAYERS_MAX: usize = 64;
/// The H.273 code point of the primaries in which HDR is rendered.
const BT2020: u32 = 9;
/// Encoders declare this peak luminance for PQ when they do not know the real one.
const UNKNOWN_PEAK_NITS: f32 = 10_000.0;
/// The decoder's tables and group buffers, expressed in pixels.
const OVERHEAD_PIXELS: u64 = 512 << 10;

/// The parts of the codestream. The decoder does not get the other boxes, because it would decompress them without a limit.
fn codestream(bytes: &[u8]) -> Vec<&[u8]> {
    if bytes.starts_with(CODESTREAM) {
        return vec![bytes];
    }
    let parts = heif::boxes(bytes).filter_map(|(kind, content)| match &kind {
        b"jxlc" => Some(content),
        b"jxlp" => content.get(4..),
        _ => None,
    });
    parts.collect()
}

/// Fills in the header. The decoder applies the orientation, so the size is that of the upright image.
pub fn describe(bytes: &[u8], info: &mut Info) -> Option<()> {
    let start: Vec<u8> = codestream(bytes).into_iter().flatten().copied().take(HEADER_MAX).collect();
    let mut bits = Bitstream::new(&start);
    let header = ImageHeader::parse(&mut bits, ()).ok()?;
    // The compressed profile follows, and starts with its size.
    if header.metadata.colour_encoding.want_icc() && bits.read_u64().ok()? > META_MAX as u64 {
        return None;
    }
    (info.width, info.height) = (header.width_with_orientation(), header.height_with_orientation());
    info.alpha = header.metadata.alpha().is_some();
    // Two floating-point copies of each channel, and the 8-bit result.
    info.pixel_bytes = u8::try_from(10 * (3 + header.metadata.ec_info.len())).ok()?;
    info.hidden_pixels = OVERHEAD_PIXELS;
    for (kind, content) in heif::boxes(bytes).filter(|(_, content)| content.len() <= META_MAX) {
        match &kind {
            b"Exif" => {
                let offset = Reader::new(content).u32();
                info.exif = offset
                    .and_then(|offset| content.get(4 + offset as usize..))
                    .map(exif::upright);
            }
            b"xml " => info.xmp = Some(content.to_vec()),
            _ => (),
        }
    }
    Some(())
}

/// Returns an upper bound on the memory for the layers of the first frame, which the header does not reveal.
pub fn layer_bytes(bytes: &[u8], info: &Info) -> Result<u64, CodecError> {
    let image = load_first_frame(&codestream(bytes).concat(), decoded_bytes(info, 8) as usize + bytes.len());
    let image = image.map_err(|error| CodecError::decode(NAME, error))?;
    let layers = image.frame_by_keyframe(0).map_or(0, |frame| frame.index());
    // The decoder keeps each layer and the canvas that it was blended onto, with four bytes per sample.
    let pixel_bytes = 4 * (3 + image.image_header().metadata.ec_info.len() as u64);
    let pixels = (0..layers).filter_map(|index| image.frame(index)).map(|layer| {
        let header = layer.header();
        let canvas = if header.frame_type.is_normal_frame() {
            info.pixels()
        } else {
            0
        };
        u64::from(header.color_sample_width()) * u64::from(header.color_sample_height()) + canvas
    });
    Ok(pixels.fold(0, u64::saturating_add).saturating_mul(pixel_bytes))
}

/// Decodes the first frame. It fails if that needs more memory than the estimate from the header plus `layer_bytes`.
pub fn decode(bytes: &[u8], info: &Info, layer_bytes: u64) -> Result<Picture, CodecError> {
    let channels = render(bytes, info, decoded_bytes(info, 8) + layer_bytes).map_err(|error| CodecError::decode(NAME, error))?;
    channels
        .into_picture()
        .ok_or_else(|| CodecError::decode(NAME, "the frame does not match the header"))
}

fn render(bytes: &[u8], info: &Info, memory: u64) -> jxl_oxide::Result<Channels> {
    let mut image = load_first_frame(&codestream(bytes).concat(), memory as usize + bytes.len())?;
    let metadata = &image.image_header().metadata;
    let alpha = match metadata.ec_info.iter().find_map(|channel| channel.alpha_associated()) {
        None => Alpha::None,
        Some(false) => Alpha::Straight,
        Some(true) => Alpha::Premultiplied,
    };
    // Lossy files store absolute colours, and their profile only describes the original.
    let icc = image.original_icc().filter(|_| !metadata.xyb_encoded).map(Into::into);
    let tone_mapper = if icc.is_none() { request_colors(&mut image) } else { None };
    let frame = image.render_frame(0)?;
    let mut stream = frame.stream();
    let model = match stream.channels() as usize - alpha.channels() {
        1 => Model::Grey,
        3 => Model::Rgb,
        _ => Model::InvertedCmyk,
    };
    let mut samples = vec![0u8; info.pixels() as usize * stream.channels() as usize];
    if let Some(mapper) = tone_mapper {
        let channels = stream.channels() as usize;
        let mut floats = vec![0f32; stream.width() as usize * channels];
        for row in samples.chunks_exact_mut(floats.len()) {
            stream.write_to_buffer(&mut floats);
            for (to, from) in row.chunks_exact_mut(channels).zip(floats.chunks_exact(channels)) {
                to[channels - 1] = (from[channels - 1] * 255.0 + 0.5) as u8;
                to[..3].copy_from_slice(&mapper.map([from[0], from[1], from[2]]));
            }
        }
    } else {
        stream.write_to_buffer(&mut samples);
    }
    Ok(Channels {
        size: (stream.width(), stream.height()),
        model,
        alpha,
        samples,
        icc,
    })
}

/// Makes the decoder render sRGB, or for a colour HDR image, BT.2100. In that case, returns the mapper to sRGB.
fn request_colors(image: &mut JxlImage) -> Option<ToneMapper> {
    let (metadata, intent) = (&image.image_header().metadata, RenderingIntent::Relative);
    let peak_nits = Some(metadata.tone_mapping.intensity_target).filter(|nits| *nits < UNKNOWN_PEAK_NITS);
    let (encoding, transfer) = match image.hdr_type() {
        _ if metadata.grayscale() => (EnumColourEncoding::gray_srgb(intent), Transfer::Srgb),
        Some(HdrType::Pq) => (EnumColourEncoding::bt2100_pq(intent), Transfer::Pq),
        Some(HdrType::Hlg) => (EnumColourEncoding::bt2100_hlg(intent), Transfer::Hlg),
        None => (EnumColourEncoding::srgb(intent), Transfer::Srgb),
    };
    image.request_color_encoding(encoding);
    let mut space = ColorSpace::new(BT2020, transfer);
    space.peak_nits = peak_nits;
    space.tone_mapper()
}

/// Feeds the decoder in small steps, so that it stops at the first frame of an animation.
fn load_first_frame(mut rest: &[u8], memory: usize) -> jxl_oxide::Result<JxlImage> {
    const STEP: usize = 4 << 10;
    let mut next = |len: usize| {
        let part = rest.split_off(..len.min(rest.len()));
        part.filter(|part| !part.is_empty()).ok_or("the file is truncated")
    };
    let mut pending = JxlImage::builder()
        .alloc_tracker(AllocTracker::with_limit(memory))
        .build_uninit();
    let mut step = STEP;
    let mut image = loop {
        pending.feed_bytes(next(step)?)?;
        match pending.try_init()? {
            InitializeResult::Initialized(image) => break image,
            // Each attempt parses the profile from its start.
            InitializeResult::NeedMoreData(same) => (pending, step) = (same, step * 2),
        }
    };
    while image.num_loaded_keyframes() == 0 && image.num_loaded_frames() < LAYERS_MAX {
        image.feed_bytes(next(STEP)?)?;
    }
    if image.frame_by_keyframe(0).is_some_and(|frame| frame.index() < LAYERS_MAX) {
        Ok(image)
    } else {
        Err(format!("the image has more than {LAYERS_MAX} layers").into())
    }
}

/// Encodes an sRGB image of at least 2x2 pixels.
pub fn encode(picture: &Picture) -> Result<Vec<u8>, CodecError> {
    let space = if picture.samples() == Samples::Rgb {
        ZuneColorSpace::RGB
    } else {
        ZuneColorSpace::RGBA
    };
    let options = EncoderOptions::new(picture.width() as usize, picture.height() as usize, space, BitDepth::Eight);
    let mut file = Vec::new();
    let written = zune_jpegxl::JxlSimpleEncoder::new(picture.pixels(), options).encode(&mut file);
    written.map_err(|error| CodecError::encode(NAME, format!("{error:?}")))?;
    Ok(file)
}
