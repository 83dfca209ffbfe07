//! JPEG XL: jxl-oxide decodes the first frame, and zune-jpegxl encodes losslessly.

use jxl_bitstream::Bitstream;
use jxl_oxide::{AllocTracker, EnumColourEncoding, ImageHeader, InitializeResult, JxlImage, RenderingIntent};
use jxl_oxide_common::Bundle as _;
use zune_core::bit_depth::BitDepth;
use zune_core::colorspace::ColorSpace;
use zune_core::options::EncoderOptions;

use super::channels::{Alpha, Channels, Model};
use super::{CodecError, heif};
use crate::bytes::Reader;
use crate::exif;
use crate::header::{Info, META_MAX};
use crate::limits::decoded_bytes;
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

/// Decodes the first frame, within the memory that was estimated from the header.
pub fn decode(bytes: &[u8], info: &Info) -> Result<Picture, CodecError> {
    let channels = render(bytes, info).map_err(|error| CodecError::decode(NAME, error))?;
    channels
        .into_picture()
        .ok_or_else(|| CodecError::decode(NAME, "the frame does not match the header"))
}

fn render(bytes: &[u8], info: &Info) -> jxl_oxide::Result<Channels> {
    let mut image = load_first_frame(&codestream(bytes).concat(), decoded_bytes(info, 8) as usize + bytes.len())?;
    let metadata = &image.image_header().metadata;
    let alpha = match metadata.ec_info.iter().find_map(|channel| channel.alpha_associated()) {
        None => Alpha::None,
        Some(false) => Alpha::Straight,
        Some(true) => Alpha::Premultiplied,
    };
    // Lossy files store absolute colours, and their profile only describes the original.
    let icc = image.original_icc().filter(|_| !metadata.xyb_encoded).map(Into::into);
    if icc.is_none() {
        image.request_color_encoding(if metadata.grayscale() {
            EnumColourEncoding::gray_srgb(RenderingIntent::Relative)
        } else {
            EnumColourEncoding::srgb(RenderingIntent::Relative)
        });
    }
    let frame = image.render_frame(0)?;
    let mut stream = frame.stream();
    let model = match stream.channels() as usize - alpha.channels() {
        1 => Model::Grey,
        3 => Model::Rgb,
        _ => Model::InvertedCmyk,
    };
    let mut samples = vec![0u8; info.pixels() as usize * stream.channels() as usize];
    stream.write_to_buffer(&mut samples);
    Ok(Channels {
        size: (stream.width(), stream.height()),
        model,
        alpha,
        samples,
        icc,
    })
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
        ColorSpace::RGB
    } else {
        ColorSpace::RGBA
    };
    let options = EncoderOptions::new(picture.width() as usize, picture.height() as usize, space, BitDepth::Eight);
    let mut file = Vec::new();
    let written = zune_jpegxl::JxlSimpleEncoder::new(picture.pixels(), options).encode(&mut file);
    written.map_err(|error| CodecError::encode(NAME, format!("{error:?}")))?;
    Ok(file)
}
