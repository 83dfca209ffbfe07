//! GIF encoding. Each frame stores only what differs from the frames before it.
//!
//! The encoder tracks the canvas that a viewer shows. A frame covers the bounding box of the pixels that must change, and is
//! transparent where the canvas is already right. A frame cannot erase a pixel, so one that turns transparent is erased by the
//! disposal of the previous frame, whose rectangle is extended to cover it.

use gif::{DisposalMethod, Encoder, Repeat};

use super::palette::{self, Palette, Rgb, TRANSPARENT, distance};
use super::{DELAY_DEFAULT_MS, DELAY_MIN_MS, NAME};
use crate::codec::CodecError;
use crate::codec::rect::Rect;
use crate::picture::{Frame, Picture};

/// A pixel is not redrawn if its squared error is at most this.
const NEGLIGIBLE_ERROR: u32 = 6;
/// A frame uses the global palette if its mean squared error is at most this.
const GLOBAL_ERROR_MAX: u64 = 40;
/// A local palette must remove this much squared error for each of its bytes.
const LOCAL_GAIN_PER_BYTE_MIN: u64 = 200;

/// Encodes frames of equal size, which play `loops` times (0: indefinitely). Each palette has at most `colors_max` colours.
pub fn encode_frames(frames: &[Frame], loops: u32, colors_max: usize) -> Result<Vec<u8>, CodecError> {
    let to_error = |error: gif::EncodingError| CodecError::encode(NAME, error);
    let size = frames
        .first()
        .ok_or_else(|| CodecError::encode(NAME, "no frames"))?
        .picture
        .size();
    let side = |side: u32| u16::try_from(side).map_err(|_| CodecError::encode(NAME, "a side is longer than 65535"));
    let (width, height) = (side(size.0)?, side(size.1)?);
    let mut canvas = Canvas::new(frames, colors_max);
    let mut encoder = Encoder::new(Vec::new(), width, height, &canvas.global.table()).map_err(to_error)?;
    if frames.len() > 1 && loops != 1 {
        let repeat = match u16::try_from(loops) {
            Ok(0) | Err(_) => Repeat::Infinite,
            Ok(loops) => Repeat::Finite(loops - 1),
        };
        encoder.set_repeat(repeat).map_err(to_error)?;
    }
    for (number, delay) in delays(frames).enumerate() {
        let frame = gif::Frame {
            delay,
            ..canvas.draw(number)
        };
        encoder.write_lzw_pre_encoded_frame(&frame).map_err(to_error)?;
    }
    encoder.into_inner().map_err(|error| CodecError::encode(NAME, error))
}

/// Returns the delays in units of 10 ms. Rounding errors carry over, so that the animation keeps its speed.
fn delays(frames: &[Frame]) -> impl Iterator<Item = u16> {
    frames.iter().scan(0, |carry_ms: &mut u32, frame| {
        let delay_ms = if frame.delay_ms <= 10 {
            DELAY_DEFAULT_MS
        } else {
            frame.delay_ms.max(DELAY_MIN_MS)
        };
        let total_ms = delay_ms.saturating_add(*carry_ms);
        *carry_ms = total_ms % 10;
        Some(u16::try_from(total_ms / 10).unwrap_or(u16::MAX))
    })
}

/// Returns the colour of a pixel by its row-major index, or `None` if it is more than half transparent.
#[inline]
fn pixel(picture: &Picture, index: usize) -> Option<Rgb> {
    let step = picture.samples().bytes();
    match picture.pixels()[index * step..][..step] {
        [red, green, blue] | [red, green, blue, 128..=255] => Some([red, green, blue]),
        _ => None,
    }
}

/// Returns the colour of an opaque pixel of a frame, unless the previous frame has the same.
#[inline]
fn changed_pixel(frames: &[Frame], number: usize, index: usize) -> Option<Rgb> {
    let color = pixel(&frames[number].picture, index);
    color.filter(|_| number == 0 || color != pixel(&frames[number - 1].picture, index))
}

struct Canvas<'a> {
    frames: &'a [Frame],
    colors_max: usize,
    global: Palette,
    /// What a viewer shows before the next frame.
    shown: Vec<Option<Rgb>>,
}

impl Canvas<'_> {
    fn new(frames: &[Frame], colors_max: usize) -> Canvas<'_> {
        let len = frames[0].picture.width() as usize * frames[0].picture.height() as usize;
        let colors = (0..frames.len()).flat_map(|number| (0..len).filter_map(move |index| changed_pixel(frames, number, index)));
        Canvas {
            frames,
            colors_max,
            global: Palette::new(&mut palette::sample(colors), colors_max),
            shown: vec![None; len],
        }
    }

    /// Advances the canvas to frame `number`, and returns the compressed frame that does the same in a viewer.
    fn draw(&mut self, number: usize) -> gif::Frame<'static> {
        let frames = self.frames;
        let size = frames[number].picture.size();
        // The colour of a pixel that may need drawing, because its source changed or it was erased.
        let target = |shown: Option<Rgb>, index: usize| match shown {
            Some(_) => changed_pixel(frames, number, index),
            None => pixel(&frames[number].picture, index),
        };
        let mut local = None;
        if frames.len() > 1 {
            let samples = palette::sample(
                self.shown
                    .iter()
                    .enumerate()
                    .filter_map(|(index, shown)| target(*shown, index)),
            );
            local = self.local_palette(samples);
        }
        let local_table = local.as_ref().map(Palette::table);
        let palette = local.as_mut().unwrap_or(&mut self.global);

        let mut drawn = vec![TRANSPARENT; self.shown.len()];
        for (index, shown) in self.shown.iter_mut().enumerate() {
            let Some(color) = target(*shown, index) else { continue };
            let (entry, nearest) = palette.nearest(color);
            if shown.is_none_or(|old| distance(old, color) > distance(nearest, color).max(NEGLIGIBLE_ERROR)) {
                (*shown, drawn[index]) = (Some(nearest), entry);
            }
        }

        let next = &frames[(number + 1) % frames.len()].picture;
        let erased = Rect::enclosing(size, |index| pixel(next, index).is_none() && self.shown[index].is_some());
        let changed = if number == 0 {
            Some(Rect::whole(size))
        } else {
            Rect::enclosing(size, |index| drawn[index] != TRANSPARENT)
        };
        let rect = changed.into_iter().chain(erased).reduce(Rect::union).unwrap_or(Rect::PIXEL);
        let mut frame = compress(rect, rect.indices(size.0).map(|index| drawn[index]));
        if number > 0 {
            // Scattered transparent pixels, as in scrolling text, compress worse than repeating the colours of the canvas.
            let repeated = rect.indices(size.0).map(|index| match self.shown[index] {
                Some(color) if drawn[index] == TRANSPARENT => {
                    let (entry, nearest) = palette.nearest(color);
                    if nearest == color { entry } else { TRANSPARENT }
                }
                _ => drawn[index],
            });
            frame = std::cmp::min_by_key(frame, compress(rect, repeated), |frame| frame.buffer.len());
        }
        frame.palette = local_table;
        frame.transparent = (frames.len() > 1 || drawn.contains(&TRANSPARENT)).then_some(TRANSPARENT);
        if erased.is_some() {
            frame.dispose = DisposalMethod::Background;
            rect.indices(size.0).for_each(|index| self.shown[index] = None);
        }
        frame
    }

    /// Returns a palette for `samples` if it is enough of an improvement over the global palette to justify its bytes.
    fn local_palette(&mut self, mut samples: Vec<Rgb>) -> Option<Palette> {
        let global_error = self.global.error(&samples);
        if global_error <= GLOBAL_ERROR_MAX * samples.len() as u64 {
            return None;
        }
        let mut local = Palette::new(&mut samples, self.colors_max);
        let gain = global_error.saturating_sub(local.error(&samples));
        (gain > global_error / 2 && gain > LOCAL_GAIN_PER_BYTE_MIN * local.table().len() as u64).then_some(local)
    }
}

fn compress(rect: Rect, indices: impl Iterator<Item = u8>) -> gif::Frame<'static> {
    let mut frame = gif::Frame {
        left: rect.left as u16,
        top: rect.top as u16,
        width: rect.width as u16,
        height: rect.height as u16,
        dispose: DisposalMethod::Keep,
        buffer: indices.collect::<Vec<_>>().into(),
        ..gif::Frame::default()
    };
    frame.make_lzw_pre_encoded();
    frame
}
