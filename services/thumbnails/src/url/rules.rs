//! Rewrites source URLs and checks them against the allowlist.

use percent_encoding::percent_decode_str;
use regex_lite::Regex;

use crate::config::UrlConfig;

/// The configured replacements, base URL and allowlist.
#[derive(Clone, Debug)]
pub struct SourceRules {
    replacements: Vec<(Regex, String)>,
    base_url: String,
    force_base_url: bool,
    allowed: Vec<Regex>,
}

impl SourceRules {
    pub fn new(config: &UrlConfig) -> Result<SourceRules, String> {
        let replacements = config.replacements.iter().enumerate().map(|(index, rule)| {
            let (pattern, replacement) = rule
                .split_once('=')
                .ok_or(format!("replacement {index}: expected PATTERN=REPLACEMENT"))?;
            Ok((prefix_pattern(pattern, "([^/]*)")?, replacement.to_owned()))
        });
        // A wildcard must not match a character that ends the host name.
        let allowed = config
            .allowed_sources
            .iter()
            .map(|pattern| prefix_pattern(pattern, r"[^/\\?#]*"));
        Ok(SourceRules {
            replacements: replacements.collect::<Result<_, String>>()?,
            base_url: config.base_url.clone(),
            force_base_url: config.force_base_url,
            allowed: allowed.collect::<Result<_, _>>()?,
        })
    }

    /// Applies the replacements in order, and then the base URL.
    pub fn rewrite(&self, mut source: String) -> String {
        for (pattern, replacement) in &self.replacements {
            source = pattern.replace(&source, replacement.as_str()).into_owned();
        }
        if source.starts_with(&self.base_url) || (!self.force_base_url && super::has_scheme(&source)) {
            source
        } else {
            format!("{}{source}", self.base_url)
        }
    }

    /// Checks a rewritten source.
    pub fn allows(&self, source: &str) -> bool {
        let is_listed = self.allowed.is_empty() || self.allowed.iter().any(|pattern| pattern.is_match(source));
        let is_confined = self.force_base_url || !self.allowed.is_empty();
        is_listed && !(is_confined && has_parent_segment(source))
    }
}

/// Returns true if `source` could leave a permitted prefix. URL parsers drop control characters and trailing spaces.
fn has_parent_segment(source: &str) -> bool {
    let source = source.replace(char::is_control, "");
    percent_decode_str(source.trim_end())
        .decode_utf8_lossy()
        .split(['/', '\\', '?', '#'])
        .any(|segment| segment == "..")
}

fn prefix_pattern(pattern: &str, wildcard: &str) -> Result<Regex, String> {
    let literals: Vec<String> = pattern.split('*').map(regex_lite::escape).collect();
    Regex::new(&format!("^{}", literals.join(wildcard))).map_err(|error| format!("pattern {pattern:?}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowlist_confines_host_and_path() {
        let config = UrlConfig {
            allowed_sources: vec!["https://*.example.com/public/".into()],
            ..UrlConfig::default()
        };
        let rules = SourceRules::new(&config).expect("valid");
        assert!(rules.allows("https://a.b.example.com/public/a..b.jpg?v=1"));
        for source in [
            "https://a.example.com/private/a.jpg",
            "https://a.example.com/public/../a.jpg",
            "https://a.example.com/public/%2e\t%2E/a.jpg",
            "https://other.example/.example.com/public/",
            "https://other.example?.example.com/public/",
            "https://other.example\\.example.com/public/",
        ] {
            assert!(!rules.allows(source), "{source}");
        }
    }
}
