//! Cache keys: a hash of everything that a result depends on.
//!
//! Keys are stored on disk and in clusters, so they must stay the same across releases. A new setting or URL option is
//! therefore hashed only when it differs from its default, which `migrate` ensures.

use blob_store::Key;

use crate::config::{Config, SvgConfig};
use crate::format::Format;
use crate::migrate;
use crate::url::ParsedUrl;
use crate::url::options::Options;

/// The version of the key layout. To correct cached results, raise [`REVISION`] instead.
const VERSION: &str = "5";

/// Raised when the same request gives a different image. A result of an older revision is served until it expires, and is then
/// rendered again even if its source is unchanged.
pub const REVISION: u32 = 2;

/// Computes the keys for one configuration.
pub struct Keys {
    fingerprint: String,
}

impl Keys {
    pub fn new(config: &Config, watermark: Option<&[u8]>) -> anyhow::Result<Keys> {
        let mut text = migrate::output_text(&config.output)? + &migrate::limits_text(&config.limits)?;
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
        let options = migrate::options_text(&options);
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
