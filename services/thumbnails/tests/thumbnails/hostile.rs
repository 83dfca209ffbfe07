//! Malicious files that are designed to consume memory or time, or to leak secrets. Each must be rejected from its
//! header, before anything is decoded, and for the right reason.

use std::io::Write as _;

use thumbnails::codec::{Meta, png};
use thumbnails::config::Config;
use thumbnails::error::Error;
use thumbnails::picture::Picture;
use thumbnails::pipeline::Job;
use thumbnails::{header, service};

use crate::common::{Server, quarters, to_png};
use crate::golden::{defaults, options};

const RESOLUTION: &str = "limits.resolution-max";
const MEMORY: &str = "limits.decoded-max";
const NOT_AN_IMAGE: &str = "not an image";

/// Asserts that the estimate, which decodes no pixels, fails with the status 422 and a message that has `reason`.
fn must_reject(name: &str, bytes: &[u8], text: &str, reason: &str) {
    let options = options(text);
    let defaults = defaults();
    let job = Job {
        bytes,
        options: &options,
        defaults: &defaults,
        accepted: &[],
        cancelled: &|| false,
    };
    let rejected = job.estimate().err().unwrap_or_else(|| panic!("{name} was not rejected"));
    let message = rejected.to_string();
    assert!(message.contains(reason), "{name}: {message}");
    assert_eq!(Error::from(rejected).status().as_u16(), 422, "{name}");
}

fn png_of(width: u32, height: u32) -> Vec<u8> {
    let mut png = to_png(&quarters(8, 8));
    png[16..20].copy_from_slice(&width.to_be_bytes());
    png[20..24].copy_from_slice(&height.to_be_bytes());
    png
}

/// Computes the CRC-32 of PNG and zip, one bit at a time.
fn crc(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(u32::MAX, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| crc >> 1 ^ (0xedb8_8320 * (crc & 1)))
    })
}

/// Builds a small PNG whose rows inflate to 75 MB, although its header declares 8x8 pixels.
fn png_that_inflates() -> Vec<u8> {
    let mut png = to_png(&Picture::filled(5000, 5000, &[7, 7, 7]));
    png[16..20].copy_from_slice(&8u32.to_be_bytes());
    png[20..24].copy_from_slice(&8u32.to_be_bytes());
    let crc = crc(&png[12..29]);
    png[29..33].copy_from_slice(&crc.to_be_bytes());
    png
}

/// Builds a small PNG whose profile inflates to 64 MiB.
fn png_with_a_profile_that_inflates() -> Vec<u8> {
    let profile = vec![0; 64 << 20];
    let meta = Meta {
        icc: Some(&profile),
        ..Meta::default()
    };
    png::encode(&quarters(8, 8), png::Settings { colors: 0 }, meta).expect("encodes")
}

fn jpeg_of(width: u16, height: u16, marker: u8) -> Vec<u8> {
    let mut jpeg = b"\xff\xd8\xff".to_vec();
    jpeg.extend([marker, 0, 17, 8]);
    jpeg.extend(height.to_be_bytes());
    jpeg.extend(width.to_be_bytes());
    jpeg.extend([3, 1, 0x22, 0, 2, 0x11, 0, 3, 0x11, 0, 0xff, 0xda, 0, 2]);
    jpeg
}

fn gif_of(width: u16, height: u16, frames: usize) -> Vec<u8> {
    let mut gif = b"GIF89a".to_vec();
    gif.extend(width.to_le_bytes());
    gif.extend(height.to_le_bytes());
    gif.extend([0x80, 0, 0, 0, 0, 0, 255, 255, 255]);
    for _ in 0..frames {
        gif.extend(b"\x2c\0\0\0\0\x01\0\x01\0\0\x02\x02\x44\x01\0");
    }
    gif.push(0x3b);
    gif
}

fn webp_of(width: u32, height: u32) -> Vec<u8> {
    let mut webp = b"RIFF\x16\0\0\0WEBPVP8X\x0a\0\0\0\0\0\0\0".to_vec();
    webp.extend(&(width - 1).to_le_bytes()[..3]);
    webp.extend(&(height - 1).to_le_bytes()[..3]);
    webp
}

#[test]
fn decompression_bombs_are_rejected_from_their_header() {
    let bmp = [
        &b"BM\0\0\0\0\0\0\0\0\x36\0\0\0\x28\0\0\0"[..],
        &60_000u32.to_le_bytes(),
        &60_000u32.to_le_bytes(),
        &[1, 0, 24, 0],
    ]
    .concat();
    let tiff = b"II*\0\x08\0\0\0\x02\0\0\x01\x04\0\x01\0\0\0\xff\xff\0\0\x01\x01\x04\0\x01\0\0\0\xff\xff\0\0\0\0\0\0".to_vec();
    for (name, bytes, reason) in [
        ("png of 4 gigapixels each way", png_of(u32::MAX, u32::MAX), RESOLUTION),
        ("png of 100 megapixels", png_of(10_000, 10_000), RESOLUTION),
        ("png that overflows", png_of(0x8000_0001, 2), RESOLUTION),
        ("jpeg", jpeg_of(65_535, 65_535, 0xc0), RESOLUTION),
        ("progressive jpeg beyond memory", jpeg_of(7_000, 7_000, 0xc2), MEMORY),
        ("gif of a huge canvas", gif_of(65_535, 65_535, 1), RESOLUTION),
        ("gif of 100,000 frames", gif_of(10, 10, 100_000), "limits.frames-file-max"),
        (
            "gif of many large frames",
            gif_of(4000, 4000, 20),
            "limits.frames-resolution-max",
        ),
        ("webp", webp_of(16_777_216, 16_777_216), RESOLUTION),
        ("bmp", bmp, RESOLUTION),
        ("tiff", tiff, RESOLUTION),
        ("nothing", Vec::new(), NOT_AN_IMAGE),
        ("text", b"hello".to_vec(), NOT_AN_IMAGE),
        ("a page", b"<html><svg></svg></html>"[..6].to_vec(), NOT_AN_IMAGE),
        ("a document", b"%PDF-1.4 \xff\xd8\xff".to_vec(), NOT_AN_IMAGE),
        ("a program", b"\x7fELF\x89PNG\r\n\x1a\n".to_vec(), NOT_AN_IMAGE),
        ("zeros", vec![0; 1 << 20], NOT_AN_IMAGE),
    ] {
        must_reject(name, &bytes, "w:100", reason);
    }
    // The time for a header must not grow with the frames beyond the limit.
    let frames_max = Config::default().limits.frames_file_max;
    let info = header::read_image(&gif_of(10, 10, 100_000), frames_max, false).expect("has a header");
    assert_eq!(info.frames, frames_max + 1);
    // The final crop is small, but the scaled image that it is cut from is huge.
    for (bytes, options) in [
        (png_of(65_535, 1), "rs:fill:300:300:1"),
        (jpeg_of(65_535, 1, 0xc0), "rs:fill:300:300:1"),
        (gif_of(10, 10, 60), "rs:fit:4096:4096:1:1/f:gif"),
    ] {
        must_reject(options, &bytes, options, MEMORY);
    }
    let mut gif = gif_of(1, 1, 1);
    let frame = gif.iter().position(|byte| *byte == 0x2c).expect("a frame");
    gif[frame + 5..frame + 9].copy_from_slice(&[0, 0x40, 0, 0x40]);
    must_reject("a frame far beyond its canvas", &gif, "w:100", "header is corrupt");
    let (small, huge) = (to_png(&quarters(10, 10)), "w:100000/h:100000/el:1");
    must_reject("a result beyond all bounds", &small, huge, "limits.result-side-max");
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn phone_photos_fit_in_the_default_memory() {
    let config = Config::default();
    let defaults = service::defaults(&config);
    // Photos of 50 megapixels and 20 MB, both baseline and progressive.
    let file = 20 << 20;
    let [baseline, progressive] = [0xc0, 0xc2].map(|marker| jpeg_of(8160, 6120, marker));
    let (progressive_40, png) = (jpeg_of(8000, 5000, 0xc2), png_of(8160, 6120));
    for (photo, text) in [
        (&baseline, "f:webp"),
        (&baseline, "w:7000"),
        (&baseline, "w:2000"),
        (&progressive_40, "f:jpg"),
        (&png, "f:png"),
        (&progressive, "w:300"),
        (&progressive, "c:0.5:0.5/w:1000"),
        (&progressive, "w:2000"),
    ] {
        let job = Job {
            bytes: photo,
            options: &options(text),
            defaults: &defaults,
            accepted: &[],
            cancelled: &|| false,
        };
        let bytes = job.estimate().unwrap_or_else(|error| panic!("{text}: {error}")).bytes + file;
        assert!(bytes <= config.server.memory_max.0, "{text}: {bytes}");
    }
}

/// After scaling along one axis, the intermediate image can be far larger than both source and result.
#[test]
fn estimate_includes_intermediate_images() {
    let (options, defaults) = (options("rs:force:1:4000:1"), defaults());
    let job = Job {
        bytes: &jpeg_of(65_000, 10, 0xc0),
        options: &options,
        defaults: &defaults,
        accepted: &[],
        cancelled: &|| false,
    };
    assert!(job.estimate().expect("is within the limits").bytes > 65_000 * 4000 * 3);
}

/// A file whose content contradicts its header must fail in the decoder, within the memory that the header implies.
#[test]
fn files_with_false_headers_fail_in_the_decoder() {
    for bytes in [png_of(8, 4), png_of(9, 8), gif_of(1, 1, 1)[..20].to_vec(), webp_of(8, 8)] {
        let options = options("w:4");
        let defaults = defaults();
        let job = Job {
            bytes: &bytes,
            options: &options,
            defaults: &defaults,
            accepted: &[],
            cancelled: &|| false,
        };
        let error = job.run().expect_err("the file is smaller than its header declares");
        assert_eq!(Error::from(error).status().as_u16(), 422);
    }
}

/// Randomly corrupts valid files of each format. The outcome is a result or an error, never a panic.
#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn corrupt_files_never_panic() {
    let picture = quarters(24, 16);
    let mut state = 0x9e37_79b9_u32;
    let mut random = move || {
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        state as usize
    };
    let defaults = defaults();
    let (small, whole) = (options("w:5"), options("f:png"));
    for format in [
        "jpg",
        "png",
        "webp",
        "gif",
        #[cfg(feature = "avif")]
        "avif",
    ] {
        let source = crate::golden::run(&to_png(&picture), &format!("f:{format}"))
            .expect("succeeds")
            .bytes;
        for round in 0..150 {
            let mut bytes = source.clone();
            for _ in 0..1 + round % 4 {
                let at = random() % bytes.len();
                bytes[at] = random() as u8;
            }
            if round % 5 == 0 {
                bytes.truncate(random() % bytes.len());
            }
            let job = Job {
                bytes: &bytes,
                options: if round % 2 == 0 { &small } else { &whole },
                defaults: &defaults,
                accepted: &[],
                cancelled: &|| false,
            };
            let _any = job.run();
        }
    }
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn rejecting_bombs_does_not_grow_server_memory() {
    let folder = tempfile::tempdir().expect("a directory");
    let write = |name: &str, bytes: &[u8]| {
        std::fs::File::create(folder.path().join(name))
            .and_then(|mut file| file.write_all(bytes))
            .expect("writes")
    };
    write("good.png", &to_png(&quarters(64, 64)));
    write("bomb.png", &png_of(60_000, 60_000));
    write("bomb.jpg", &jpeg_of(65_535, 65_535, 0xc2));
    write("bomb.gif", &gif_of(100, 100, 100_000));
    write("page.svg", b"<!DOCTYPE svg [<!ENTITY a '&a;&a;'>]><svg/>");
    write("flat.png", &to_png(&Picture::filled(3000, 3000, &[7, 7, 7])));
    let server = Server::start(folder.path(), "[limits]\nresolution-max = 5.0\n");
    assert_eq!(server.get("/_/w:10/plain/local:///good.png").status, 200);
    let before = server.rss();
    for _ in 0..20 {
        for name in ["bomb.png", "bomb.jpg", "bomb.gif", "page.svg", "flat.png"] {
            assert_eq!(server.get(&format!("/_/w:10/plain/local:///{name}")).status, 422, "{name}");
        }
    }
    let grown = server.rss().saturating_sub(before);
    assert!(grown < 24 << 20, "{grown} bytes more after only rejections");
    assert_eq!(server.get("/_/w:10/plain/local:///good.png").status, 200);
}

/// Inflated data is never held in full: rows beyond the declared height are not read, and the profile size is limited.
#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn inflating_files_do_not_grow_server_memory() {
    let folder = tempfile::tempdir().expect("a directory");
    let files = [
        ("rows.png", png_that_inflates()),
        ("profile.png", png_with_a_profile_that_inflates()),
    ];
    for (name, bytes) in &files {
        assert!(bytes.len() < 1 << 20, "{name} is {} bytes", bytes.len());
        std::fs::write(folder.path().join(name), bytes).expect("writes");
    }
    std::fs::write(folder.path().join("good.png"), to_png(&quarters(64, 64))).expect("writes");
    let server = Server::start(folder.path(), "");
    assert_eq!(server.get("/_/w:10/plain/local:///good.png").status, 200);
    let before = server.rss();
    for number in 0..20 {
        for (name, _) in &files {
            // The cache buster forces each request to be processed.
            let response = server.get(&format!("/_/w:10/cb:{number}/plain/local:///{name}"));
            assert_eq!(response.status, 200, "{name}");
        }
    }
    let grown = server.rss().saturating_sub(before);
    assert!(grown < 32 << 20, "{grown} bytes more");
    assert_eq!(server.get("/_/w:11/plain/local:///good.png").status, 200);
}
