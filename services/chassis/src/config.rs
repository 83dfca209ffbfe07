//! Service configuration. Flags override the TOML file, which overrides the defaults. The reference page is generated from the
//! doc comments of the options.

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
    /// The documentation of every section.
    const SECTIONS: &'static [SectionDoc];

    /// The options to hide when the configuration is printed, as `section.option`, or `section.option.key` within a table. If an
    /// option is a table, all of its values are hidden. In a `url`, only the user and the query are hidden.
    const SECRETS: &'static [&'static str];

    /// Returns the log level and format.
    fn log(&self) -> (&str, LogFormat);

    /// Adds an error for each invalid value, except for the log options.
    fn check(&self, errors: &mut ConfigErrors);

    /// Loads the certificates that valid options name, and returns one line for each error.
    fn check_files(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the values that the reference page shows as defaults. A repeatable section must appear once.
    fn documented() -> Self {
        Self::default()
    }

    /// Loads the file at `path` without validating it. Missing options keep their defaults.
    fn load(path: &Path) -> Result<Self, String> {
        let loaded = config_file::Source::read(path).and_then(|source| source.parse(Self::SECTIONS));
        loaded.map_err(|error| base::log::chain(&error).to_string())
    }

    /// Returns the configuration as TOML, including all defaults.
    fn to_toml(&self) -> String {
        toml::to_string(self).expect("options are plain values")
    }

    /// Returns the configuration as TOML, with non-empty secrets hidden.
    fn to_redacted_toml(&self) -> String {
        let mut values = toml::Value::try_from(self).expect("options are plain values");
        visit_strings(&mut values, "", &mut |path, text| {
            let is_at = |secret: &&str| {
                path.strip_prefix(*secret)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            };
            let is_key = text.contains("PRIVATE KEY-----") || (path.ends_with("key") && base::secret::is_key_text(text));
            if is_key {
                *text = HIDDEN.into();
            } else if !text.is_empty() && Self::SECRETS.iter().any(is_at) {
                *text = if path.ends_with(".url") {
                    hide_credentials(text)
                } else {
                    HIDDEN.into()
                };
            }
        });
        let redacted: Self = values.try_into().expect("strings are replaced by strings");
        redacted.to_toml()
    }

    /// Returns all validation errors.
    fn validate(&self) -> Vec<String> {
        let mut errors = ConfigErrors::default();
        self.check(&mut errors);
        let (level, _) = self.log();
        if let Err(error) = base::log::check_filter(level) {
            errors.push(format!("log.level = {level:?}: expected a level or a filter ({error})"));
        }
        // A server that starts from the output of `to_redacted_toml` would use the public placeholder as its secret.
        let mut values = toml::Value::try_from(self).expect("options are plain values");
        visit_strings(&mut values, "", &mut |path, text| {
            errors.require(!text.contains(HIDDEN), || {
                format!("{path}: expected the secret in place of {HIDDEN:?}")
            });
        });
        errors.0
    }

    /// Returns the reference page of all options. `source` is the file with their doc comments, and `about` is the introduction.
    fn reference_page(title: &str, source: &str, about: &str) -> String {
        let mut page = format!("# {title}: configuration\n\n<!-- Made from {source}; edit there. -->\n\n{about}\n");
        let defaults = docs::Defaults::of(&Self::documented());
        for section in Self::SECTIONS {
            page += &format!("\n## [{}]\n\n{}", section.name, defaults.markdown(section));
        }
        page
    }
}

/// The placeholder for a secret.
const HIDDEN: &str = "(hidden)";

/// Calls `act` for every string in `value`, with the path of its option.
fn visit_strings(value: &mut toml::Value, path: &str, act: &mut impl FnMut(&str, &mut String)) {
    match value {
        toml::Value::String(text) => act(path, text),
        toml::Value::Array(values) => values.iter_mut().for_each(|value| visit_strings(value, path, act)),
        toml::Value::Table(table) => {
            for (key, value) in table {
                let below = match path {
                    "" => key.clone(),
                    _ => format!("{path}.{key}"),
                };
                visit_strings(value, &below, act);
            }
        }
        _ => {}
    }
}

/// Hides the user and the query of `url`. Hides more than that if it is not a valid URL.
fn hide_credentials(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return HIDDEN.into();
    };
    let (location, query) = match rest.split_once('?') {
        Some((location, _query)) => (location, format!("?{HIDDEN}")),
        None => (rest, String::new()),
    };
    match location.rsplit_once('@') {
        Some((_user, host)) => format!("{scheme}://{HIDDEN}@{host}{query}"),
        None => format!("{scheme}://{location}{query}"),
    }
}

/// The validation errors of a configuration.
#[derive(Debug, Default)]
pub struct ConfigErrors(Vec<String>);

impl ConfigErrors {
    pub fn push(&mut self, error: String) {
        self.0.push(error);
    }

    /// Adds `error` unless the condition holds.
    pub fn require(&mut self, holds: bool, error: impl FnOnce() -> String) {
        if !holds {
            self.0.push(error());
        }
    }

    /// Adds an error unless `value` is in `low..=high`.
    pub fn within<T: PartialOrd + Display>(&mut self, name: &str, value: T, low: T, high: T) {
        self.require((&low..=&high).contains(&&value), || {
            format!("{name} = {value}: expected {low} to {high}")
        });
    }

    /// Adds several errors.
    pub fn extend(&mut self, errors: impl IntoIterator<Item = String>) {
        self.0.extend(errors);
    }
}

/// Asserts in tests that `docs/NAME` equals `page`, the output of [`Configuration::reference_page`], and that each option says
/// when a change takes effect. If `BLESS` is set in the environment, it writes the page instead of comparing it.
pub fn assert_documented<C: Configuration>(name: &str, page: &str) {
    docs::assert_fresh(&format!("docs/{name}"), page);
    docs::assert_options_mention(C::SECTIONS, &["fixed at start", "changes on reload"]);
}

/// Returns the environment variables whose names start with `prefix`, with their names in lower case.
pub fn variables(prefix: &str) -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(move |(name, value)| {
        let name = name.to_str().filter(|name| name.starts_with(prefix))?;
        Some((name.to_ascii_lowercase(), value.into_string().ok()?))
    })
}
