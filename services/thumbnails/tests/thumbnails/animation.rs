//! Animations: frame differences, size limits, timing and truncation.

use thumbnails::codec::{CodecError, gif, png, webp};
use thumbnails::format::Format;
use thumbnails::header;
use thumbnails::picture::{Frame, Picture, Samples};
use thumbnails::pipeline::Truncation;

use crate::common::Server;
use crate::golden::run;

const FORMATS: [Format; 3] = [Format::Gif, Format::Png, Format::Webp];

fn encode(frames: &[Frame], format: Format) -> Vec<u8> {
    let lossless = webp::Settings {
        quality: 50,
        method: 0,
        lossless: true,
    };
    match format {
        Format::Gif => gif::encode_frames(frames, 0, gif::COLORS_MAX),
        Format::Png => png::encode_frames(frames, 0),
        _ => webp::encode_frames(frames, 0, lossless),
    }
    .expect("encodes")
}

fn decode(bytes: &[u8]) -> Vec<Frame> {
    let (info, mut frames) = (header::read(bytes, 100).expect("valid"), Vec::new());
    let each = |frame| {
        frames.push(frame);
        Ok::<_, CodecError>(())
    };
    match info.format {
        Format::Gif => gif::decode_frames(bytes, &info, 100, each),
        Format::Png => png::decode_frames(bytes, 100, each),
        _ => webp::decode_frames(bytes, &info, 100, each),
    }
    .expect("decodes");
    frames
}

/// A pseudo-random number generator (xorshift).
fn random(seed: u32) -> impl FnMut() -> u32 {
    let mut state = seed.wrapping_mul(0x9e37_79b9) | 1;
    move || {
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        state >> 8
    }
}

fn noise(side: u32, seed: u32) -> Picture {
    let mut next = random(seed);
    Picture::new(side, side, Samples::Rgb, (0..side * side * 3).map(|_| next() as u8).collect()).expect("fits")
}

fn frames(pictures: impl Iterator<Item = Picture>) -> Vec<Frame> {
    pictures.map(|picture| Frame { picture, delay_ms: 100 }).collect()
}

#[test]
fn unchanged_background_is_stored_once() {
    let recording = frames((0..12).map(|step| {
        let mut picture = noise(96, 1);
        // Two distant changes make the changed rectangle large.
        picture.paste(&Picture::filled(4, 4, &[255, 0, 0]), step * 5, 0);
        picture.paste(&Picture::filled(4, 4, &[0, 0, 255]), 90 - step * 5, 90);
        picture
    }));
    let [all, first] = [&recording[..], &recording[..1]].map(|frames| encode(frames, Format::Png));
    for options in ["w:80/f:gif", "w:80/f:png"] {
        let [all, first] = [&all, &first].map(|source| run(source, options).expect("succeeds").bytes.len());
        assert!(all < 2 * first, "{options}: {all} bytes, and {first} for one frame");
    }
}

#[test]
fn frame_differences_reproduce_every_frame() {
    const COLORS: [[u8; 4]; 5] = [[0; 4], [0; 4], [250, 0, 0, 255], [0, 0, 0, 255], [9, 200, 255, 255]];
    for seed in 0..60 {
        let mut next = random(seed);
        let mut picture = Picture::filled(1 + next() % 12, 1 + next() % 9, &COLORS[seed as usize % 5]);
        let source = frames((0..6).map(|_| {
            for _ in 0..next() % 3 {
                let patch = Picture::filled(1 + next() % 8, 1 + next() % 8, &COLORS[next() as usize % 5]);
                picture.paste(&patch, i64::from(next() % 12) - 3, i64::from(next() % 9) - 3);
            }
            picture.clone()
        }));
        for format in [Format::Gif, Format::Png] {
            let decoded = decode(&encode(&source, format));
            let pictures = |frames: &[Frame]| frames.iter().map(|frame| frame.picture.clone()).collect::<Vec<_>>();
            assert_eq!(pictures(&decoded), pictures(&source), "seed {seed}, {format:?}");
        }
    }
}

#[test]
fn gif_scenes_with_different_colours_get_their_own_palettes() {
    // Each scene has 225 colours, and shares few of them with the others.
    let source = frames((0..6).map(|scene: u32| {
        let color = |at: u32| [at % 15 * 17, at / 15 % 15 * 17, scene * 50].map(|sample| sample as u8);
        Picture::new(60, 60, Samples::Rgb, (0..3600).flat_map(color).collect()).expect("fits")
    }));
    for (decoded, source) in decode(&encode(&source, Format::Gif)).into_iter().zip(source) {
        assert!(decoded.picture == source.picture.to_rgba());
    }
}

#[test]
fn gif_keeps_the_speed_of_its_source() {
    for (delay_ms, expected) in [(33, [30, 30, 30, 40]), (16, [20; 4]), (0, [100; 4])] {
        let source = [0, 60, 120, 180].map(|grey| Frame {
            picture: Picture::filled(2, 2, &[grey; 3]),
            delay_ms,
        });
        let delays: Vec<u32> = decode(&encode(&source, Format::Gif))
            .iter()
            .map(|frame| frame.delay_ms)
            .collect();
        assert_eq!(delays, expected);
    }
}

#[test]
fn max_bytes_applies_to_animations() {
    let source = encode(&frames((0..3).map(|seed| noise(32, seed))), Format::Png);
    for format in ["webp", "gif"] {
        let max = run(&source, &format!("f:{format}")).expect("succeeds").bytes.len() * 2 / 3;
        let limited = run(&source, &format!("f:{format}/mb:{max}")).expect("succeeds").bytes;
        assert!(limited.len() <= max, "{format}: {} of {max} bytes", limited.len());
        assert_eq!(decode(&limited).len(), 3);
        assert_eq!(
            decode(&run(&source, &format!("f:{format}/mb:1")).expect("succeeds").bytes).len(),
            3
        );
    }
}

#[test]
fn truncated_animation_keeps_its_complete_frames() {
    let source = frames((0..4).map(|seed| noise(32, seed)));
    for format in FORMATS {
        let file = encode(&source, format);
        let output = run(&file[..file.len() * 7 / 8], "w:16").expect("succeeds");
        assert_eq!(
            (decode(&output.bytes).len(), output.truncation),
            (3, Some(Truncation { kept: 3, total: 4 })),
            "{format:?}"
        );
        assert!(run(&file[..file.len() / 8], "w:16").is_err(), "{format:?}");
    }
}

#[test]
fn dropped_frames_are_reported_also_from_the_cache() {
    let dir = tempfile::tempdir().expect("a directory");
    for count in [3, 5] {
        let file = encode(&frames((0..count).map(|seed| noise(4, seed))), Format::Gif);
        std::fs::write(dir.path().join(format!("{count}.gif")), file).expect("writes");
    }
    let server = Server::start(dir.path(), "[server]\nallow-origin = \"*\"\n[limits]\nframes-max = 3\n");
    for (options, name, expected) in [
        ("f:gif", "5.gif", "kept=3, total=5"),
        ("f:webp", "5.gif", "kept=3, total=5"),
        ("f:jpg", "5.gif", "kept=1, total=5"),
        ("skp:gif", "5.gif", ""),
        ("f:gif", "3.gif", ""),
    ] {
        for status in ["uri-miss", "memory"] {
            let response = server.get(&format!("/_/{options}/plain/local:///{name}"));
            assert!(response.header("cache-status").ends_with(status));
            assert_eq!(response.header("animation-truncated"), expected, "{options} {name}");
            assert_eq!(
                response.header("access-control-expose-headers").is_empty(),
                expected.is_empty()
            );
        }
    }
}
