//! Request headers that affect the result: `Accept` and client hints.

use http::{HeaderMap, header};

use super::response::accepts;
use crate::config::OutputConfig;
use crate::format::Format;
use crate::url::options::Options;

const HINTED_DPR_MAX: f64 = 8.0;

/// The configured content negotiation.
pub struct Negotiation {
    prefer: Vec<Format>,
    enforce: Vec<Format>,
    uses_hints: bool,
}

impl Negotiation {
    pub fn new(config: &OutputConfig) -> Negotiation {
        let mut prefer = config.prefer.clone();
        prefer.extend(config.enforce.iter().filter(|format| !config.prefer.contains(format)));
        Negotiation {
            prefer,
            enforce: config.enforce.clone(),
            uses_hints: config.client_hints,
        }
    }

    /// The options that client hints set. The URL overrides them.
    pub fn hinted(&self, headers: &HeaderMap) -> Options {
        let mut options = Options::default();
        let hint = |names: [&str; 2], max: f64| {
            let mut values = names
                .into_iter()
                .filter_map(|name| headers.get(name)?.to_str().ok()?.parse::<f64>().ok());
            values.find(|value| *value > 0.0 && *value <= max)
        };
        if self.uses_hints {
            options.dpr = hint(["sec-ch-dpr", "dpr"], HINTED_DPR_MAX).unwrap_or(1.0);
            options.width = hint(["sec-ch-width", "width"], f64::MAX).map_or(0, |width| (width / options.dpr).round() as u32);
        }
        options
    }

    /// The offered formats that the client accepts, best first.
    pub fn accepted(&self, headers: &HeaderMap, options: &Options) -> Vec<Format> {
        let lines = || headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
        self.offered(options)
            .iter()
            .copied()
            .filter(|format| lines().any(|line| accepts(line, format.mime())))
            .collect()
    }

    /// The value of the `Vary` header.
    pub fn vary(&self, options: &Options) -> Option<&'static str> {
        match (self.offered(options).is_empty(), self.uses_hints) {
            (true, false) => None,
            (true, true) => Some("Sec-CH-DPR, DPR, Sec-CH-Width, Width"),
            (false, false) => Some("Accept"),
            (false, true) => Some("Accept, Sec-CH-DPR, DPR, Sec-CH-Width, Width"),
        }
    }

    fn offered(&self, options: &Options) -> &[Format] {
        if options.format.is_some() {
            &self.enforce
        } else {
            &self.prefer
        }
    }
}
