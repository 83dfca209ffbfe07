//! Builds the render tree of an SVG and of the SVGs that it embeds, within one shared budget.

use std::sync::Arc;

use parking_lot::Mutex;
use resvg::usvg::{Font, FontData, FontKey, FontResolver, ImageHrefResolver, ImageKind, Options, Resolvers, Tree};

use super::embedded::Images;
use super::{BYTES_MAX, Fonts, decode_error, expansion, xml};
use crate::codec::CodecError;

/// How deep SVGs may be embedded in each other.
const NESTING_MAX: usize = 2;
const NO_FONTS: CodecError = CodecError::Unavailable(
    "the SVG has text, but no font is available: install fonts-dejavu-core (Debian, Ubuntu) or set svg.font-dirs, \
     then restart the service",
);

/// What parsing needs in addition to the file.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub fonts: &'a Fonts,
    /// Returns true if the work should stop.
    pub cancelled: &'a (dyn Fn() -> bool + Sync),
}

struct Parser<'a> {
    context: Context<'a>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    images: Images,
    markup_bytes: usize,
    elements: f64,
    /// The first failure in a callback. The library would continue without the text or image.
    error: Option<CodecError>,
}

/// The reason that a document has no render tree.
enum Failure {
    /// The document itself is not valid SVG. If it is embedded, it is left out.
    Unreadable(CodecError),
    /// The documents together exceed their budget.
    OverBudget(CodecError),
}

/// Parses `bytes`. Raster images are looked up in `images`, and unknown ones are added to it.
pub fn parse(bytes: &[u8], context: Context<'_>, images: Images) -> Result<(Tree, Images), CodecError> {
    let parser = Parser {
        context,
        state: Mutex::new(State {
            images,
            ..State::default()
        }),
    };
    let tree = parser
        .tree(bytes, 0, expansion::DEPTH_MAX)
        .map_err(|(Failure::Unreadable(error) | Failure::OverBudget(error))| error)?;
    let State { images, error, .. } = parser.state.into_inner();
    error.map_or(Ok((tree, images)), Err)
}

impl Parser<'_> {
    fn tree(&self, bytes: &[u8], nesting: usize, depth_left: usize) -> Result<Tree, Failure> {
        let text = xml::decode(bytes).map_err(Failure::Unreadable)?;
        let mut state = self.state.lock();
        state.markup_bytes += xml::markup_len(&text);
        if state.markup_bytes > BYTES_MAX {
            return Err(Failure::OverBudget(decode_error(format!(
                "the markup is longer than {BYTES_MAX} bytes"
            ))));
        }
        let document = xml::parse(&text).map_err(Failure::Unreadable)?;
        let fits = |size: &expansion::Size| state.elements + size.count <= expansion::ELEMENTS_MAX && size.height <= depth_left;
        let size = expansion::measure(&document).filter(fits);
        let size =
            size.ok_or_else(|| Failure::OverBudget(decode_error("its text and references expand to too many elements")))?;
        state.elements += size.count;
        drop(state);
        let resolvers = Resolvers {
            image_href: ImageHrefResolver {
                resolve_data: Box::new(|_, data, _, _| self.image(data, nesting, depth_left - size.height)),
                // Files and URLs are never loaded.
                resolve_string: Box::new(|_, _, _| None),
            },
            font: self,
        };
        Tree::from_xmltree(&document, &Options::default(), &resolvers).map_err(|error| Failure::Unreadable(decode_error(error)))
    }

    fn image(&self, data: Arc<Vec<u8>>, nesting: usize, depth_left: usize) -> Option<ImageKind> {
        if data.is_empty() || self.should_stop() {
            return None;
        }
        if !xml::is_svg(&data) {
            return self.state.lock().images.substitute(data);
        }
        if nesting == NESTING_MAX {
            self.fail(decode_error(format!("SVGs are embedded more than {NESTING_MAX} levels deep")));
            return None;
        }
        match self.tree(&data, nesting + 1, depth_left) {
            Ok(tree) => Some(ImageKind::SVG(tree)),
            Err(Failure::Unreadable(_)) => None,
            Err(Failure::OverBudget(error)) => {
                self.fail(error);
                None
            }
        }
    }

    fn should_stop(&self) -> bool {
        if (self.context.cancelled)() {
            self.fail(decode_error("the request was cancelled"));
        }
        self.state.lock().error.is_some()
    }

    fn fail(&self, error: CodecError) {
        self.state.lock().error.get_or_insert(error);
    }
}

impl FontResolver for Parser<'_> {
    fn select_font(&self, font: &Font) -> Option<FontKey> {
        if self.should_stop() {
            return None;
        }
        self.context
            .fonts
            .index()
            .select(font)
            .ok_or_else(|| self.fail(NO_FONTS))
            .ok()
    }

    fn select_fallback(&self, character: char, font: &Font, tried: &[FontKey]) -> Option<FontKey> {
        if self.should_stop() {
            return None;
        }
        let search = |tried| self.context.fonts.index().select_fallback(character, font, tried);
        let found = search(tried);
        // A missing symbol is drawn as a box, but missing letters make the text unreadable.
        if found.is_none() && character.is_alphabetic() && search(&tried[..1]).is_none() {
            self.fail(decode_error(format!(
                "no font has the character {character:?}: install one, or add it to svg.font-dirs"
            )));
        }
        found
    }

    fn load(&self, key: FontKey) -> Option<FontData> {
        self.context.fonts.index().load(key)
    }
}
