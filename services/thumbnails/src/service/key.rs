//! Cache keys: a hash of everything that a result depends on.
//!
//! Keys are stored on disk and in clusters, so they must stay the same across releases. A setting or URL option that was added
//! after 0.1.0 is therefore hashed only when it differs from its default.

use blob_store::Key;

use crate::config::{Config, LimitsConfig, OutputConfig, SvgConfig};
use crate::format::Format;
use crate::url::ParsedUrl;
use crate::url::options::Options;

/// The version of the key layout. To correct cached results, raise [`REVISION`] instead.
const VERSION: &str = "5";

/// Raised when the same request gives a different image. A result of an older revision is served until it expires, and is then
/// rendered again even if its source is unchanged.
pub const REVISION: u32 = 2;

/// The keys of `[output]` that 0.1.0 did not have.
const ADDED: [&str; 5] = [
    "enforce",
    "default-formats",
    "client-hints",
    "watermark-url",
    "watermark-opacity",
];
/// The default of `limits.result-side-max` in 0.1.0.
const ORIGINAL_SIDE_MAX: u32 = 8_192;

/// Computes the keys for one configuration.
pub struct Keys {
    fingerprint: String,
}

impl Keys {
    pub fn new(config: &Config, watermark: Option<&[u8]>) -> anyhow::Result<Keys> {
        let defaults = toml::to_string(&OutputConfig::default())?;
        let is_added = |line: &&str| line.split_once(" = ").is_some_and(|(key, _)| ADDED.contains(&key));
        let omitted = defaults.split_inclusive('\n').filter(is_added);
        let mut text = omitted.fold(toml::to_string(&config.output)?, |text, line| text.replace(line, ""));
        let mut limits = config.limits.clone();
        if limits.result_side_max == LimitsConfig::default().result_side_max {
            limits.result_side_max = ORIGINAL_SIDE_MAX;
        }
        text += &toml::to_string(&limits)?;
        text.extend(watermark.map(|bytes| Key::sha256(bytes).to_string()));
        if config.svg != SvgConfig::default() {
            text += &toml::to_string(&config.svg)?;
        }
        Ok(Keys {
            fingerprint: Key::sha256(text.as_bytes()).to_string(),
        })
    }

    pub fn of(&self, url: &ParsedUrl, accepted: &[Format]) -> Key {
        // These options change only the response headers.
        let options = Options {
            expires: 0,
            filename: None,
            attachment: None,
            ..url.options.clone()
        };
        let options = format!("{options:?}").replacen("enforce_thumbnail: false, ", "", 1);
        Key::named(&[
            "thumbnails",
            VERSION,
            &self.fingerprint,
            &url.source,
            &options,
            &format!("{accepted:?}"),
        ])
    }
}
