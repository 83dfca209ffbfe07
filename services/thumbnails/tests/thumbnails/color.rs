//! Colour spaces and HDR. The expected colours are from screenshots of the same files in Chromium 156 on an sRGB screen.

use thumbnails::codec::{Meta, png as png_codec};
use thumbnails::picture::{Frame, Picture};

use crate::golden::{must_run, run};

type Swatches = [[u8; 3]; 8];

/// The samples of every test image, from left to right.
pub const STORED: Swatches = swatches([55, 128, 148, 180, 208], [[148, 100, 100], [100, 160, 110], [200, 100, 100]]);
pub const PQ: Swatches = swatches([21, 132, 187, 242, 255], [[228, 39, 72], [0, 224, 56], [255, 0, 14]]);
pub const HLG: Swatches = swatches([35, 99, 120, 166, 212], [[132, 70, 76], [0, 138, 83], [230, 48, 77]]);
pub const LINEAR: Swatches = swatches([128, 188, 200, 219, 233], [[200, 168, 168], [168, 208, 176], [229, 168, 168]]);
const PQ_400_NITS: Swatches = swatches([29, 163, 229, 255, 255], [[255, 50, 90], [0, 255, 67], [255, 0, 14]]);
const PQ_4000_NITS: Swatches = swatches([21, 132, 187, 217, 238], [[228, 39, 72], [0, 213, 52], [255, 0, 11]]);
const DISPLAY_P3: Swatches = swatches([55, 128, 148, 180, 208], [[156, 97, 99], [78, 162, 105], [215, 93, 97]]);
const GAMMA_1_8: Swatches = swatches([71, 146, 165, 193, 217], [[165, 119, 119], [119, 176, 129], [210, 119, 119]]);
const BT709: Swatches = swatches([44, 121, 142, 176, 205], [[142, 91, 91], [91, 155, 102], [197, 91, 91]]);
const ADOBE_RGB: Swatches = swatches([52, 129, 149, 181, 209], [[164, 100, 100], [53, 161, 108], [227, 100, 100]]);

const SWATCH_SIDE: u32 = 16;

const fn swatches(greys: [u8; 5], [reddish, greenish, red]: [[u8; 3]; 3]) -> Swatches {
    [
        [greys[0]; 3],
        [greys[1]; 3],
        [greys[2]; 3],
        [greys[3]; 3],
        [greys[4]; 3],
        reddish,
        greenish,
        red,
    ]
}

pub fn stored() -> Picture {
    let mut picture = Picture::filled(8 * SWATCH_SIDE, SWATCH_SIDE, &[0; 3]);
    for (color, left) in STORED.iter().zip((0..).step_by(SWATCH_SIDE as usize)) {
        picture.paste(&Picture::filled(SWATCH_SIDE, SWATCH_SIDE, color), left, 0);
    }
    picture
}

#[track_caller]
pub fn assert_swatches(picture: &Picture, expected: Swatches, tolerance: u8, what: &str) {
    let actual =
        [0, 1, 2, 3, 4, 5, 6, 7].map(|at| &picture.pixel((2 * at + 1) * picture.width() / 16, picture.height() / 2)[..3]);
    let is_near = actual
        .concat()
        .iter()
        .zip(expected.as_flattened())
        .all(|(actual, expected)| actual.abs_diff(*expected) <= tolerance);
    assert!(is_near, "{what}: {actual:?}, expected {expected:?}");
}

type Chunk = (&'static [u8; 4], Vec<u8>);

fn numbers(kind: &'static [u8; 4], numbers: &[u32]) -> Chunk {
    (kind, numbers.iter().flat_map(|number| number.to_be_bytes()).collect())
}

fn cicp(primaries: u8, transfer: u8) -> Chunk {
    (b"cICP", vec![primaries, transfer, 0, 1])
}

fn write_png(picture: &Picture, is_16_bit: bool, frames: u32, chunks: &[Chunk]) -> Vec<u8> {
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, picture.width(), picture.height());
    encoder.set_color(if picture.samples().bytes() == 3 {
        png::ColorType::Rgb
    } else {
        png::ColorType::Rgba
    });
    encoder.set_depth(if is_16_bit {
        png::BitDepth::Sixteen
    } else {
        png::BitDepth::Eight
    });
    if frames > 1 {
        encoder.set_animated(frames, 0).expect("valid");
    }
    let mut writer = encoder.write_header().expect("writes");
    for (kind, body) in chunks {
        writer.write_chunk(png::chunk::ChunkType(**kind), body).expect("writes");
    }
    let data: Vec<u8> = picture
        .pixels()
        .iter()
        .flat_map(|sample| std::iter::repeat_n(*sample, 1 + usize::from(is_16_bit)))
        .collect();
    (0..frames).for_each(|_| writer.write_image_data(&data).expect("writes"));
    writer.finish().expect("writes");
    file
}

#[test]
fn png_colour_chunks_match_chromium() {
    let gamma = |value| numbers(b"gAMA", &[value]);
    let adobe_rgb = numbers(b"cHRM", &[31_270, 32_900, 64_000, 33_000, 21_000, 71_000, 15_000, 6_000]);
    let chromaticities = [0x8a48_3908, 0x2134_9baa, 0x1996_08fc, 0x3d13_4042];
    for (what, chunks, expected) in [
        ("linear", vec![gamma(100_000)], LINEAR),
        ("gamma 1.8", vec![gamma(55_556)], GAMMA_1_8),
        ("gamma 2.2 means sRGB", vec![gamma(45_455)], STORED),
        ("gamma 0 is invalid", vec![gamma(0)], STORED),
        ("cHRM", vec![gamma(45_455), adobe_rgb.clone()], ADOBE_RGB),
        ("cHRM needs gAMA", vec![adobe_rgb], STORED),
        ("invalid cHRM", vec![gamma(100_000), numbers(b"cHRM", &[0; 8])], LINEAR),
        ("sRGB overrides gAMA", vec![(b"sRGB", vec![0]), gamma(100_000)], STORED),
        ("cICP overrides gAMA", vec![cicp(1, 13), gamma(100_000)], STORED),
        ("unspecified cICP", vec![cicp(2, 2), gamma(100_000)], LINEAR),
        ("Display P3", vec![cicp(12, 13)], DISPLAY_P3),
        ("BT.709", vec![cicp(1, 1)], BT709),
        ("PQ", vec![cicp(9, 16)], PQ),
        ("HLG", vec![cicp(9, 18)], HLG),
        (
            "content peak",
            vec![cicp(9, 16), numbers(b"cLLI", &[4_000_000, 0])],
            PQ_400_NITS,
        ),
        (
            "display peak",
            vec![
                cicp(9, 16),
                numbers(b"mDCV", &[&chromaticities[..], &[40_000_000, 1]].concat()),
            ],
            PQ_4000_NITS,
        ),
    ] {
        for is_16_bit in [false, true] {
            let picture = must_run(&write_png(&stored(), is_16_bit, 1, &chunks), "f:png");
            assert_swatches(&picture, expected, 2, what);
        }
    }
}

#[test]
fn colour_spaces_apply_to_shrunk_translucent_and_animated_pngs() {
    for (chunk, expected) in [(cicp(9, 16), PQ), (cicp(12, 13), DISPLAY_P3)] {
        let chunks = [chunk];
        let large = thumbnails::ops::resize::resized(stored(), 512, 16);
        assert_swatches(
            &must_run(&write_png(&large, false, 1, &chunks), "w:128"),
            expected,
            3,
            "shrunk",
        );
        assert_swatches(
            &must_run(&write_png(&stored(), false, 1, &chunks), "scp:0"),
            expected,
            2,
            "kept profile",
        );

        let mut translucent = stored().to_rgba();
        translucent
            .pixels_mut()
            .as_chunks_mut::<4>()
            .0
            .iter_mut()
            .for_each(|pixel| pixel[3] = 77);
        let picture = must_run(&write_png(&translucent, true, 1, &chunks), "f:png");
        assert_swatches(&picture, expected, 2, "translucent");
        assert_eq!(picture.pixel(0, 0)[3], 77);

        let animation = run(&write_png(&stored(), false, 2, &chunks), "f:png").expect("succeeds");
        let mut frames = 0;
        let decoded = png_codec::decode_frames(&animation.bytes, 9, |frame: Frame| {
            assert_swatches(&frame.picture, expected, 2, "animated");
            frames += 1;
            anyhow::Ok(())
        });
        assert_eq!((decoded.expect("decodes"), frames), (0, 2));
    }
}

/// Returns a PNG of the stored samples whose ICC profile declares PQ.
pub fn with_pq_profile() -> Vec<u8> {
    let icc = moxcms::ColorProfile::new_bt2020_pq().encode().expect("encodes");
    let meta = Meta {
        icc: Some(&icc),
        ..Meta::default()
    };
    png_codec::encode(&stored(), png_codec::Settings { colors: 0 }, meta).expect("encodes")
}

#[test]
fn hdr_icc_profile_is_tone_mapped() {
    assert_swatches(&must_run(&with_pq_profile(), "f:png"), PQ, 2, "ICC profile");
}
