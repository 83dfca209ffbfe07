//! GIF: composes decoded frames according to their disposal methods, and encodes animations.

mod encode;
mod palette;

use std::borrow::Cow;
use std::io::Cursor;
use std::num::NonZeroU64;

use gif::{ColorOutput, DecodeOptions, DisposalMethod, MemoryLimit, Repeat};

pub use self::encode::encode_frames;
pub use self::palette::COLORS_MAX;
use super::CodecError;
use crate::bytes::Reader;
use crate::header::{Info, gif_frame_max, skip_blocks, take_palette};
use crate::picture::{Frame, Picture};

const NAME: &str = "GIF";
/// Browsers replace a delay of 0 or 10 ms with 100 ms.
const DELAY_DEFAULT_MS: u32 = 100;
const DELAY_MIN_MS: u32 = 20;

/// Decodes up to `frames_max` frames and passes each to `each`, composed on the full canvas. Returns how many times the animation
/// plays (0: indefinitely).
pub fn decode_frames<E: From<CodecError>>(
    bytes: &[u8],
    info: &Info,
    frames_max: u32,
    mut each: impl FnMut(Frame) -> Result<(), E>,
) -> Result<u32, E> {
    let to_error = |error: gif::DecodingError| CodecError::decode(NAME, error);
    let mut options = DecodeOptions::new();
    options.set_color_output(ColorOutput::RGBA);
    // RGBA pixels plus palette indices of the largest frame.
    let frame_max = NonZeroU64::new(gif_frame_max(info) * 5).expect("is not zero");
    options.set_memory_limit(MemoryLimit::Bytes(frame_max));
    let bytes = with_standard_disposal(bytes);
    let mut decoder = options.read_info(Cursor::new(&*bytes)).map_err(to_error)?;
    let mut canvas = Picture::filled(info.width, info.height, &[0; 4]);
    let mut saved = None;
    for number in 0..frames_max {
        let frame = match decoder.read_next_frame() {
            Ok(Some(frame)) => frame,
            Ok(None) => break,
            // A truncated file keeps the frames decoded so far.
            Err(_) if number > 0 => break,
            Err(error) => return Err(to_error(error).into()),
        };
        if frame.dispose == DisposalMethod::Previous {
            saved = Some(canvas.clone());
        }
        let patch = Patch {
            left: u32::from(frame.left),
            top: u32::from(frame.top),
            width: u32::from(frame.width),
            height: u32::from(frame.height),
        };
        patch.draw(&mut canvas, Some(&frame.buffer));
        let delay_ms = u32::from(frame.delay) * 10;
        let dispose = frame.dispose;
        each(Frame {
            picture: canvas.clone(),
            delay_ms: if delay_ms < DELAY_MIN_MS { DELAY_DEFAULT_MS } else { delay_ms },
        })?;
        match dispose {
            DisposalMethod::Background => patch.draw(&mut canvas, None),
            DisposalMethod::Previous => canvas = saved.take().unwrap_or(canvas),
            DisposalMethod::Any | DisposalMethod::Keep => (),
        }
    }
    Ok(match decoder.repeat() {
        Repeat::Infinite => 0,
        // The file counts repetitions after the first play.
        Repeat::Finite(again) => u32::from(again) + 1,
    })
}

/// Replaces the disposal method 4, which some encoders write for "restore to previous" and browsers accept, with the standard 3.
fn with_standard_disposal(bytes: &[u8]) -> Cow<'_, [u8]> {
    const DISPOSAL_MASK: u8 = 7 << 2;
    let (mut file, mut reader) = (Cow::Borrowed(bytes), Reader::new(bytes));
    let mut patch_all = || -> Option<()> {
        let screen_flags = reader.take(13)?[10];
        take_palette(&mut reader, screen_flags)?;
        loop {
            match reader.u8()? {
                b'!' => {
                    // The flags of a graphic control extension follow its label and length.
                    let (label, flags_at) = (reader.u8()?, reader.at() + 1);
                    if label == 0xf9 && bytes.get(flags_at)? & DISPOSAL_MASK == 4 << 2 {
                        file.to_mut()[flags_at] -= 1 << 2;
                    }
                }
                b',' => {
                    let frame_flags = reader.take(9)?[8];
                    take_palette(&mut reader, frame_flags)?;
                    reader.u8()?;
                }
                _ => return None,
            }
            skip_blocks(&mut reader)?;
        }
    };
    patch_all();
    file
}

/// The rectangle of the canvas that a frame covers.
struct Patch {
    left: u32,
    top: u32,
    width: u32,
    height: u32,
}

impl Patch {
    /// Draws the non-transparent `pixels`, or clears the rectangle if there are none.
    fn draw(&self, canvas: &mut Picture, pixels: Option<&[u8]>) {
        let visible = canvas.width().saturating_sub(self.left).min(self.width) as usize * 4;
        if visible == 0 {
            return;
        }
        let at = self.left as usize * 4;
        let rows = canvas.rows_mut().skip(self.top as usize).take(self.height as usize);
        match pixels {
            None => rows.for_each(|row| row[at..at + visible].fill(0)),
            Some(pixels) => {
                for (row, new) in rows.zip(pixels.chunks_exact(self.width as usize * 4)) {
                    for (old, new) in row[at..at + visible]
                        .as_chunks_mut::<4>()
                        .0
                        .iter_mut()
                        .zip(new.as_chunks::<4>().0)
                    {
                        if new[3] != 0 {
                            old.copy_from_slice(new);
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use gif::Encoder;

    use super::*;
    use crate::header;
    use crate::picture::Samples;

    fn decode(bytes: &[u8], frames_max: u32) -> (Vec<Frame>, u32) {
        let info = header::read(bytes, 100).expect("valid");
        let mut frames = Vec::new();
        let loops = decode_frames::<CodecError>(bytes, &info, frames_max, |frame| {
            frames.push(frame);
            Ok(())
        });
        (frames, loops.expect("decodes"))
    }

    /// Builds a 2x1 GIF with a red, a green and a blue frame. The green frame has the given disposal method.
    fn disposals(dispose: DisposalMethod) -> Vec<u8> {
        let palette = [255, 0, 0, 0, 255, 0, 0, 0, 255, 0, 0, 0];
        let mut out = Vec::new();
        let mut encoder = Encoder::new(&mut out, 2, 1, &palette).expect("writes");
        let mut frame = |left: u16, pixels: &[u8], dispose| {
            let mut frame = gif::Frame::from_indexed_pixels(pixels.len() as u16, 1, pixels.to_vec(), None);
            (frame.left, frame.dispose, frame.delay) = (left, dispose, 5);
            encoder.write_frame(&frame).expect("writes");
        };
        frame(0, &[0, 0], DisposalMethod::Keep);
        frame(0, &[1], dispose);
        frame(1, &[2], DisposalMethod::Keep);
        drop(encoder);
        out
    }

    #[test]
    fn frames_follow_their_disposal_method() {
        for (dispose, left_of_third) in [
            (DisposalMethod::Keep, [0, 255, 0, 255]),
            (DisposalMethod::Background, [0, 0, 0, 0]),
            (DisposalMethod::Previous, [255, 0, 0, 255]),
        ] {
            let (frames, _) = decode(&disposals(dispose), 10);
            assert_eq!(frames.len(), 3);
            assert!(
                frames
                    .iter()
                    .all(|frame| frame.picture.samples() == Samples::Rgba && frame.delay_ms == 50)
            );
            assert_eq!(frames[1].picture.pixel(0, 0), [0, 255, 0, 255]);
            assert_eq!(frames[2].picture.pixel(0, 0), left_of_third, "{dispose:?}");
            assert_eq!(frames[2].picture.pixel(1, 0), [0, 0, 255, 255]);
        }
        assert_eq!(decode(&disposals(DisposalMethod::Keep), 2).0.len(), 2);
    }

    #[test]
    fn disposal_method_4_restores_the_previous_frame() {
        let mut file = disposals(DisposalMethod::Previous);
        let control = file
            .windows(4)
            .position(|bytes| bytes == b"!\xf9\x04\x0c")
            .expect("has the method");
        file[control + 3] = 4 << 2;
        assert_eq!(decode(&file, 10).0[2].picture.pixel(0, 0), [255, 0, 0, 255]);
    }

    #[test]
    fn transparency_and_loop_count_round_trip() {
        let frames: Vec<Frame> = [[250, 10, 10, 255], [10, 250, 10, 255], [0, 0, 0, 0]]
            .map(|color| Frame {
                picture: Picture::filled(9, 7, &color),
                delay_ms: 120,
            })
            .into();
        for loops in [0, 1, 3] {
            let file = encode_frames(&frames, loops, COLORS_MAX).expect("encodes");
            let (read, again) = decode(&file, 10);
            assert_eq!((read.len(), again), (3, loops));
            assert!(read[0].picture.pixel(4, 3)[0] > 230 && read[1].picture.pixel(4, 3)[1] > 230);
            assert_eq!(read[2].picture.pixel(4, 3)[3], 0);
            assert_eq!(read[0].delay_ms, 120);
            assert!(!decode(&file[..file.len() - 30], 10).0.is_empty());
        }
    }
}
