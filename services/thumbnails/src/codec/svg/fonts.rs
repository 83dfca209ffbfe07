//! Fonts for SVG text.

use std::sync::{Arc, OnceLock};

use resvg::usvg::fontdb::{Database, FaceInfo, Family, Query, Weight};
use resvg::usvg::{Font, FontData, FontKey, FontResolver, FontdbResolver};

use crate::config::SvgConfig;

const SANS_SERIF: &[&str] = &["Arial", "Liberation Sans", "DejaVu Sans", "Noto Sans"];
const SERIF: &[&str] = &["Times New Roman", "Liberation Serif", "DejaVu Serif", "Noto Serif"];
const MONOSPACE: &[&str] = &["Courier New", "Liberation Mono", "DejaVu Sans Mono", "Noto Sans Mono"];

/// The configured fonts. They are indexed when the first SVG with text is rendered.
#[derive(Debug, Default)]
pub struct Fonts {
    config: SvgConfig,
    index: OnceLock<Index>,
}

/// The installed fonts. The key of a face is its position in `database`.
#[derive(Debug)]
pub(super) struct Index {
    database: Arc<Database>,
    library: FontdbResolver,
}

impl Fonts {
    pub fn new(config: &SvgConfig) -> Fonts {
        Fonts {
            config: config.clone(),
            index: OnceLock::new(),
        }
    }

    pub(super) fn index(&self) -> &Index {
        self.index.get_or_init(|| {
            let database = Arc::new(self.load());
            let shared = database.clone();
            let library = FontdbResolver::new(move || shared);
            Index { database, library }
        })
    }

    fn load(&self) -> Database {
        let mut database = Database::new();
        self.config.font_dirs.iter().for_each(|dir| database.load_fonts_dir(dir));
        if self.config.system_fonts {
            database.load_system_fonts();
        }
        // The generic families default to fonts that may not be installed, and the renderer drops text that has no font.
        let installed = || {
            database
                .faces()
                .flat_map(|face| &face.families)
                .map(|(name, _)| name.as_str())
        };
        let choose = |generic: Family<'_>, usual: &[&str]| {
            let mut names = usual.iter().copied().chain([database.family_name(&generic)]);
            let found = names.find(|name| installed().any(|family| family == *name));
            found.or_else(|| installed().min()).unwrap_or_default().to_owned()
        };
        let sans_serif = choose(Family::SansSerif, SANS_SERIF);
        let (serif, monospace) = (choose(Family::Serif, SERIF), choose(Family::Monospace, MONOSPACE));
        database.set_sans_serif_family(sans_serif);
        database.set_serif_family(serif);
        database.set_monospace_family(monospace);
        database
    }
}

impl Index {
    /// Chooses the first installed family of `font`, or else a generic family that resembles the requested one.
    pub fn select(&self, font: &Font) -> Option<FontKey> {
        let found = self.library.select_font(font)?;
        let names = Vec::from_iter(font.families().iter().map(|family| family.to_string().to_lowercase()));
        let mentions = |words: &[&str]| names.iter().any(|name| words.iter().any(|word| name.contains(word)));
        let face = self.face(found)?;
        // The library falls back to serif, whereas most missing fonts (Arial, Helvetica, Inter) are sans-serif.
        let serif = self.database.family_name(&Family::Serif);
        if face.families.iter().all(|(name, _)| name != serif) || mentions(&["serif", "times", "georgia", &serif.to_lowercase()])
        {
            return Some(found);
        }
        let family = if mentions(&["mono", "courier", "consolas"]) {
            Family::Monospace
        } else {
            Family::SansSerif
        };
        let id = self.database.query(&Query {
            families: &[family],
            weight: Weight(font.weight()),
            stretch: face.stretch,
            style: face.style,
        })?;
        self.faces().find_map(|(key, face)| (face.id == id).then_some(key))
    }

    /// Finds a font that has `character` and is not in `tried`, preferably in the style of the first of those.
    pub fn select_fallback(&self, character: char, font: &Font, tried: &[FontKey]) -> Option<FontKey> {
        let style = |face: &FaceInfo| (face.weight, face.style, face.stretch);
        let original = style(self.face(*tried.first()?)?);
        let other_styles = self.faces().filter(|(_, face)| style(face) != original).map(|(key, _)| key);
        let excluded = Vec::from_iter(tried.iter().copied().chain(other_styles));
        let search = |excluded| self.library.select_fallback(character, font, excluded);
        search(&excluded).or_else(|| search(tried))
    }

    pub fn load(&self, key: FontKey) -> Option<FontData> {
        self.library.load(key)
    }

    fn faces(&self) -> impl Iterator<Item = (FontKey, &FaceInfo)> {
        (0..).map(FontKey).zip(self.database.faces())
    }

    fn face(&self, key: FontKey) -> Option<&FaceInfo> {
        self.database.faces().nth(key.0 as usize)
    }
}
