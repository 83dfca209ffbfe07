//! Keeps the results that earlier releases stored usable.
//!
//! A result's key hashes the settings and URL options as text. The functions here return the text that release 0.1.0 hashed, as
//! long as everything that was added or changed since has its default.
//!
//! The other old forms need no code of their own:
//!
//! | Form | Written by | How it is read |
//! |---|---|---|
//! | A result without the identity of its source | Up to 0.3.0 | On disk, as one with an empty identity. In a cluster it is not read, but a purge deletes it |
//! | A result on disk without a trace of its source | Up to 0.4.0 | A read writes the trace |
//! | A list of purges with records at wrong offsets, after a failed write | 0.4.0 | As a damaged list, which purges all sources |

use crate::config::{LimitsConfig, OutputConfig};
use crate::url::options::Options;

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

pub(crate) fn output_text(output: &OutputConfig) -> Result<String, toml::ser::Error> {
    let defaults = toml::to_string(&OutputConfig::default())?;
    let is_added = |line: &&str| line.split_once(" = ").is_some_and(|(key, _)| ADDED.contains(&key));
    let omitted = defaults.split_inclusive('\n').filter(is_added);
    Ok(omitted.fold(toml::to_string(output)?, |text, line| text.replace(line, "")))
}

pub(crate) fn limits_text(limits: &LimitsConfig) -> Result<String, toml::ser::Error> {
    let mut limits = limits.clone();
    if limits.result_side_max == LimitsConfig::default().result_side_max {
        limits.result_side_max = ORIGINAL_SIDE_MAX;
    }
    toml::to_string(&limits)
}

pub(crate) fn options_text(options: &Options) -> String {
    format!("{options:?}").replacen("enforce_thumbnail: false, ", "", 1)
}
