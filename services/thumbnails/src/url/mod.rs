//! Parses request paths in imgproxy's syntax: `/SIGNATURE/OPTION:ARG:ARG/…/plain/SOURCE@EXTENSION`. The source may instead be in
//! URL-safe base64, split by any number of slashes and followed by `.EXTENSION`.

mod args;
pub mod options;
pub mod rules;
pub mod sign;

use std::collections::{BTreeMap, BTreeSet};
use std::str::Split;

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use percent_encoding::percent_decode_str;

pub use args::parse_bool;
use options::{Options, canonical, output};
use rules::SourceRules;
use sign::Signer;

use crate::format::Format;

/// The limit on the length of a path.
const PATH_MAX: usize = 8 << 10;
/// The limit on preset nesting.
const DEPTH_MAX: usize = 8;

/// The reason that a path is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("the path is longer than {PATH_MAX} bytes")]
    TooLong,
    #[error("the path has no source: expected /SIGNATURE/OPTIONS/plain/SOURCE or /SIGNATURE/OPTIONS/BASE64")]
    NoSource,
    #[error("the signature is missing or invalid")]
    Signature,
    #[error("unknown option {0:?}")]
    UnknownOption(String),
    #[error("option {0:?} is not allowed (url.allowed-options, url.allow-limits)")]
    NotAllowed(String),
    #[error("unknown preset {0:?}")]
    UnknownPreset(String),
    #[error("presets refer to each other in a cycle")]
    PresetCycle,
    #[error("invalid arguments for {name}: {args:?}")]
    Arguments { name: String, args: String },
    #[error("unknown format {0:?}")]
    UnknownFormat(String),
    #[error("this build cannot write {0}")]
    NoOutput(&'static str),
    #[error("the source is not valid URL-safe base64; put plain/ before a source that is not encoded")]
    Base64,
    #[error("the source is not valid percent-encoded UTF-8")]
    Percent,
    #[error("the URL has expired")]
    Expired,
    #[error("the source is not allowed (url.allowed-sources, url.force-base-url)")]
    SourceNotAllowed,
}

/// The URL parser and its configuration.
#[derive(Clone, Debug)]
pub struct UrlParser {
    pub signer: Signer,
    /// The options of each preset, in URL syntax: `rs:fill:100:100/q:70`.
    pub presets: BTreeMap<String, String>,
    /// Whether URLs contain only preset names instead of options.
    pub only_presets: bool,
    /// The long names of the allowed options. If it is empty, all are allowed.
    pub allowed: BTreeSet<String>,
    /// Whether URLs may raise or lower the limits on sources.
    pub allows_limits: bool,
    /// Applied before the preset `default`. Their arguments are always separated by colons.
    pub default_options: Vec<String>,
    /// What separates the arguments of an option.
    pub separator: String,
    /// Whether a file name follows a base64 source.
    pub base64_includes_filename: bool,
    pub sources: SourceRules,
}

/// A parsed path.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedUrl {
    pub options: Options,
    pub source: String,
}

impl UrlParser {
    /// Parses and verifies `path`, which starts with `/` and is exactly as the client sent it. `now` is in seconds since the Unix
    /// epoch.
    pub fn parse(&self, path: &str, now: u64) -> Result<ParsedUrl, UrlError> {
        self.parse_with(Options::default(), path, now)
    }

    /// Like [`UrlParser::parse`], starting from `options`.
    pub fn parse_with(&self, mut options: Options, path: &str, now: u64) -> Result<ParsedUrl, UrlError> {
        if path.len() > PATH_MAX {
            return Err(UrlError::TooLong);
        }
        let (signature, signed) = path
            .strip_prefix('/')
            .and_then(|path| path.split_once('/'))
            .ok_or(UrlError::NoSource)?;
        let rest = &path[path.len() - signed.len() - 1..];
        // Parse the same variant of the path that the signature covers.
        let signed = [rest.to_owned(), repaired(rest)]
            .into_iter()
            .find(|path| self.signer.verify(signature, path))
            .ok_or(UrlError::Signature)?;
        self.apply_defaults(&mut options)?;
        if self.presets.contains_key("default") {
            self.preset(&mut options, "default", 0)?;
        }
        let mut parts = signed[1..].split('/');
        let (source, extension) = self.parts(&mut parts, &mut options)?;
        if let Some(extension) = extension.filter(|_| !options.raw) {
            let format = Format::from_name(&extension).ok_or(UrlError::UnknownFormat(extension))?;
            options.format = Some(output(format)?);
        }
        if options.expires > 0 && options.expires < now {
            return Err(UrlError::Expired);
        }
        let source = self.sources.rewrite(source);
        if self.sources.allows(&source) {
            Ok(ParsedUrl { options, source })
        } else {
            Err(UrlError::SourceNotAllowed)
        }
    }

    fn apply_defaults(&self, options: &mut Options) -> Result<(), UrlError> {
        self.default_options
            .iter()
            .try_for_each(|text| self.option(options, text.split(":"), 0, false))
    }

    /// Applies the options, and returns the source and extension that follow them.
    fn parts<'a>(
        &self,
        parts: &mut (impl Iterator<Item = &'a str> + Clone),
        options: &mut Options,
    ) -> Result<(String, Option<String>), UrlError> {
        if self.only_presets {
            let names = parts.next().ok_or(UrlError::NoSource)?;
            for name in decoded(names)?.split(self.separator.as_str()).filter(|name| !name.is_empty()) {
                self.preset(options, name, 0)?;
            }
            return source(parts, self.base64_includes_filename);
        }
        loop {
            let mut ahead = parts.clone();
            let part = ahead.next().ok_or(UrlError::NoSource)?;
            let text = percent_decode_str(part).decode_utf8_lossy();
            if part == "plain" || !text.contains(&self.separator) {
                return source(parts, self.base64_includes_filename);
            }
            *parts = ahead;
            self.option(options, text.split(self.separator.as_str()), 0, true)?;
        }
    }

    fn option(&self, options: &mut Options, mut args: Split<'_, &str>, depth: usize, is_url: bool) -> Result<(), UrlError> {
        let name = args.next().unwrap_or_default();
        let known = canonical(name).ok_or_else(|| UrlError::UnknownOption(name.to_owned()))?;
        let is_limit = known.starts_with("max_") && known != "max_bytes";
        if is_url && ((!self.allowed.is_empty() && !self.allowed.contains(known)) || (is_limit && !self.allows_limits)) {
            return Err(UrlError::NotAllowed(known.to_owned()));
        }
        if known == "preset" {
            return args
                .filter(|name| !name.is_empty())
                .try_for_each(|name| self.preset(options, name, depth));
        }
        options.apply(known, &args.collect::<Vec<_>>())
    }

    fn preset(&self, options: &mut Options, name: &str, depth: usize) -> Result<(), UrlError> {
        if depth == DEPTH_MAX {
            return Err(UrlError::PresetCycle);
        }
        let preset = self
            .presets
            .get(name)
            .ok_or_else(|| UrlError::UnknownPreset(name.to_owned()))?;
        preset
            .split('/')
            .filter(|part| !part.is_empty())
            .try_for_each(|part| self.option(options, part.split(self.separator.as_str()), depth + 1, false))
    }

    /// Returns the configuration errors in the presets, default options and allowed options.
    pub fn check(&self) -> Vec<String> {
        let mut errors: Vec<String> = self
            .presets
            .keys()
            .filter_map(|name| {
                let error = self.preset(&mut Options::default(), name, 0).err()?;
                Some(format!("url.presets.{name}: {error}"))
            })
            .collect();
        errors.extend(
            self.apply_defaults(&mut Options::default())
                .err()
                .map(|error| format!("url.default-options: {error}")),
        );
        errors.extend(
            self.allowed
                .iter()
                .filter(|name| canonical(name) != Some(name))
                .map(|name| format!("url.allowed-options: {name:?} is not the long name of an option")),
        );
        errors
    }

    /// Normalizes and rewrites `source` as if it had appeared in a URL.
    pub fn normalize_source(&self, source: &str) -> String {
        self.sources.rewrite(with_slashes(source.to_owned()))
    }
}

fn has_scheme(source: &str) -> bool {
    source.split_once("://").is_some_and(|(scheme, _)| {
        !scheme.is_empty()
            && scheme
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.'))
    })
}

fn decode_base64(text: &str) -> Option<String> {
    const LENIENT: GeneralPurpose =
        GeneralPurpose::new(&base64::alphabet::URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));
    String::from_utf8(LENIENT.decode(text.trim_end_matches('=')).ok()?).ok()
}

fn decoded(text: &str) -> Result<String, UrlError> {
    let text = percent_decode_str(text).decode_utf8().map_err(|_| UrlError::Percent)?;
    Ok(text.into_owned())
}

/// Parses the source and extension from the rest of the path.
fn source<'a>(
    parts: &mut (impl Iterator<Item = &'a str> + Clone),
    has_filename: bool,
) -> Result<(String, Option<String>), UrlError> {
    let mut rest = parts.clone();
    let (source, extension) = if rest.next() == Some("plain") {
        let text = rest.collect::<Vec<_>>().join("/");
        let (source, extension) = match text.rsplit_once('@') {
            Some((source, extension)) => (source, Some(extension)),
            None => (text.as_str(), None),
        };
        (with_slashes(decoded(source)?), extension.map(str::to_owned))
    } else {
        let count = parts.clone().count();
        let text: String = parts.take(count - usize::from(has_filename && count > 1)).collect();
        let (source, extension) = match text.split_once('.') {
            Some((source, extension)) => (source, Some(extension)),
            None => (text.as_str(), None),
        };
        (decode_base64(source).ok_or(UrlError::Base64)?, extension.map(str::to_owned))
    };
    if source.is_empty() {
        return Err(UrlError::NoSource);
    }
    Ok((source, extension.filter(|extension| !extension.is_empty())))
}

/// Undoes two changes that proxies make to a signed path: encoding the colons of options as `%3A`, and merging the slashes of a
/// plain source.
fn repaired(path: &str) -> String {
    let options = |text: &str| text.replace("%3A", ":");
    match path.split_once("/plain/") {
        Some((before, source)) => format!("{}/plain/{}", options(before), with_slashes(source.to_owned())),
        None => options(path),
    }
}

/// Restores the slashes after the scheme, which some proxies merge: `http:/example.com`.
fn with_slashes(source: String) -> String {
    for scheme in ["http", "https", "local", "s3", "gs", "abs", "az", "ferrite"] {
        if let Some(rest) = source.strip_prefix(scheme).and_then(|rest| rest.strip_prefix(":/"))
            && !rest.starts_with('/')
        {
            // These schemes have no host.
            let server = if matches!(scheme, "local" | "ferrite") { "/" } else { "" };
            return format!("{scheme}://{server}{rest}");
        }
    }
    source
}

#[cfg(test)]
mod tests {
    use super::options::{Anchor, Resizing};
    use super::*;
    use crate::config::UrlConfig;

    fn parser() -> UrlParser {
        UrlConfig::default().parser().expect("valid")
    }

    fn must_parse(path: &str) -> ParsedUrl {
        parser().parse(path, 100).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    #[test]
    fn plain_and_base64_sources_are_equivalent() {
        let plain = must_parse("/_/rs:fill:300:400/g:sm/plain/http://example.com/images/curiosity.jpg@png");
        assert_eq!(plain.source, "http://example.com/images/curiosity.jpg");
        assert_eq!(plain.options.format, Some(Format::Png));
        assert_eq!(
            (plain.options.resizing, plain.options.gravity.anchor),
            (Resizing::Fill, Anchor::Smart)
        );
        let base64 = "/_/rs:fill:300:400/g:sm/aHR0cDovL2V4YW1w/bGUuY29tL2ltYWdl/cy9jdXJpb3NpdHku/anBn.png";
        assert_eq!(must_parse(base64), plain);
    }

    #[test]
    fn plain_sources_are_decoded_and_normalized() {
        for (path, source) in [
            ("/_/w:1/plain/http%3A%2F%2Fa.b%2Fc%3Fd%3De%40f", "http://a.b/c?d=e@f"),
            ("/_/plain/local:///a/b.jpg", "local:///a/b.jpg"),
            ("/_/plain/local:/a/b.jpg", "local:///a/b.jpg"),
            ("/_/plain/http:/a.b/c", "http://a.b/c"),
            ("/_/plain/s3://bucket/a%20b", "s3://bucket/a b"),
            ("/_/w%3A5/plain/x", "x"),
            ("/_/w:1/plain/http://a.b/c@", "http://a.b/c"),
        ] {
            assert_eq!(must_parse(path).source, source, "{path}");
        }
    }

    #[test]
    fn signatures_survive_proxy_rewrites() {
        let mut parser = parser();
        parser.signer = Signer::new(&["aa".into()], &["bb".into()], 32, &[]).expect("valid");
        for (signed, received) in [
            ("/rs:fit:300/plain/https://a.b/c%3Ad", "/rs:fit:300/plain/https:/a.b/c%3Ad"),
            (
                "/rs:fit:300/plain/https://a.b/c%3Ad",
                "/rs%3Afit%3A300/plain/https:/a.b/c%3Ad",
            ),
            ("/plain/local:///a.jpg@png", "/plain/local:/a.jpg@png"),
            ("/plain/ferrite:///a.jpg", "/plain/ferrite:/a.jpg"),
            ("/w:5/aHR0cDovL2EvYg.png", "/w%3A5/aHR0cDovL2EvYg.png"),
            // This path was signed in its altered form.
            ("/w%3A5/plain/http:/a.b/c", "/w%3A5/plain/http:/a.b/c"),
        ] {
            let signature = parser.signer.sign(signed);
            let parse = |path: &str| parser.parse(&format!("/{signature}{path}"), 0);
            assert!(parse(signed).is_ok(), "{signed}");
            assert_eq!(parse(received), parse(signed), "{received}");
            assert_eq!(parse(&format!("/q:1{received}")), Err(UrlError::Signature), "{received}");
        }
    }

    #[test]
    fn malformed_paths_are_rejected() {
        for path in [
            "",
            "/",
            "/_",
            "/_/",
            "/_/w:1",
            "/_/w:1/",
            "/_/plain",
            "/_/plain/",
            "/_/w:1/@@@",
            "/_/plain/%ff",
            "/_/plain/a@exe",
            "/_/YQ.exe",
            "/_/nope:1/plain/a",
            "/_/msr:1/plain/a",
            "/_/exp:99/plain/a",
            "/_/pr:none/plain/a",
            "/_/_w8.png",
        ] {
            assert!(parser().parse(path, 100).is_err(), "{path}");
        }
        assert_eq!(
            parser().parse(&format!("/_/plain/{}", "a".repeat(9000)), 0),
            Err(UrlError::TooLong)
        );
    }

    #[test]
    fn presets_apply_in_order_and_the_default_first() {
        let mut parser = parser();
        parser.presets = BTreeMap::from([
            ("default".to_owned(), "q:50/w:10".to_owned()),
            ("sharp".to_owned(), "sh:1/w:20".to_owned()),
            ("both".to_owned(), "pr:sharp/h:7/msr:5".to_owned()),
            ("loop".to_owned(), "pr:loop".to_owned()),
            ("wrong".to_owned(), "w:x".to_owned()),
        ]);
        let parsed = parser.parse("/_/pr:both/plain/a", 0).expect("valid");
        assert_eq!(
            (parsed.options.quality, parsed.options.width, parsed.options.height),
            (50, 20, 7)
        );
        assert_eq!(parsed.options.max_src_resolution, Some(5.0), "presets may change limits");
        assert_eq!(parser.parse("/_/pr:loop/plain/a", 0), Err(UrlError::PresetCycle));
        assert_eq!(parser.check().len(), 2, "{:?}", parser.check());
        parser.only_presets = true;
        assert_eq!(parser.parse("/_/sharp:both/plain/a", 0).expect("valid").options.height, 7);
        assert_eq!(parser.parse("/_/w:5/plain/a", 0), Err(UrlError::UnknownPreset("w".into())));
    }

    #[test]
    fn disallowed_options_are_rejected_in_urls_but_not_presets() {
        let mut parser = parser();
        parser.allowed = BTreeSet::from(["width".to_owned(), "preset".to_owned()]);
        parser.presets.insert("p".into(), "q:1".into());
        assert!(parser.parse("/_/w:5/pr:p/plain/a", 0).is_ok());
        assert_eq!(parser.parse("/_/q:5/plain/a", 0), Err(UrlError::NotAllowed("quality".into())));
        parser.allowed.insert("w".into());
        assert_eq!(parser.check().len(), 1);
    }

    #[test]
    fn base_url_is_prepended_to_sources_without_a_scheme() {
        let mut parser = parser();
        parser.sources = SourceRules::new(&UrlConfig {
            base_url: "http://origin/images/".into(),
            ..UrlConfig::default()
        })
        .expect("valid");
        assert_eq!(
            parser.parse("/_/plain/a/b.jpg", 0).expect("valid").source,
            "http://origin/images/a/b.jpg"
        );
        assert_eq!(parser.parse("/_/plain/s3://b/c", 0).expect("valid").source, "s3://b/c");
    }

    /// Truncates a path that uses the whole syntax at every offset, and substitutes every ASCII byte at every offset.
    #[test]
    fn corrupt_paths_do_not_panic() {
        let path = "/sig/rs:fill:300:400:1:1:no:1:2/g:fp:0.5:0.5/c:0.5:20:soea/wm:0.5:re:1:2:0.3/fq:jpeg:50/bg:ff0/plain/http://a%20b/c@png";
        let parser = parser();
        let mut valid = 0;
        for cut in 0..path.len() {
            valid += usize::from(parser.parse(&path[..cut], 0).is_ok());
            for byte in 0..128u8 {
                let mut bytes = path.as_bytes().to_vec();
                bytes[cut] = byte;
                let text = String::from_utf8(bytes).expect("ASCII");
                valid += usize::from(parser.parse(&text, 0).is_ok());
            }
        }
        assert!(valid > 1000, "{valid}");
    }
}
