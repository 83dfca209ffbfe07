//! Animated PNG (APNG).

use png::{BlendOp, ColorType, Compression, DisposeOp, Encoder};

use super::{NAME, color, open, read_frame, to_error, with_end_chunk};
use crate::codec::CodecError;
use crate::codec::rect::Rect;
use crate::ops::watermark::composite;
use crate::picture::{Frame, Picture};

/// Decodes up to `frames_max` frames and passes each to `each`, composed on the full canvas. Returns how many times the
/// animation plays (0: indefinitely).
pub fn decode_frames<E: From<CodecError>>(
    bytes: &[u8],
    frames_max: u32,
    mut each: impl FnMut(Frame) -> Result<(), E>,
) -> Result<u32, E> {
    let corrupt = || CodecError::decode(NAME, "the animation is corrupt");
    let bytes = with_end_chunk(bytes);
    let mut reader = open(&bytes)?;
    let animation = reader.info().animation_control.ok_or_else(corrupt)?;
    let mut canvas = Picture::filled(reader.info().width, reader.info().height, &[0; 4]);
    // Without a frame control chunk, the first image is only for viewers that do not animate.
    if reader.info().frame_control.is_none() {
        reader.next_frame_info().map_err(to_error)?;
    }
    for number in 0..animation.num_frames.min(frames_max) {
        let (width, height, samples, pixels) = match read_frame(&mut reader) {
            Ok(frame) => frame,
            // A truncated file keeps the frames decoded so far.
            Err(_) if number > 0 => break,
            Err(error) => return Err(error.into()),
        };
        let part = Picture::new(width, height, samples, pixels).ok_or_else(corrupt)?.to_rgba();
        let control = reader.info().frame_control.ok_or_else(corrupt)?;
        let (left, top) = (control.x_offset.into(), control.y_offset.into());
        let mut picture = canvas.clone();
        match control.blend_op {
            BlendOp::Source => picture.paste(&part, left, top),
            BlendOp::Over => composite(&mut picture, &part, left, top, 1.0),
        }
        drop(part);
        match control.dispose_op {
            DisposeOp::None => canvas.paste(&picture, 0, 0),
            DisposeOp::Background => canvas.paste(&Picture::filled(width, height, &[0; 4]), left, top),
            DisposeOp::Previous => (),
        }
        color::apply(reader.info(), &mut picture);
        let per_second = if control.delay_den == 0 {
            100
        } else {
            u32::from(control.delay_den)
        };
        each(Frame {
            picture,
            delay_ms: u32::from(control.delay_num) * 1000 / per_second,
        })?;
    }
    Ok(animation.num_plays)
}

/// Encodes frames of equal size, which play `loops` times (0: indefinitely). Each frame stores only what differs from the
/// previous one.
pub fn encode_frames(frames: &[Frame], loops: u32) -> Result<Vec<u8>, CodecError> {
    let to_error = |error: png::EncodingError| CodecError::encode(NAME, error);
    let (width, height) = frames
        .first()
        .ok_or_else(|| CodecError::encode(NAME, "no frames"))?
        .picture
        .size();
    let mut file = Vec::new();
    let mut encoder = Encoder::new(&mut file, width, height);
    encoder.set_color(ColorType::Rgba);
    encoder.set_compression(Compression::Fast);
    encoder.set_animated(frames.len() as u32, loops).map_err(to_error)?;
    let mut writer = encoder.write_header().map_err(to_error)?;
    let mut previous: Option<Picture> = None;
    for frame in frames {
        let (delay, per_second) = u16::try_from(frame.delay_ms).map_or(((frame.delay_ms / 1000) as u16, 1), |ms| (ms, 1000));
        writer.set_frame_delay(delay, per_second).map_err(to_error)?;
        let picture = frame.picture.clone().to_rgba();
        let (rect, blend, pixels) = match &previous {
            Some(previous) => difference(previous, &picture),
            None => (Rect::whole((width, height)), BlendOp::Source, picture.pixels().to_vec()),
        };
        // The writer checks the size against the current position.
        writer.reset_frame_position().map_err(to_error)?;
        writer.set_frame_dimension(rect.width, rect.height).map_err(to_error)?;
        writer.set_frame_position(rect.left, rect.top).map_err(to_error)?;
        writer.set_blend_op(blend).map_err(to_error)?;
        writer.write_image_data(&pixels).map_err(to_error)?;
        previous = Some(picture);
    }
    writer.finish().map_err(to_error)?;
    Ok(file)
}

/// Returns the frame that turns one RGBA image into the next.
fn difference(previous: &Picture, next: &Picture) -> (Rect, BlendOp, Vec<u8>) {
    let (old, new) = (previous.pixels().as_chunks::<4>().0, next.pixels().as_chunks::<4>().0);
    let rect = Rect::enclosing(next.size(), |index| old[index] != new[index]).unwrap_or(Rect::PIXEL);
    // Blending lets unchanged pixels be transparent, which compresses well, but it can only set opaque ones exactly.
    let blends = rect
        .indices(next.width())
        .all(|index| old[index] == new[index] || new[index][3] == 255);
    let pixels = rect.indices(next.width()).flat_map(|index| {
        if blends && old[index] == new[index] {
            [0; 4]
        } else {
            new[index]
        }
    });
    (rect, if blends { BlendOp::Over } else { BlendOp::Source }, pixels.collect())
}
