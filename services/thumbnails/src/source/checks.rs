//! Checks whether a local file is still the one that a cached result was made from.
//!
//! Revalidating a result writes it to all tiers again, which is too expensive to do every second. A check only reads the file's
//! metadata, and all sizes and requests of a source share its outcome for [`CHECK_EVERY`].

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, WallTime};
use blob_store::Key;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use tokio::sync::OnceCell;

use super::{FetchOptions, Fetched, Sources, Validators};
use crate::limits::SOURCE_BYTES_MAX;

/// How long a deleted or replaced file can go unnoticed.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The limit on remembered checks. Further sources are checked more often.
const CHECKS_MAX: usize = 20_000;

/// Whether a cached result still shows its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Currency {
    /// Nothing says otherwise.
    Current,
    /// The file was deleted or replaced.
    Outdated,
    /// The file system fails or hangs.
    Unknown,
}

/// The recent checks, by the hash of the source.
pub(super) struct Checks(Mutex<Cache<Key, Arc<Check>>>);

struct Check {
    started: MonoTime,
    /// The validators of the file, or what their absence means for its results.
    outcome: OnceCell<Result<Validators, Currency>>,
}

impl Default for Checks {
    fn default() -> Checks {
        Checks(Mutex::new(Cache::new(CHECKS_MAX)))
    }
}

impl Checks {
    /// Returns the recent check of a source, or a new one that has not run yet.
    fn of(&self, address: &str, now: MonoTime) -> Arc<Check> {
        let key = Key::named(&[address]);
        let mut checks = self.0.lock();
        if let Some(check) = checks.get(&key).filter(|check| now.since(check.started) < CHECK_EVERY) {
            return check.clone();
        }
        let check = Arc::new(Check {
            started: now,
            outcome: OnceCell::new(),
        });
        checks.insert(key, check.clone());
        check
    }
}

impl Sources {
    /// Compares a local source with the validators that it had at `known_ms`. Other kinds of sources are not checked.
    pub async fn currency(&self, address: &str, known: &Validators, known_ms: u64) -> Currency {
        // A result that is this new needs no check, and may be newer than the remembered one.
        let is_recent = || {
            let age_ms = WallTime::now().0.checked_sub(known_ms);
            age_ms.is_some_and(|age_ms| Duration::from_millis(age_ms) < CHECK_EVERY)
        };
        if !address.starts_with("local://") || is_recent() {
            return Currency::Current;
        }
        let check = self.checks.of(address, MonoTime::now());
        match check.outcome.get_or_init(|| Box::pin(self.stat(address, known))).await {
            Ok(current) if current.is_same_file(known) => Currency::Current,
            Ok(_) => Currency::Outdated,
            Err(currency) => *currency,
        }
    }

    /// It takes no download slot, so that a hit does not wait behind a burst of misses.
    async fn stat(&self, address: &str, known: &Validators) -> Result<Validators, Currency> {
        if self.is_breaker_open(address) {
            return Err(Currency::Unknown);
        }
        let options = FetchOptions {
            bytes_max: SOURCE_BYTES_MAX,
            known: Some(known),
            start: Some(0),
        };
        match self.download(address, &options, &self.budget).await {
            Ok(Fetched::Found { validators, .. } | Fetched::Unchanged(validators)) => Ok(validators),
            Err(error) if error.is_transient() => Err(Currency::Unknown),
            Err(_) => Err(Currency::Outdated),
        }
    }
}
