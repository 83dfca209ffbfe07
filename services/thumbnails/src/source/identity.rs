//! Identifies the place that a source URL refers to.
//!
//! `local:///logo.png` means another image on each site, and so may `ferrite:///logo.png` and `s3://photos/logo.png`. An identity
//! is a hash of the settings that decide which. An HTTP URL means the same on the whole internet, so its identity is empty
//! unless `[http]` allows private addresses or limits the hosts.
//!
//! One image also has many spellings, such as `local:///logo.png?v=2` and `local://./logo.png`. They share a *canonical* one.

use blob_store::Key;
use percent_encoding::percent_decode_str;

use super::objects::{Objects, scheme_of};
use crate::config::{Config, HttpConfig};

/// An option of an object store selects the server or the account if its name contains one of these. Credentials do not count,
/// because they are rotated.
const PLACE_OPTIONS: [&str; 3] = ["endpoint", "base_url", "account_name"];
/// The prefixes of the environment variables that object stores read.
const VARIABLE_PREFIXES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

/// The identity of each kind of source under one configuration.
#[derive(Clone, Debug, Default)]
pub struct Identities {
    local: String,
    ferrite: String,
    objects: String,
    http: String,
    query_separator: String,
}

impl Identities {
    pub fn new(config: &Config) -> Identities {
        // Links are not resolved, because each deployment may move them.
        let root = std::path::absolute(&config.local.root).unwrap_or_default();
        let root: std::path::PathBuf = root.components().collect();
        Identities {
            local: hash(&[&root.to_string_lossy()]),
            ferrite: hash(&[&config.ferrite.keyspace, &config.ferrite.sources]),
            objects: objects_identity(config),
            http: http_identity(&config.http),
            query_separator: config.url.query_separator.clone(),
        }
    }

    /// Returns the identity of the source at `address`: 16 hexadecimal digits, or nothing.
    pub fn of(&self, address: &str) -> &str {
        match address.split_once("://") {
            Some(("local", _)) => &self.local,
            Some(("ferrite", _)) => &self.ferrite,
            Some(("http" | "https", _)) => &self.http,
            Some((scheme, _)) if Objects::has_scheme(scheme) => &self.objects,
            _ => "",
        }
    }

    /// Returns the names under which a removal of the source can be recorded: `address`, and its canonical spelling if that
    /// differs. Two images may share the latter, which only makes a purge remove more.
    pub fn names(&self, address: &str) -> Vec<String> {
        let canonical = self.canonical(address).filter(|canonical| canonical != address);
        std::iter::once(address.to_owned()).chain(canonical).collect()
    }

    fn canonical(&self, address: &str) -> Option<String> {
        let (scheme, rest) = address.split_once("://")?;
        if matches!(scheme, "http" | "https") {
            // The query stays, because it can select the image.
            let url = url::Url::parse(address).ok()?;
            return Some(
                percent_decode_str(&url[..url::Position::AfterQuery])
                    .decode_utf8_lossy()
                    .into_owned(),
            );
        }
        let split = rest
            .split_once(&self.query_separator)
            .filter(|_| !self.query_separator.is_empty());
        let mut parts = Vec::new();
        for part in split.map_or(rest, |(path, _)| path).split('/') {
            match part {
                "" | "." => {}
                ".." => _ = parts.pop(),
                name => parts.push(name),
            }
        }
        Some(match scheme_of(scheme) {
            Some(store) => format!("{store}://{}", parts.join("/")),
            None => format!("{scheme}:///{}", parts.join("/")),
        })
    }
}

/// The lists of buckets count too, so that a site gets no result of an object that it may not read.
fn objects_identity(config: &Config) -> String {
    let objects = &config.objects;
    let variables = std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let variables = variables.filter(|(name, _)| VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
    let options = variables.chain(objects.options.clone());
    let mut places: Vec<String> = options
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .filter(|(name, _)| PLACE_OPTIONS.iter().any(|part| name.contains(part)))
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    places.sort();
    hash(&[
        &places.join("\n"),
        &objects.buckets.join("\n"),
        &objects.denied_buckets.join("\n"),
    ])
}

/// A site gets no result of an origin that it may not read.
fn http_identity(http: &HttpConfig) -> String {
    let reach = [!http.enabled, http.allow_loopback, http.allow_private, http.allow_link_local];
    if http.allowed_hosts.is_empty() && !reach.contains(&true) {
        return String::new();
    }
    hash(&[&http.allowed_hosts.join("\n"), &format!("{reach:?}")])
}

fn hash(parts: &[&str]) -> String {
    Key::named(parts).to_string()[..16].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the schemes whose identity differs after `change`.
    fn changed_by(change: impl FnOnce(&mut Config)) -> Vec<&'static str> {
        let mut config = Config::default();
        config.local.root = "/srv/shop".into();
        let before = Identities::new(&config);
        change(&mut config);
        let after = Identities::new(&config);
        let differs = |scheme: &&str| {
            let address = format!("{scheme}://a/b");
            before.of(&address) != after.of(&address)
        };
        ["local", "ferrite", "s3", "https"].into_iter().filter(differs).collect()
    }

    #[test]
    fn spellings_share_a_canonical_name() {
        let identities = Identities::new(&Config::default());
        for (spelling, canonical) in [
            ("local://x/.././/a.png?v=2", "local:///a.png"),
            ("ferrite://a.png", "ferrite:///a.png"),
            ("az://photos/a.png?version", "abs://photos/a.png"),
            (
                "http://EXAMPLE.com:80/x/../%61%20b.png?id=1#top",
                "http://example.com/a b.png?id=1",
            ),
        ] {
            assert_eq!(identities.names(spelling), [spelling, canonical]);
            assert_eq!(identities.names(canonical), [canonical]);
        }
    }

    #[test]
    fn identity_follows_the_settings_that_select_an_image() {
        let with_option = |name: &str| changed_by(|config| _ = config.objects.options.insert(name.to_owned(), "x".to_owned()));
        assert_eq!(changed_by(|config| config.local.root = "/srv/blog".into()), ["local"]);
        assert_eq!(changed_by(|config| config.ferrite.sources = "blog/".into()), ["ferrite"]);
        assert_eq!(changed_by(|config| config.objects.buckets = vec!["s3://a/b".into()]), ["s3"]);
        assert_eq!(changed_by(|config| config.http.allow_private = true), ["https"]);
        assert_eq!(changed_by(|config| config.http.allowed_hosts = vec!["a".into()]), ["https"]);
        assert_eq!(with_option("aws_endpoint"), ["s3"]);
        assert!(with_option("aws_secret_access_key").is_empty());
        assert!(changed_by(|config| config.local.root = "/srv/shop/".into()).is_empty());
    }
}
