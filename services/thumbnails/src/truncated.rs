//! Detects a file that lacks its end, such as one that is still being copied.
//!
//! The decoders of these formats make a partial image or a shorter animation of such a file. All others reject it.

use crate::bytes::Reader;
use crate::format::Format;
use crate::header::{self, skip_blocks, take_palette};

/// Returns true if `bytes` are a JPEG, PNG, GIF or WebP file that stops before the end that its format defines.
pub fn is_truncated(bytes: &[u8]) -> bool {
    let end = match header::sniff(bytes) {
        Some(Format::Jpeg) => find_jpeg_end(bytes),
        Some(Format::Png) => find_png_end(bytes),
        Some(Format::Gif) => find_gif_end(bytes),
        Some(Format::Webp) => find_webp_end(bytes),
        _ => Some(()),
    };
    end.is_none()
}

/// Segments are skipped, because an embedded thumbnail has an end marker of its own.
fn find_jpeg_end(bytes: &[u8]) -> Option<()> {
    let mut at = 2;
    loop {
        at += memchr::memchr(0xff, bytes.get(at..)?)? + 1;
        let mut reader = Reader::new(bytes.get(at..)?);
        match reader.u8()? {
            0xd9 => return Some(()),
            0xc0..=0xcf | 0xda..=0xfe => at += 1 + usize::from(reader.u16()?),
            // Fill bytes, stuffed zeros and restart markers have no segment.
            _ => (),
        }
    }
}

fn find_png_end(bytes: &[u8]) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.take(8)?;
    loop {
        let len = reader.u32()? as usize;
        if reader.take(4)? == b"IEND" {
            return Some(());
        }
        reader.take(len)?;
        reader.take(4)?;
    }
}

fn find_gif_end(bytes: &[u8]) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.take(10)?;
    let flags = reader.u8()?;
    reader.take(2)?;
    take_palette(&mut reader, flags)?;
    loop {
        match reader.u8()? {
            0x21 => (),
            0x2c => {
                reader.take(8)?;
                let flags = reader.u8()?;
                take_palette(&mut reader, flags)?;
            }
            // Decoders stop at the trailer, and at any unknown block.
            _ => return Some(()),
        }
        // The label of an extension, or the code size of a frame.
        reader.u8()?;
        skip_blocks(&mut reader)?;
    }
}

fn find_webp_end(bytes: &[u8]) -> Option<()> {
    let mut reader = Reader::new(bytes);
    reader.take(4)?;
    let len = reader.u32_le()? as usize;
    // The last chunk often lacks its padding byte.
    reader.take(len.saturating_sub(1)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cut_is_detected_and_trailing_bytes_are_ignored() {
        let files: [&[u8]; 4] = [
            b"\xff\xd8\xff\xe1\0\x06\xff\xd8\xff\xd9\xff\xda\0\x03\x01a\xff\0b\xff\xd0c\xff\xff\xd9",
            b"\x89PNG\r\n\x1a\n\0\0\0\x04IDATIENDcrc.\0\0\0\0IEND",
            b"GIF89a\x01\0\x01\0\x80\0\0rgbrgb\x21\xf9\x01;\0\x2c\0\0\0\0\x01\0\x01\0\0\x02\x02;;\0;",
            b"RIFF\x0e\0\0\0WEBPVP8L\x01\0\0\0x",
        ];
        for file in files {
            assert!(!is_truncated(file) && !is_truncated(&[file, b"more"].concat()), "{file:?}");
            for len in 12..file.len() {
                assert!(is_truncated(&file[..len]), "{len} bytes of {file:?}");
            }
        }
        assert!(!is_truncated(b"not an image"));
    }
}
