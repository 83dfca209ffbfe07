//! Fonts for SVG text.

use std::sync::{Arc, OnceLock};

use resvg::usvg::fontdb::{Database, FaceInfo, Family, ID, Query, Weight};
use resvg::usvg::{Font, FontResolver};

use crate::config::SvgConfig;

const SANS_SERIF: &[&str] = &["Arial", "Liberation Sans", "DejaVu Sans", "Noto Sans"];
const SERIF: &[&str] = &["Times New Roman", "Liberation Serif", "DejaVu Serif", "Noto Serif"];
const MONOSPACE: &[&str] = &["Courier New", "Liberation Mono", "DejaVu Sans Mono", "Noto Sans Mono"];

/// The configured fonts. They are indexed when the first SVG with text is rendered.
#[derive(Debug, Default)]
pub struct Fonts {
    config: SvgConfig,
    database: OnceLock<Arc<Database>>,
}

impl Fonts {
    pub fn new(config: &SvgConfig) -> Fonts {
        Fonts {
            config: config.clone(),
            database: OnceLock::new(),
        }
    }

    pub(super) fn database(&self) -> Arc<Database> {
        self.database.get_or_init(|| Arc::new(self.load())).clone()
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

/// Chooses the first installed family of `font`, or else a generic family that resembles the requested one.
pub(super) fn select(font: &Font, database: &mut Arc<Database>) -> Option<ID> {
    let found = FontResolver::default_font_selector()(font, database)?;
    let names: Vec<String> = font
        .families()
        .iter()
        .map(|family| family.to_string().to_lowercase())
        .collect();
    let mentions = |words: &[&str]| names.iter().any(|name| words.iter().any(|word| name.contains(word)));
    let face = database.face(found)?;
    // The library falls back to serif, whereas most missing fonts (Arial, Helvetica, Inter) are sans-serif.
    let serif = database.family_name(&Family::Serif);
    if face.families.iter().all(|(name, _)| name != serif) || mentions(&["serif", "times", "georgia", &serif.to_lowercase()]) {
        return Some(found);
    }
    let family = if mentions(&["mono", "courier", "consolas"]) {
        Family::Monospace
    } else {
        Family::SansSerif
    };
    database.query(&Query {
        families: &[family],
        weight: Weight(font.weight()),
        stretch: face.stretch,
        style: face.style,
    })
}

/// Finds a font that has `character` and is not in `tried`, preferably in the style of the first of those.
pub(super) fn select_fallback(character: char, tried: &[ID], database: &mut Arc<Database>) -> Option<ID> {
    let style = |face: &FaceInfo| (face.weight, face.style, face.stretch);
    let original = style(database.face(*tried.first()?)?);
    let other_styles = database.faces().filter(|face| style(face) != original).map(|face| face.id);
    let excluded: Vec<ID> = tried.iter().copied().chain(other_styles).collect();
    let search = FontResolver::default_fallback_selector();
    search(character, &excluded, database).or_else(|| search(character, tried, database))
}
