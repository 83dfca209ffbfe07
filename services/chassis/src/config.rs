//! A configuration: defaults, under a TOML file, under flags. The docs of its options are the page that users read.

use std::fmt::Display;
use std::path::Path;

use base::log::LogFormat;
use base::options::SectionDoc;
use config_file::docs;
use serde::Serialize;
use serde::de::DeserializeOwned;

base::section! { "log",
    /// Logging to standard error.
    pub struct LogConfig {
        /// Level `error`, `warn`, `info`, `debug` or `trace`, or a filter. Fixed at start.
        pub level: String = "info".into(),
        /// `text`, or `json` for one object per line. Fixed at start.
        pub format: LogFormat = LogFormat::Text,
        /// Whether every request is logged. Fixed at start.
        pub access: bool = false,
    }
}

/// All options of a service.
pub trait Configuration: Default + Serialize + DeserializeOwned {
    /// Every section as documented.
    const SECTIONS: &'static [SectionDoc];

    /// Options that nobody should read over a shoulder: `section.option`, or `section.option.key` within tables. Those that are tables are so as a
    /// whole; of a `url`, user and query are.
    const SECRETS: &'static [&'static str];

    /// Level and form of the log.
    fn log(&self) -> (&str, LogFormat);

    /// Tells every fault of the values, but for those of the log.
    fn check(&self, faults: &mut Faults);

    /// Whose values the reference page shows as defaults: sections that may stand several times are there once.
    fn documented() -> Self {
        Self::default()
    }

    /// Loads the file at `path` without validating it. Missing options keep their defaults.
    fn load(path: &Path) -> Result<Self, String> {
        let loaded = config_file::Source::read(path).and_then(|source| source.parse(Self::SECTIONS));
        loaded.map_err(|error| base::log::chain(&error).to_string())
    }

    /// As TOML, with every default.
    fn to_toml(&self) -> String {
        toml::to_string(self).expect("options are plain values")
    }

    /// The same for people: secrets that are set are hidden.
    fn shown(&self) -> String {
        let mut values = toml::Value::try_from(self).expect("options are plain values");
        each_text(&mut values, "", &mut |path, text| {
            let is_at = |secret: &&str| {
                path.strip_prefix(*secret)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            };
            if !text.is_empty() && Self::SECRETS.iter().any(is_at) {
                *text = if path.ends_with(".url") {
                    hide_credentials(text)
                } else {
                    HIDDEN.into()
                };
            }
        });
        let shown: Self = values.try_into().expect("texts are still texts");
        shown.to_toml()
    }

    /// Every fault of the values at once.
    fn validate(&self) -> Vec<String> {
        let mut faults = Faults::default();
        self.check(&mut faults);
        let (level, _) = self.log();
        if let Err(error) = base::log::check_filter(level) {
            faults.push(format!("log.level = {level:?}: expected a level or a filter ({error})"));
        }
        // Whoever starts a server with what `shown` printed would have secrets that everybody knows.
        let mut values = toml::Value::try_from(self).expect("options are plain values");
        each_text(&mut values, "", &mut |path, text| {
            faults.wanted(!text.contains(HIDDEN), || {
                format!("{path}: expected the secret in place of {HIDDEN:?}")
            });
        });
        faults.0
    }

    /// The reference page of all options. `source`: the file that their docs stand in; `about`: what is said before them.
    fn reference_page(title: &str, source: &str, about: &str) -> String {
        let mut page = format!("# {title}: configuration\n\n<!-- Made from {source}; edit there. -->\n\n{about}\n");
        let defaults = docs::Defaults::of(&Self::documented());
        for section in Self::SECTIONS {
            page += &format!("\n## [{}]\n\n{}", section.name, defaults.markdown(section));
        }
        page
    }
}

/// What is shown for a secret.
const HIDDEN: &str = "(hidden)";

/// Hands every text to `act`, with the path of its option.
fn each_text(value: &mut toml::Value, path: &str, act: &mut impl FnMut(&str, &mut String)) {
    match value {
        toml::Value::String(text) => act(path, text),
        toml::Value::Array(several) => several.iter_mut().for_each(|one| each_text(one, path, act)),
        toml::Value::Table(table) => {
            for (key, one) in table {
                let below = match path {
                    "" => key.clone(),
                    _ => format!("{path}.{key}"),
                };
                each_text(one, &below, act);
            }
        }
        _ => {}
    }
}

/// `url` without its user and query; rather without more, where it is none.
fn hide_credentials(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return HIDDEN.into();
    };
    let (place, query) = match rest.split_once('?') {
        Some((place, _query)) => (place, format!("?{HIDDEN}")),
        None => (rest, String::new()),
    };
    match place.rsplit_once('@') {
        Some((_user, host)) => format!("{scheme}://{HIDDEN}@{host}{query}"),
        None => format!("{scheme}://{place}{query}"),
    }
}

/// What is wrong with a configuration.
#[derive(Debug, Default)]
pub struct Faults(Vec<String>);

impl Faults {
    pub fn push(&mut self, fault: String) {
        self.0.push(fault);
    }

    /// Tells `fault` unless it `holds`.
    pub fn wanted(&mut self, holds: bool, fault: impl FnOnce() -> String) {
        if !holds {
            self.0.push(fault());
        }
    }

    /// Tells a value that is not between `low` and `high`, or one of them.
    pub fn within<T: PartialOrd + Display>(&mut self, name: &str, value: T, low: T, high: T) {
        self.wanted((&low..=&high).contains(&&value), || {
            format!("{name} = {value}: expected {low} to {high}")
        });
    }

    /// The same for each of several.
    pub fn extend(&mut self, faults: impl IntoIterator<Item = String>) {
        self.0.extend(faults);
    }
}

/// For tests: `docs/NAME` is what [`Configuration::reference_page`] gives, and each option says when it changes. With `BLESS` in the
/// environment the page is written.
pub fn must_be_documented<C: Configuration>(name: &str, page: &str) {
    docs::assert_fresh(&format!("docs/{name}"), page);
    docs::assert_options_mention(C::SECTIONS, &["fixed at start", "changes on reload"]);
}
