//! Files written by other programs, in each colour model and alpha convention, compared with what libvips decodes.

use std::process::Command;

use tempfile::TempDir;
use thumbnails::codec::png as png_codec;
use thumbnails::header;
use thumbnails::picture::{Frame, Picture, Samples};

use crate::color::{self, assert_swatches};
use crate::common::{Response, Server, to_png};
use crate::golden::decode;

/// A server over a directory with the gradients `rgb.png` and `rgba.png`, and their conversions `grey.v`, `greya.v` and `cmyk.v`.
struct Fixture {
    server: Server,
    dir: TempDir,
}

fn gradient(samples: Samples) -> Picture {
    let row = |y: u8| {
        (0..200).flat_map(move |x| {
            [30 + x, 220 - y, 40 + x / 2 + y / 2, 100 + y]
                .into_iter()
                .take(samples.bytes())
        })
    };
    Picture::new(200, 136, samples, (0..136).flat_map(row).collect()).expect("fits")
}

/// The mean absolute difference of all samples, including alpha.
fn difference(one: Picture, other: Picture) -> f64 {
    if one.size() != other.size() {
        return f64::INFINITY;
    }
    let (one, other) = (one.to_rgba(), other.to_rgba());
    let differences = one
        .pixels()
        .iter()
        .zip(other.pixels())
        .map(|(one, other)| f64::from(one.abs_diff(*other)));
    differences.sum::<f64>() / one.pixels().len() as f64
}

impl Fixture {
    fn new(programs: &[&str]) -> Option<Fixture> {
        if let Some(missing) = programs
            .iter()
            .chain(&["vips"])
            .find(|program| Command::new(program).output().is_err())
        {
            testkit::skip_missing(missing);
            return None;
        }
        let dir = tempfile::tempdir().expect("a directory");
        let fixture = Fixture {
            server: Server::start(dir.path(), "[cache]\nmemory-max = \"0B\"\n"),
            dir,
        };
        fixture.write("rgb.png", &to_png(&gradient(Samples::Rgb)));
        fixture.write("rgba.png", &to_png(&gradient(Samples::Rgba)));
        fixture.run("vips colourspace rgb.png grey.v b-w; vips colourspace rgba.png greya.v b-w; vips copy rgba.png cmyk.v --interpretation cmyk");
        Some(fixture)
    }

    fn run(&self, script: &str) {
        let output = Command::new("sh")
            .args(["-efc", script])
            .current_dir(&self.dir)
            .output()
            .expect("starts");
        assert!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.dir.path().join(name), bytes).expect("writes");
    }

    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.dir.path().join(name)).expect("reads")
    }

    fn get(&self, options: &str, name: &str) -> Response {
        self.server.get(&format!("/_/{options}/plain/local:///{name}"))
    }

    fn by_libvips(&self, name: &str) -> Picture {
        self.run(&format!("vips thumbnail {name} reference.png 1000 --size down"));
        decode(&self.read("reference.png"))
    }

    /// Each script writes the file `name`, which must decode like `reference` does in libvips.
    fn must_match(&self, name: &str, reference: &str, scripts: &[&str]) {
        let failures = scripts.iter().filter_map(|script| {
            self.run(script);
            let response = self.get("f:png", name);
            if response.status != 200 {
                return Some(format!("{script}: {}", response.text()));
            }
            let difference = difference(decode(&response.body), self.by_libvips(reference));
            (difference > 3.0).then(|| format!("{script}: differs by {difference:.1}"))
        });
        let failures: Vec<String> = failures.collect();
        assert!(failures.is_empty(), "{failures:#?}");
    }
}

#[test]
fn tiff_colour_models_match_libvips() {
    let Some(fixture) = Fixture::new(&["tiffset"]) else { return };
    fixture.must_match(
        "a.tif",
        "a.tif",
        &[
            "vips copy grey.v a.tif[miniswhite]",
            "vips copy grey.v a.tif[bitdepth=2]",
            "vips copy grey.v a.tif[bitdepth=4]",
            "vips copy greya.v a.tif",
            "vips copy rgba.png a.tif",
            "vips colourspace rgba.png a.tif rgb16",
            "vips colourspace rgb.png a.tif scrgb",
            "vips colourspace rgb.png a.tif labq",
            "vips colourspace rgb.png a.tif labs",
            "vips copy cmyk.v a.tif",
            "vips bandjoin_const cmyk.v a.tif 128",
            "vips icc_transform rgb.png a.tif cmyk",
            "vips icc_transform rgb.png a.tif p3",
            "vips copy rgb.png b.tif; tiffmedian b.tif a.tif",
        ],
    );
    fixture.must_match("a.tif", "rgba.png", &["vips copy rgba.png a.tif[premultiply]"]);
    fixture.run("vips cast grey.v a.tif float");
    fixture.get("w:9", "a.tif").must_fail(422, "from 0 to 1");
    fixture.must_match(
        "a.tif",
        "b.tif",
        &["vips copy rgb.png b.tif; tiffcp -r 8 b.tif a.tif; tiffset -s 530 1 1 a.tif; tiffset -s 262 6 a.tif; tiff2rgba a.tif b.tif"],
    );
}

#[test]
fn tiff_compressions_and_layouts_match_libvips() {
    let Some(fixture) = Fixture::new(&["tiffcp"]) else { return };
    fixture.run("vips copy rgb.png rgb.tif; vips copy grey.v grey.tif; tiffdither grey.tif bits.tif");
    fixture.must_match(
        "a.tif",
        "a.tif",
        &[
            "tiffcp -c jpeg -r 16 rgb.tif a.tif",
            "tiffcp -c jpeg:r -t -w 64 -l 64 rgb.tif a.tif",
            "tiffcp -c jpeg -r 32 grey.tif a.tif",
            "vips copy cmyk.v a.tif[compression=jpeg]",
            "tiffcp -c g3:1d bits.tif a.tif",
            "tiffcp -c g3:2d:fill -f lsb2msb -r 50 bits.tif a.tif",
            "tiffcp -c g4 bits.tif a.tif; tiffset -s 262 0 a.tif",
            "tiffcp -c packbits bits.tif a.tif",
            "tiffcp -c lzw bits.tif a.tif",
            "tiffcp -c lzw:2 -t -w 48 -l 48 rgb.tif a.tif",
            "tiffcp -c zip:2 -t -w 48 -l 48 grey.tif a.tif",
            "vips copy rgba.png a.tif[compression=lzw,predictor=horizontal]",
            "vips copy greya.v a.tif[compression=deflate,predictor=horizontal]",
            "vips colourspace rgb.png a.tif[compression=lzw,predictor=horizontal] rgb16",
            "vips colourspace rgb.png b.tif rgb16; tiffcp -B -8 -c zip:2 b.tif a.tif",
            "cp rgb.tif a.tif; tiffset -s 274 6 a.tif",
        ],
    );
    fixture.must_match(
        "a.tif",
        "rgb.png",
        &[
            "tiffcp -p separate -c lzw -f lsb2msb -r 50 rgb.tif a.tif",
            "tiffcp -p separate -t -w 64 -l 64 rgb.tif a.tif",
        ],
    );
}

#[test]
fn jpeg_png_and_webp_match_libvips() {
    let Some(fixture) = Fixture::new(&[]) else { return };
    fixture.must_match(
        "a.jpg",
        "a.jpg",
        &[
            "vips copy grey.v a.jpg",
            "vips copy cmyk.v a.jpg",
            "vips icc_transform rgb.png a.jpg cmyk",
        ],
    );
    fixture.must_match(
        "a.png",
        "a.png",
        &[
            "vips copy greya.v a.png",
            "vips copy rgba.png a.png[palette]",
            "vips colourspace rgba.png a.png grey16",
        ],
    );
    fixture.must_match(
        "a.png",
        "rgb.png",
        &["head -c -12 rgb.png > a.png", "head -c -5 rgb.png > a.png"],
    );
    fixture.must_match(
        "a.webp",
        "a.webp",
        &["vips copy rgba.png a.webp", "vips copy rgba.png a.webp[lossless]"],
    );
}

#[test]
fn jpeg_xl_matches_its_source() {
    let Some(fixture) = Fixture::new(&[]) else { return };
    for source in ["rgb.png", "rgba.png", "grey.v", "greya.v"] {
        fixture.must_match(
            "a.jxl",
            source,
            &[
                &format!("vips copy {source} a.jxl[effort=3]"),
                &format!("vips copy {source} a.jxl[lossless,effort=3]"),
            ],
        );
    }
    fixture.must_match(
        "a.jxl",
        "rgb.png",
        &[
            "vips icc_transform rgb.png a.jxl[lossless,effort=3] p3",
            "vips colourspace rgb.png a.jxl[effort=3] rgb16",
        ],
    );
    fixture.run("head -c -40 a.jxl > b.jxl");
    fixture.get("w:9", "b.jxl").must_fail(422, "truncated");
}

#[cfg(feature = "avif")]
#[test]
fn avif_matches_its_source() {
    let Some(fixture) = Fixture::new(&["avifenc"]) else { return };
    let script = |options: &str| format!("avifenc -s 10 --min 0 --max 8 {options} rgba.png a.avif");
    let scripts = [
        "--grid 2x2 -y 420",
        "--premultiply",
        "-d 10 -r limited -y 422",
        "-d 12 --cicp 1/13/9",
        "--cicp 1/13/0",
        "--cicp 1/13/8",
    ]
    .map(script);
    fixture.must_match("a.avif", "rgba.png", &scripts.each_ref().map(String::as_str));
    fixture.run("vips crop rgba.png b.v 20 10 100 60; vips rot b.v b.png d270");
    fixture.must_match("a.avif", "b.png", &[&script("--crop 20,10,100,60 --irot 1")]);
}

#[cfg(feature = "avif")]
#[test]
fn avif_with_alpha_on_each_tile_keeps_it() {
    let Some(fixture) = Fixture::new(&["avifenc"]) else { return };
    fixture.run("avifenc -s 10 --min 0 --max 8 --grid 2x1 rgba.png grid.avif");
    let mut file = fixture.read("grid.avif");
    // Item 1 is the grid of tiles 2 and 3, and item 4 is the alpha grid of tiles 5 and 6. Attach those to the tiles instead.
    let references = b"\0\0\0\x10dimg\0\x01\0\x02\0\x02\0\x03\
                       \0\0\0\x0eauxl\0\x05\0\x01\0\x02\0\0\0\x10auxl\0\x06\0\x01\0\x03\0\0";
    let name_at = file.windows(4).position(|name| name == b"iref").expect("has references");
    assert_eq!(usize::from(file[name_at - 1]), 12 + references.len());
    file[name_at + 8..][..references.len()].copy_from_slice(references);
    fixture.write("tiles.avif", &file);
    fixture.must_match("tiles.avif", "rgba.png", &["true"]);
}

#[test]
fn hdr_is_tone_mapped_in_every_format() {
    let Some(fixture) = Fixture::new(&["avifenc", "heif-enc", "cjxl"]) else {
        return;
    };
    fixture.write("stored.png", &to_png(&color::stored()));
    fixture.run("vips copy stored.png stored.ppm[strip]");
    let avifenc = |cicp: &str| format!("avifenc -s 10 --min 0 --max 0 -d 10 --cicp {cicp} stored.png a.avif");
    let cjxl = |transfer: &str| format!("cjxl -d 0 -e 1 -x color_space=RGB_D65_202_Rel_{transfer} stored.ppm a.jxl");
    fixture.write("pq.png", &color::with_pq_profile());
    for (name, script, expected) in [
        ("a.avif", avifenc("9/16/9"), color::PQ),
        ("a.avif", avifenc("9/18/9"), color::HLG),
        ("a.avif", avifenc("1/8/1"), color::LINEAR),
        ("a.avif", avifenc("1/1/1"), color::STORED),
        ("a.jxl", cjxl("PeQ"), color::PQ),
        ("a.jxl", cjxl("HLG"), color::HLG),
        ("a.heic", "heif-enc -L -p chroma=444 pq.png -o a.heic".to_owned(), color::PQ),
    ] {
        if name != "a.avif" || cfg!(feature = "avif") {
            fixture.run(&script);
            assert_swatches(&decode(&fixture.get("f:png", name).body), expected, 4, &script);
        }
    }
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn layered_jpeg_xl_decodes_within_the_memory_limit() {
    let Some(fixture) = Fixture::new(&["jxl_from_tree"]) else {
        return;
    };
    // Each layer is flat. The last one is grey and opaque.
    let layers = "NotLast\n- Set 128\n".repeat(40);
    fixture.write(
        "tree.txt",
        format!("Width 256\nHeight 256\nRCT 0\nAlpha\n{layers}if c > 2\n- Set 255\n- Set 77\n").as_bytes(),
    );
    fixture.run("jxl_from_tree tree.txt a.jxl");
    let response = fixture.get("f:png", "a.jxl");
    assert_eq!(response.picture(), ("png", 256, 256));
    assert_eq!(decode(&response.body).pixel(9, 9), [77; 3]);
    for (section, key) in [("limits", "decoded-max"), ("server", "memory-max")] {
        let server = Server::start(fixture.dir.path(), &format!("[{section}]\n{key} = \"48MiB\"\n"));
        server
            .get("/_/plain/local:///a.jxl")
            .must_fail(422, &format!("{section}.{key}"));
    }
}

/// Compares shrinking while decoding with scaling the full image.
#[test]
fn tiff_and_avif_are_shrunk_while_decoding() {
    let Some(fixture) = Fixture::new(&["tiffcp", "avifenc"]) else {
        return;
    };
    fixture.run("vips crop rgb.png odd.png 0 0 197 131; vips copy odd.png odd.tif");
    let full_size = Server::start(
        fixture.dir.path(),
        "[cache]\nmemory-max = \"0B\"\n[output]\ndecode-margin = 8.0\n",
    );
    for (name, script) in [
        ("a.tif", "tiffcp -c lzw:2 -r 7 odd.tif a.tif"),
        ("a.tif", "tiffcp -c zip -t -w 48 -l 16 odd.tif a.tif"),
        ("a.tif", "tiffcp -c jpeg -r 16 odd.tif a.tif"),
        ("a.tif", "tiffcp -c jpeg -t -w 64 -l 64 odd.tif a.tif"),
        ("a.tif", "tiffcp -p separate odd.tif a.tif"),
        ("a.tif", "vips colourspace odd.png a.tif[tile] rgb16"),
        ("a.tif", "vips copy grey.v a.tif[bitdepth=4,miniswhite]"),
        ("a.tif", "vips copy cmyk.v a.tif"),
        ("a.avif", "avifenc -s 10 -y 420 odd.png a.avif"),
        ("a.avif", "avifenc -s 10 -y 422 -d 10 -r limited odd.png a.avif"),
        ("a.avif", "avifenc -s 10 -y 444 -d 12 odd.png a.avif"),
        ("a.avif", "avifenc -s 10 -y 400 odd.png a.avif"),
        ("a.avif", "avifenc -s 10 -y 420 --grid 2x2 rgb.png a.avif"),
    ] {
        if name == "a.avif" && !cfg!(feature = "avif") {
            continue;
        }
        fixture.run(script);
        for width in [48, 24, 12] {
            let options = format!("w:{width}/f:png");
            let expected = full_size.get(&format!("/_/{options}/plain/local:///{name}"));
            let difference = difference(decode(&fixture.get(&options, name).body), decode(&expected.body));
            assert!(difference < 3.0, "{script}, width {width}: {difference}");
        }
    }
}

#[test]
fn heic_matches_libvips_and_keeps_to_its_declared_size() {
    let Some(fixture) = Fixture::new(&["heif-enc"]) else { return };
    fixture.must_match(
        "a.heic",
        "a.heic",
        &[
            "vips copy rgba.png a.heic[bitdepth=8]",
            "vips copy rgb.png a.heic[bitdepth=10]",
            "vips icc_transform rgb.png b.png p3; heif-enc b.png -o a.heic",
            "vips crop rgb.png b.png 0 0 33 21; heif-enc b.png -o a.heic",
            "vips crop rgba.png b.png 0 0 33 21; heif-enc b.png -o a.heic",
            "heif-enc -t 100 rgb.png -o a.heic",
        ],
    );
    assert_eq!(fixture.get("eth:0", "a.heic").picture(), ("jpg", 200, 136));
    assert_eq!(fixture.get("eth:1", "a.heic").picture(), ("jpg", 100, 68));
    let mut file = fixture.read("a.heic");
    let width_at = file.windows(4).position(|name| name == b"ispe").expect("has a size") + 8;
    for (width, error) in [(8u32, "larger than the header"), (1 << 20, "megapixels")] {
        file[width_at..width_at + 4].copy_from_slice(&width.to_be_bytes());
        fixture.write("a.heic", &file);
        fixture.get("w:9", "a.heic").must_fail(422, error);
    }
}

#[test]
fn missing_libheif_is_reported_with_its_package() {
    let Some(fixture) = Fixture::new(&[]) else { return };
    fixture.run("vips copy rgb.png a.heic; touch libheif.so.1");
    let server = Server::with_env(
        fixture.dir.path(),
        &[("LD_LIBRARY_PATH", fixture.dir.path().to_str().expect("UTF-8"))],
    );
    for source in ["a.heic", "rgb.png@heic"] {
        server
            .get(&format!("/_/plain/local:///{source}"))
            .must_fail(422, "install libheif1");
    }
}

#[test]
fn libvips_reads_every_output_format() {
    let Some(fixture) = Fixture::new(&[]) else { return };
    for format in ["tiff", "bmp", "ico", "heic", "jxl"] {
        for source in ["rgb.png", "rgba.png"] {
            let response = fixture.get(&format!("f:{format}"), source);
            assert_eq!(response.picture(), (format, 200, 136));
            let name = format!("out.{format}");
            fixture.write(&name, &response.body);
            for decoded in [fixture.by_libvips(&name), decode(&response.body)] {
                let difference = difference(decoded, decode(&fixture.read(source)));
                assert!(difference < 2.0, "{source} as {format}: {difference}");
            }
        }
    }
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn corrupt_files_of_every_decoder_do_not_panic() {
    let Some(fixture) = Fixture::new(&["tiffcp"]) else { return };
    let files = [
        "a.tif[compression=jpeg]",
        "a.tif[compression=lzw,tile,tile-width=16,tile-height=16]",
        "a.tif[compression=deflate]",
        "a.tif[bigtiff]",
        "a.jxl",
    ]
    .map(|target| {
        fixture.run(&format!("vips crop rgb.png b.png[strip] 0 0 20 6; vips copy b.png {target}"));
        fixture.read(&target[..5])
    });
    fixture.run("vips crop grey.v a.tif[compression=ccittfax4,bitdepth=1] 0 90 200 9");
    let corpus = [&files[..], &[fixture.read("a.tif"), animated_png(false)]].concat();
    blob_store::fuzz::run(6, 5000, &corpus, thumbnails::fuzz::image_file);
}

/// Four frames of 8x8: red; half-transparent blue at the left, undone; green at the right, cleared; nothing new.
fn animated_png(has_separate_still: bool) -> Vec<u8> {
    use png::{BlendOp, DisposeOp};
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, 8, 8);
    encoder.set_color(png::ColorType::Rgba);
    encoder.set_animated(4, 3).expect("valid");
    encoder.set_sep_def_img(has_separate_still).expect("valid");
    encoder.set_frame_delay(1, 4).expect("valid");
    let mut writer = encoder.write_header().expect("writes");
    if has_separate_still {
        writer.write_image_data(&[255; 256]).expect("writes");
    }
    for (left, width, pixel, dispose) in [
        (0, 8, [255, 0, 0, 255], DisposeOp::None),
        (0, 4, [0, 0, 255, 128], DisposeOp::Previous),
        (4, 4, [0, 255, 0, 255], DisposeOp::Background),
        (0, 4, [0; 4], DisposeOp::None),
    ] {
        writer
            .set_frame_dimension(width, 8)
            .and(writer.set_frame_position(left, 0))
            .expect("valid");
        writer
            .set_blend_op(BlendOp::Over)
            .and(writer.set_dispose_op(dispose))
            .expect("valid");
        writer.write_image_data(&pixel.repeat(width as usize * 8)).expect("writes");
    }
    writer.finish().expect("writes");
    file
}

#[test]
fn animated_png_stays_animated() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Server::start(dir.path(), "");
    for has_separate_still in [false, true] {
        std::fs::write(
            dir.path().join(format!("{has_separate_still}.png")),
            animated_png(has_separate_still),
        )
        .expect("writes");
        let get = |options: &str| {
            server
                .get(&format!("/_/{options}/plain/local:///{has_separate_still}.png"))
                .body
        };
        let mut seen = Vec::new();
        let loops = png_codec::decode_frames(&get("w:8"), 9, |Frame { picture, delay_ms }| {
            assert_eq!(delay_ms, 250);
            seen.push([picture.pixel(0, 0).to_vec(), picture.pixel(7, 0).to_vec()]);
            anyhow::Ok(())
        });
        assert_eq!(loops.expect("decodes"), 3);
        let red = [255, 0, 0, 255];
        assert_eq!(
            seen,
            [[red, red], [[127, 0, 128, 255], red], [red, [0, 255, 0, 255]], [red, [0; 4]]]
        );
        for (format, frames) in [("png", 4), ("webp", 4), ("gif", 4), ("jpg", 1)] {
            let info = header::read(&get(&format!("w:4/f:{format}")), 9).expect("valid");
            assert_eq!((info.width, info.frames), (4, frames), "{format}");
        }
    }
}
