//! SVG: rendered at the requested size, with text and embedded images. External references are never loaded.

mod cost;
mod embedded;
mod expansion;
mod fonts;
mod parser;
mod sanitize;
mod xml;

use resvg::tiny_skia::{Pixmap, Transform};
use resvg::usvg::Tree;

pub use self::cost::BYTES_MAX as RENDER_BYTES_MAX;
use self::cost::LimitError;
pub use self::embedded::Decode;
use self::embedded::Images;
pub use self::expansion::TREE_BYTES_MAX;
pub use self::fonts::Fonts;
pub use self::parser::Context;
pub use self::sanitize::sanitize;
pub use self::xml::is_svg;
use super::CodecError;
use crate::picture::{Picture, Samples};

/// The limit on markup, which excludes embedded files.
pub const BYTES_MAX: usize = 2 << 20;

fn decode_error(reason: impl ToString) -> CodecError {
    CodecError::decode("SVG", reason)
}

/// A parsed SVG.
pub struct Drawing<'a> {
    bytes: &'a [u8],
    context: Context<'a>,
    tree: Tree,
    images: Images,
}

impl<'a> Drawing<'a> {
    /// Parses a file. Embedded raster images are not decoded yet.
    pub fn new(bytes: &'a [u8], context: Context<'a>) -> Result<Drawing<'a>, CodecError> {
        let (tree, images) = parser::parse(bytes, context, Images::default())?;
        Ok(Drawing {
            bytes,
            context,
            tree,
            images,
        })
    }

    /// Returns the intrinsic size, rounded, with each side at least 1.
    pub fn size(&self) -> (u32, u32) {
        let size = self.tree.size();
        let side = |side: f32| (side.round() as u32).max(1);
        (side(size.width()), side(size.height()))
    }

    /// Renders it on a transparent canvas of the given size, unless that would take too much time or memory.
    pub fn draw(self, (width, height): (u32, u32), decode: Decode<'_>) -> Result<Picture, CodecError> {
        let mut tree = self.tree;
        let transform = Transform::from_scale(width as f32 / tree.size().width(), height as f32 / tree.size().height());
        let check = |tree: &Tree| {
            cost::check(tree, transform, width, height).map_err(|too_much| match too_much {
                LimitError::Work => decode_error("drawing it would take too long"),
                LimitError::Memory => decode_error("drawing it would take too much memory"),
            })
        };
        let scales = check(&tree)?;
        if !scales.is_empty() {
            drop(tree);
            (tree, _) = parser::parse(self.bytes, self.context, self.images.decoded(&scales, decode)?)?;
            check(&tree)?;
        }
        let mut pixmap = Pixmap::new(width, height).ok_or_else(|| decode_error("the image is too large"))?;
        resvg::render(&tree, transform, &mut pixmap.as_mut());
        Picture::new(width, height, Samples::Rgba, pixmap.take_demultiplied()).ok_or_else(|| decode_error("the image is empty"))
    }
}

/// Renders a file without embedded images at `scale` times its size.
#[cfg(test)]
fn render(bytes: &[u8], scale: f64) -> Result<Picture, CodecError> {
    let fonts = Fonts::default();
    let drawing = Drawing::new(
        bytes,
        Context {
            fonts: &fonts,
            cancelled: &|| false,
        },
    )?;
    let size = <[u32; 2]>::from(drawing.size()).map(|side| (f64::from(side) * scale) as u32);
    drawing.draw(size.into(), &|_, _| Err(decode_error("unexpected image")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn svg(inner: &str) -> Vec<u8> {
        format!("<svg xmlns='http://www.w3.org/2000/svg' xmlns:xlink='http://www.w3.org/1999/xlink' width='20' height='10'>{inner}</svg>").into_bytes()
    }

    #[test]
    fn renders_at_any_scale() {
        let file = svg("<rect width='10' height='10' fill='#f00'/>");
        for scale in [0.5, 1.0, 4.0] {
            let picture = render(&file, scale).expect("draws");
            assert_eq!(
                (picture.width(), picture.height()),
                ((20.0 * scale) as u32, (10.0 * scale) as u32)
            );
            assert_eq!(picture.pixel(0, 0), [255, 0, 0, 255]);
            assert_eq!(picture.pixel(picture.width() - 1, 0), [0; 4]);
        }
    }

    #[test]
    fn external_references_are_not_loaded() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("secret.svg");
        std::fs::write(&path, svg("<rect width='20' height='10' fill='#0f0'/>")).expect("writes");
        for href in [
            path.display().to_string(),
            format!("file://{}", path.display()),
            "http://127.0.0.1:1/x.png".into(),
        ] {
            let file = svg(&format!("<image width='20' height='10' xlink:href='{href}'/>"));
            assert_eq!(render(&file, 1.0).expect("draws").pixel(5, 5), [0; 4], "{href}");
        }
    }

    #[test]
    fn unbounded_expansion_is_rejected() {
        // Ten levels of ten references expand to ten billion rectangles.
        let mut inner = "<defs><g id='a0'><rect width='1' height='1'/></g>".to_owned();
        for level in 1..=10 {
            let uses = format!("<use xlink:href='#a{}'/>", level - 1).repeat(10);
            inner += &format!("<g id='a{level}'>{uses}</g>");
        }
        inner += "</defs><use xlink:href='#a10'/>";
        assert!(render(&svg(&inner), 1.0).is_err());
        assert!(render(&vec![b' '; BYTES_MAX + 1], 1.0).is_err());
        assert!(render(&svg(&"<g>".repeat(5000)), 1.0).is_err());
    }

    #[test]
    fn excessive_attributes_and_namespaces_are_rejected() {
        let prefixes = |count: usize| (0..count).map(|number| format!(" xmlns:p{number} = 'x'")).collect::<String>();
        let attributes = |count: usize| (0..count).map(|number| format!(" a{number}='>'")).collect::<String>();
        let link = "<use xmlns:xlink=\"http://www.w3.org/1999/xlink\" xlink:href='#a'/>";
        for (inner, is_accepted) in [
            (format!("<g{}/>", prefixes(60)), true),
            (format!("<g{}/>", prefixes(70)), false),
            (format!("<g{}/>", attributes(1000)), true),
            (format!("<g{}/>", attributes(11_000)), false),
            (format!("<g xmlns:a='{}'/>", "x".repeat(1000)), false),
            (format!("<g xmlns:a='{}'/>", "xmlns:".repeat(1000)), false),
            (link.repeat(1000), true),
            ("<style>xmlns: a</style>".into(), true),
        ] {
            assert_eq!(render(&svg(&inner), 1.0).is_ok(), is_accepted, "{inner:.99}");
        }
    }
}
