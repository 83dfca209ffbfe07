//! Keeps the results that earlier releases stored usable.
//!
//! A result's key hashes the settings and URL options as text. The functions here return the text that release 0.1.0 hashed, as
//! long as everything that was added or changed since has its default.
//!
//! Up to 0.6.0, results on disk had keys that do not tell their source. [`UntaggedResults`] tracks those.
//!
//! The other old forms need no code of their own:
//!
//! | Form | Written by | How it is read |
//! |---|---|---|
//! | A result without the identity of its source | Up to 0.3.0 | On disk, as one with an empty identity. In a cluster it is not read, but a purge deletes it |
//! | A result on disk without a trace of its source | Up to 0.4.0 | A read writes the trace |
//! | A list of purges with records at wrong offsets, after a failed write | 0.4.0 | As a damaged list, which purges all sources |
//! | A result in a cluster under the hash of a spelling that is not canonical, or of an HTTP source without the identity of `[http]` | Up to 0.6.0 | It is not read, but a purge of that spelling deletes it |
//! | A result of a local file without the time of its last change | Up to 0.6.0 | The file's modification time and length decide, until the result is revalidated |

use std::sync::atomic::{AtomicBool, Ordering};

use blob_store::Store;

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

/// The space of the store that has the results without tags.
const UNTAGGED_SPACE: &str = "results";

/// The results on disk whose keys lack the tags of their source. A read moves one to its tagged key, and a purge removes the
/// rest.
pub(crate) struct UntaggedResults {
    may_exist: AtomicBool,
}

impl UntaggedResults {
    pub(crate) fn of(store: &Store) -> UntaggedResults {
        let may_exist = store.stats().spaces.iter().any(|(name, ..)| name == UNTAGGED_SPACE);
        UntaggedResults {
            may_exist: AtomicBool::new(may_exist),
        }
    }

    pub(crate) fn may_exist(&self) -> bool {
        self.may_exist.load(Ordering::Acquire)
    }

    pub(crate) fn remove(&self, store: &Store) -> Result<(), blob_store::Error> {
        if self.may_exist() {
            store.purge(None, store.find_space(UNTAGGED_SPACE).as_slice())?;
            self.may_exist.store(false, Ordering::Release);
        }
        Ok(())
    }
}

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
