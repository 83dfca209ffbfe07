//! Parses the path of an HTTP request into protocol, instance and resource.
//!
//! A path is `/[instance/]MARKER/rest`, and the instance may have several segments. The markers are `ac` and `cas` (Bazel, moon,
//! ccache's `bazel` layout), `gradle` or `cache` (Gradle), `dav` (sccache and other WebDAV clients), `ccache`, `maven`,
//! `v8/artifacts` (Turborepo) and `v1/cache` (Nx). Names are hashed and never used as paths on disk.

use std::borrow::Cow;

use blob_store::{Content, Key};

use crate::error::Error;
use crate::tier::Id;

/// The maximum length of a path.
const PATH_MAX: usize = 2048;
/// The maximum length of an instance name. The store has a limit too.
pub(crate) const INSTANCE_MAX: usize = 200;

/// The protocol of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Bazel,
    Reapi,
    Gradle,
    Dav,
    Ccache,
    Maven,
    Turbo,
    Nx,
}

impl Protocol {
    /// Returns the name used in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Bazel => "bazel",
            Protocol::Reapi => "reapi",
            Protocol::Gradle => "gradle",
            Protocol::Dav => "dav",
            Protocol::Ccache => "ccache",
            Protocol::Maven => "maven",
            Protocol::Turbo => "turbo",
            Protocol::Nx => "nx",
        }
    }
}

/// A parsed path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub protocol: Protocol,
    pub instance: String,
    pub what: TargetKind,
}

impl Target {
    /// Returns the ID of a blob in this target's instance.
    pub fn id(&self, key: Key, content: Content) -> Id<'_> {
        Id {
            key,
            content,
            instance: &self.instance,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetKind {
    /// Content under its digest, or a value under a name.
    Blob { key: Key, content: Content, name: String },
    /// The result of an action.
    Action(Key),
    /// A directory. Every directory is reported to exist.
    Folder,
    /// Turborepo's check whether the cache is enabled.
    TurboStatus,
    /// Turborepo's usage reports.
    TurboEvents,
    /// Turborepo's query for several artifacts.
    TurboQuery,
}

/// Returns the key of an action's result, which is the same for HTTP and gRPC.
pub fn action_key(instance: &str, digest: &Key, function: Content) -> Key {
    let kind = match function {
        Content::Blake3 => "ac-blake3",
        Content::Sha256 | Content::Named => "ac",
    };
    Key::named(&[kind, instance, &digest.to_string()])
}

/// Returns the key of a Turborepo artifact. Each team has its own namespace.
pub fn turbo_key(instance: &str, team: &str, hash: &str) -> Key {
    Key::named(&["turbo", instance, team, hash])
}

/// Parses a path. `query` is the part after `?`.
pub fn parse(path: &str, query: &str) -> Result<Target, Error> {
    if path.len() > PATH_MAX {
        return Err(Error::Malformed("the path is longer than 2048 bytes"));
    }
    let decoded = decode_path(path).ok_or(Error::Malformed("the path has invalid percent-encoding"))?;
    let is_folder = decoded.ends_with('/');
    let parts: Vec<&str> = decoded.split('/').filter(|part| !part.is_empty()).collect();
    if parts.iter().any(|part| !is_plain(part)) {
        return Err(Error::Malformed("the path contains a dot segment or a forbidden character"));
    }
    // A WebDAV file name may look like a digest.
    let digest = if parts.contains(&"dav") { None } else { parse_digest(&parts) };
    digest
        .or_else(|| parse_marked(&parts, is_folder, query))
        .or_else(|| parse_cache_node(&parts))
        .filter(|target| target.instance.len() <= INSTANCE_MAX)
        .ok_or(Error::NotFound)
}

/// Returns true if a segment has only characters that build tools use and no special meaning to a file system.
fn is_plain(part: &str) -> bool {
    part != "." && part != ".." && part.bytes().all(|byte| PLAIN[usize::from(byte)])
}

const PLAIN: [bool; 256] = {
    let mut plain = [false; 256];
    let mut byte = 0;
    while byte < 256 {
        plain[byte] = (byte as u8).is_ascii_graphic() && !matches!(byte as u8, b'\\' | b'"' | b'<' | b'>' | b'|' | b'*' | b'?');
        byte += 1;
    }
    plain
};

fn decode_path(path: &str) -> Option<Cow<'_, str>> {
    if !path.contains('%') {
        return Some(path.into());
    }
    // An encoded slash would change the segment boundaries.
    let has_forbidden_escape = ["%2F", "%2f", "%00"].iter().any(|escape| path.contains(escape));
    let decoded = percent_decode(path).filter(|_| !has_forbidden_escape)?;
    String::from_utf8(decoded).ok().map(Cow::Owned)
}

/// Decodes `%XX` escapes. Returns `None` if one is invalid.
pub(crate) fn percent_decode(text: &str) -> Option<Vec<u8>> {
    // The library would pass an invalid escape through.
    let starts_with_digits = |rest: &str| {
        rest.as_bytes()
            .get(..2)
            .is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    let is_valid = text.split('%').skip(1).all(starts_with_digits);
    is_valid.then(|| percent_encoding::percent_decode_str(text).collect())
}

/// Parses `[instance/]ac/<64 hex>` and `[instance/]cas/<64 hex>`.
fn parse_digest(parts: &[&str]) -> Option<Target> {
    let [instance @ .., kind, hex] = parts else { return None };
    let digest = Key::from_hex(hex)?;
    let instance = instance.join("/");
    let what = match *kind {
        "ac" => TargetKind::Action(action_key(&instance, &digest, Content::Sha256)),
        "cas" => TargetKind::Blob {
            key: digest,
            content: Content::Sha256,
            name: (*hex).to_owned(),
        },
        _ => return None,
    };
    Some(Target {
        protocol: Protocol::Bazel,
        instance,
        what,
    })
}

fn parse_marked(parts: &[&str], is_folder: bool, query: &str) -> Option<Target> {
    for (at, part) in parts.iter().enumerate() {
        let instance = parts[..at].join("/");
        let rest = &parts[at + 1..];
        let (protocol, what) = match *part {
            "gradle" => (Protocol::Gradle, leaf(Protocol::Gradle, &instance, rest)?),
            "dav" => (Protocol::Dav, tree(Protocol::Dav, &instance, rest, is_folder)),
            "ccache" => (Protocol::Ccache, tree(Protocol::Ccache, &instance, rest, is_folder)),
            "maven" => (Protocol::Maven, tree(Protocol::Maven, &instance, rest, is_folder)),
            "v8" if rest.first() == Some(&"artifacts") => (Protocol::Turbo, turbo(&instance, &rest[1..], query)?),
            "v1" if rest.first() == Some(&"cache") => (Protocol::Nx, leaf(Protocol::Nx, &instance, &rest[1..])?),
            _ => continue,
        };
        return Some(Target {
            protocol,
            instance,
            what,
        });
    }
    None
}

/// `[instance/]cache/<key>`, the path of Gradle's cache node. It is tried last, so `cache` remains a valid instance name.
fn parse_cache_node(parts: &[&str]) -> Option<Target> {
    let [instance @ .., "cache", key] = parts else { return None };
    let instance = instance.join("/");
    Some(Target {
        protocol: Protocol::Gradle,
        what: leaf(Protocol::Gradle, &instance, &[key])?,
        instance,
    })
}

fn named(protocol: Protocol, instance: &str, name: String) -> TargetKind {
    TargetKind::Blob {
        key: Key::named(&[protocol.name(), instance, &name]),
        content: Content::Named,
        name,
    }
}

fn leaf(protocol: Protocol, instance: &str, rest: &[&str]) -> Option<TargetKind> {
    match rest {
        [name] if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) => {
            Some(named(protocol, instance, (*name).to_owned()))
        }
        _ => None,
    }
}

fn tree(protocol: Protocol, instance: &str, rest: &[&str], is_folder: bool) -> TargetKind {
    if is_folder || rest.is_empty() {
        TargetKind::Folder
    } else {
        named(protocol, instance, rest.join("/"))
    }
}

fn turbo(instance: &str, rest: &[&str], query: &str) -> Option<TargetKind> {
    match rest {
        [] => Some(TargetKind::TurboQuery),
        ["status"] => Some(TargetKind::TurboStatus),
        ["events"] => Some(TargetKind::TurboEvents),
        [hash] => Some(TargetKind::Blob {
            key: turbo_key(instance, &team(query), hash),
            content: Content::Named,
            name: (*hash).to_owned(),
        }),
        _ => None,
    }
}

/// Returns the team in a Turborepo query string.
pub fn team(query: &str) -> String {
    named_team(query).unwrap_or_default()
}

/// Like [`team`], but returns `None` if the query does not mention one.
pub(crate) fn named_team(query: &str) -> Option<String> {
    let value = |name: &str| {
        let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
    };
    value("teamId").or_else(|| value("slug"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_escape_is_not_decoded() {
        assert_eq!(percent_decode("a%20%2f%25+é%ff").as_deref(), Some(&b"a /%+\xc3\xa9\xff"[..]));
        for text in ["%", "a%2", "%%20", "%2%30", "%g0", "%+1", "%é", "%20%"] {
            assert_eq!(percent_decode(text), None, "{text}");
        }
    }

    const HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn parse_ok(path: &str) -> Target {
        parse(path, "").unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    #[test]
    fn detects_the_protocol_from_the_path() {
        for (path, protocol, instance) in [
            (format!("/cas/{HEX}"), Protocol::Bazel, ""),
            (format!("/ac/{HEX}"), Protocol::Bazel, ""),
            (format!("/ci/main/ac/{HEX}"), Protocol::Bazel, "ci/main"),
            (format!("/ccache/ac/{HEX}"), Protocol::Bazel, "ccache"),
            ("/gradle/0123456789abcdef0123456789abcdef".into(), Protocol::Gradle, ""),
            ("/cache/0123".into(), Protocol::Gradle, ""),
            ("/ci/cache/0123".into(), Protocol::Gradle, "ci"),
            ("/cache/gradle/0123".into(), Protocol::Gradle, "cache"),
            ("/dav/cache/0123".into(), Protocol::Dav, ""),
            ("/ci/gradle/0123".into(), Protocol::Gradle, "ci"),
            (format!("/dav/a/b/c/{HEX}"), Protocol::Dav, ""),
            ("/dav/.sccache_check".into(), Protocol::Dav, ""),
            ("/x/ccache/ab/cdef".into(), Protocol::Ccache, "x"),
            ("/maven/v1/org.x/y/0a1b/buildinfo.xml".into(), Protocol::Maven, ""),
            ("/v8/artifacts/0123456789abcdef".into(), Protocol::Turbo, ""),
            ("/v1/cache/123456".into(), Protocol::Nx, ""),
        ] {
            let target = parse_ok(&path);
            assert_eq!((target.protocol, target.instance.as_str()), (protocol, instance), "{path}");
            assert!(
                matches!(target.what, TargetKind::Blob { .. } | TargetKind::Action(_)),
                "{path}"
            );
        }
        assert_eq!(parse_ok("/dav/").what, TargetKind::Folder);
        assert_eq!(parse_ok("/dav/a/b/").what, TargetKind::Folder);
        assert_eq!(parse_ok("/v8/artifacts/status").what, TargetKind::TurboStatus);
    }

    #[test]
    fn instances_and_teams_are_isolated() {
        let key = |path: &str, query: &str| match parse(path, query).expect("a path").what {
            TargetKind::Blob { key, .. } | TargetKind::Action(key) => key,
            other => panic!("{other:?}"),
        };
        assert_ne!(key(&format!("/ac/{HEX}"), ""), key(&format!("/a/ac/{HEX}"), ""));
        assert_eq!(
            key(&format!("/cas/{HEX}"), ""),
            key(&format!("/a/cas/{HEX}"), ""),
            "content is shared"
        );
        assert_ne!(key("/v8/artifacts/00", "slug=a"), key("/v8/artifacts/00", "teamId=b&slug=a"));
        assert_eq!(key("/gradle/%61b", ""), key("/gradle/ab", ""));
    }

    #[test]
    fn rejects_invalid_paths() {
        for path in [
            "/dav/../etc/passwd",
            "/dav/%2e%2e/x",
            "/dav/a%2fb",
            "/dav/a\\b",
            "/dav/%zz",
            "/dav/%",
            "/dav/a%00",
            "/maven/a b",
            "/dav/%ff",
        ] {
            assert!(matches!(parse(path, ""), Err(Error::Malformed(_))), "{path}");
        }
        for path in ["/", "/x", "/cas/00", "/gradle/", "/gradle/a/b", "/v8/x", "/v1/cache/a.b"] {
            assert!(matches!(parse(path, ""), Err(Error::NotFound)), "{path}");
        }
        assert!(matches!(parse(&"/a".repeat(2000), ""), Err(Error::Malformed(_))));
    }
}
