//! SVG as design programs write it: text, embedded images, entities and encodings.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use thumbnails::picture::{Picture, Samples};

use crate::common::{Response, Server, quarters, to_png};
use crate::golden::decode;

const RED: &str = "<rect width='100%' height='100%' fill='red'/>";

fn svg(content: &str) -> String {
    format!("<svg xmlns='http://www.w3.org/2000/svg' width='120' height='60'>{content}</svg>")
}

fn image(attributes: &str, file: &[u8]) -> String {
    format!("<image {attributes} href='data:;base64,{}'/>", BASE64_STANDARD.encode(file))
}

fn get(config: &str, options: &str, file: impl AsRef<[u8]>) -> Response {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("a.svg"), file).expect("writes");
    Server::start(dir.path(), config).get(&format!("{options}/plain/local:///a.svg"))
}

fn render(options: &str, file: impl AsRef<[u8]>) -> Picture {
    let response = get("", options, file);
    assert_eq!(response.status, 200, "{}", response.text());
    decode(&response.body).to_rgba()
}

#[test]
fn text_is_drawn_or_the_missing_font_is_reported() {
    const FONTS: &str = "/usr/share/fonts/truetype/dejavu";
    if !std::path::Path::new(FONTS).is_dir() {
        return testkit::skip_missing("fonts-dejavu-core");
    }
    let text = |family: &str, words: &str| svg(&format!("<text y='45' font-size='30' font-family='{family}'>{words}</text>"));
    let ink = |picture: Picture| picture.pixels().chunks(4).filter(|pixel| pixel[3] > 128).count();
    for family in ["sans-serif", "serif", "monospace", "cursive"] {
        assert!(ink(render("/_", text(family, "Café"))) > 150, "{family}");
    }
    assert!(render("/_", text("Not Installed", "Café")) == render("/_", text("sans-serif", "Café")));
    let no_fonts = "[svg]\nsystem-fonts = false\n";
    get(no_fonts, "/_", text("serif", "Café")).must_fail(422, "svg.font-dirs");
    let own_fonts = format!("{no_fonts}font-dirs = [{FONTS:?}]\n");
    assert!(ink(decode(&get(&own_fonts, "/_", text("serif", "Café")).body)) > 150);
    get(&own_fonts, "/_", text("serif", "漢字")).must_fail(422, "no font has the character");
    get("", "/_", text("serif", &"<tspan>word</tspan>".repeat(20_000))).must_fail(422, "too many elements");
}

#[test]
fn embedded_images_are_drawn() {
    let raster = svg(&image("", &to_png(&quarters(120, 60))));
    for file in [svg(&image("", raster.as_bytes())), raster] {
        for width in [40, 120, 240] {
            let picture = render(&format!("/_/w:{width}"), &file);
            assert_eq!(
                [picture.pixel(3, 3), picture.pixel(width - 3, 3)],
                [[220, 30, 30, 255], [30, 200, 30, 255]]
            );
        }
    }
}

#[test]
fn a_large_embedded_image_is_scaled_without_aliasing() {
    let stripes = Picture::new(1320, 660, Samples::Rgb, [0, 0, 0, 255, 255, 255].repeat(660 * 660)).expect("fits");
    let file = svg(&image(
        "width='120'",
        &thumbnails::codec::bmp::encode_bmp(&stripes).expect("encodes"),
    ));
    assert!(file.len() > thumbnails::codec::svg::BYTES_MAX);
    let picture = render("/_", file);
    assert!((5..115).all(|x| picture.pixel(x, 30)[0].abs_diff(128) < 8));
}

#[test]
fn embedded_images_are_subject_to_the_limits() {
    let [one, other] = [100, 101].map(|width| image("", &to_png(&quarters(width, 60))));
    let config = "[limits]\nresolution-max = 0.01\n";
    assert_eq!(get(config, "/_", svg(&one.repeat(2))).status, 200);
    get(config, "/_", svg(&(one + &other))).must_fail(422, "megapixels");
    let nested = (0..3).fold(svg(RED), |inner, _| svg(&image("", inner.as_bytes())));
    get("", "/_", nested).must_fail(422, "levels deep");
}

#[test]
fn unreadable_embedded_images_are_left_out() {
    let png = to_png(&quarters(120, 60));
    let gif_without_palette = b"GIF89a\x01\0\x01\0\0\0\0,\0\0\0\0\x01\0\x01\0\0\x02\x02\x44\x01\0;";
    let unclosed_svg = b"<svg xmlns='http://www.w3.org/2000/svg'><g>";
    let unreadable = [
        &b"not an image"[..],
        &png[..20],
        &png[..png.len() / 2],
        gif_without_palette,
        unclosed_svg,
    ];
    let unreadable = unreadable.map(|file| image("width='120' height='60'", file)).concat();
    let picture = render(
        "/_",
        svg(&format!("{RED}{}{unreadable}", image("width='60' height='30'", &png))),
    );
    assert_eq!(
        [picture.pixel(45, 5), picture.pixel(100, 50)],
        [[30, 200, 30, 255], [255, 0, 0, 255]]
    );
}

#[test]
fn prologs_encodings_and_large_units_are_accepted() {
    let titled = svg(&format!("<title>Café</title>{RED}"));
    let files: [Vec<u8>; 6] = [
        format!(
            "<!DOCTYPE svg [<!ENTITY ns 'urn:a'>\n<!ENTITY st0 \"fill:red\">]>{}",
            svg("<rect xmlns:i='&ns;' width='120' height='60' style='&st0;'/>")
        )
        .into(),
        format!("<?xml version='1.0' encoding='ISO-8859-1'?>{titled}")
            .chars()
            .map(|c| c as u8)
            .collect(),
        format!("\u{feff}{titled}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect(),
        format!("\r\n<?xml version='1.0' encoding='utf-16'?>{titled}").into(),
        format!("<!-- {} -->{titled}", "<p>Licence</p> ".repeat(9000)).into(),
        titled.replace("width='120' height='60'", "viewBox='0 0 60000 30000'").into(),
    ];
    for file in files {
        let picture = render("/_/w:32", &file);
        assert_eq!((picture.size(), picture.pixel(9, 9)), ((32, 16), &[255, 0, 0, 255][..]));
        assert_eq!(get("", "/info/_", &file).status, 200);
    }
}

#[test]
fn entities_that_could_expand_without_limit_are_rejected() {
    let long = format!("<!ENTITY a '{}'>", "x".repeat(1000));
    for entities in [
        "<!ENTITY b 'x'><!ENTITY a '&b;&b;'>",
        "<!ENTITY a SYSTEM 'b.txt'>",
        "<!ENTITY a '&#60;g/>'>",
        &long,
    ] {
        let file = format!("<!DOCTYPE svg [{entities}]>{}", svg(&"&a;".repeat(10_000)));
        for options in ["/_/f:png", "/_/f:svg"] {
            get("", options, &file).must_fail(422, "entities");
        }
    }
}

#[test]
fn the_canvas_is_subject_to_the_memory_limits() {
    for options in ["/_/w:60000", "/_/c:1:1/w:500"] {
        get("", options, svg(RED)).must_fail(422, "limits.decoded-max");
    }
    get("[server]\nmemory-max = \"16MiB\"\n", "/_/w:4000", svg(RED)).must_fail(422, "server.memory-max");
}

#[test]
fn trimming_applies_to_svg() {
    assert_eq!(
        render("/_/t:10", svg("<rect x='10' y='10' width='30' height='20'/>")).size(),
        (30, 20)
    );
}

#[test]
fn svg_results_are_sanitized() {
    let clean = svg("<a href='https://example.com/'><use href='#a'/></a>");
    assert_eq!(get("", "/_/w:9/f:svg", &clean).text(), clean);
    let active = svg(
        "<script onload='a()'>a()</script><a onclick='a()' href=' Java&#9;Script:a()'><set attributeName='href' to='b'/></a>",
    );
    let response = get("", "/_/f:svg", &active);
    assert_eq!(response.text(), svg("<a  ></a>"));
    assert!(response.header("content-security-policy").contains("sandbox"));
    assert_eq!(
        get("[svg]\nsanitize = false\nrasterize = false\n", "/_", &active).text(),
        active
    );
    get("", "/_/f:svg", to_png(&quarters(8, 8))).must_fail(422, "requires an SVG source");
}
