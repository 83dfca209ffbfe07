//! The configuration. Flags override `IMGPROXY_*` variables, which override the TOML file.
//! `docs/services/thumbnails/configuration.md` is generated from the doc comments here.

mod imgproxy;
mod key_file;
mod validate;

use std::collections::BTreeMap;
use std::path::PathBuf;

use base::log::LogFormat;
use base::options::SectionDoc;
use base::{ByteSize, TimeSpan, section};
use chassis::config::LogConfig;
use chassis::{ConfigErrors, Configuration, ferrite_section};
use serde::{Deserialize, Serialize};

pub use self::imgproxy::Environment;
use crate::format::Format;
use crate::limits::{Limits, SIDE_MAX};
use crate::url::UrlParser;
use crate::url::rules::SourceRules;
use crate::url::sign::Signer;

section! { "server",
    /// Listeners and capacity.
    pub struct ServerConfig {
        /// Listen address for image requests (HTTP/1.1 and HTTP/2). Port 0 picks a free port. Fixed at start.
        pub addr: String = "127.0.0.1:8985".into(),
        /// Listen address for `/health`, `/metrics` and `DELETE /purge/SOURCE`. It has no authentication. Empty: disabled.
        /// Fixed at start.
        pub status_addr: String = "127.0.0.1:8986".into(),
        /// Maximum open connections; further ones wait in the listen backlog. Range: 10 to 1000000. Fixed at start.
        pub connections_max: usize = 2_000,
        /// Timeout for receiving the request headers. Range: 1s to 10m. Fixed at start.
        pub idle: TimeSpan = TimeSpan::secs(10),
        /// Timeout for a request, after which the status is 504. Range: 100ms to 10m. Fixed at start.
        pub request_timeout: TimeSpan = TimeSpan::secs(15),
        /// Threads that process images. 0: one per core. Maximum: 256. Fixed at start.
        pub workers: usize = 0,
        /// Maximum jobs waiting for a worker, and for a download from each kind of source; further requests get 503. Range: 1 to
        /// 100000. Fixed at start.
        pub queue_max: usize = 1_024,
        /// Estimated memory of all running jobs. A job waits until it fits, and gets 422 if it never can. Minimum: 16MiB. Fixed
        /// at start.
        pub memory_max: ByteSize = ByteSize::mib(512),
        /// How long shutdown waits for running requests. Maximum: 1m. Fixed at start.
        pub drain: TimeSpan = TimeSpan::secs(5),
        /// Value of `Access-Control-Allow-Origin`: `*` or an origin. Empty: the header is omitted. Fixed at start.
        pub allow_origin: String = String::new(),
        /// `Host` names that the status and metrics listeners accept in addition to `localhost` and IP addresses; `*` accepts
        /// all. If it is empty, only listeners on loopback check the name. Fixed at start.
        pub allowed_hosts: Vec<String> = Vec::new(),
        /// An additional listen address that serves only metrics. Empty: disabled. Fixed at start.
        pub metrics_addr: String = String::new(),
        /// Token that image and `/info` requests must send as `Authorization: Bearer TOKEN`. Responses are then `private`, so
        /// that shared caches do not store them. Empty: none is required. Fixed at start.
        pub secret: String = String::new(),
        /// Prefix of all paths on `addr`, such as `/images`. It is not signed. Fixed at start.
        pub path_prefix: String = String::new(),
        /// An additional path for the health check on `addr`. Fixed at start.
        pub health_path: String = String::new(),
    }
}

section! { "url",
    /// URL signing, syntax and restrictions.
    pub struct UrlConfig {
        /// Signing keys in hexadecimal. All are accepted, and the `sign` command uses the first. Fixed at start.
        pub keys: Vec<String> = Vec::new(),
        /// One salt for each key, in hexadecimal. Fixed at start.
        pub salts: Vec<String> = Vec::new(),
        /// TOML file with `keys` and `salts`, used if `keys` is empty. If it is missing, the server creates it with a random key,
        /// for its own user only. Fixed at start.
        pub key_file: PathBuf = PathBuf::new(),
        /// Length of a signature in bytes. Range: 1 to 32. Fixed at start.
        pub signature_size: usize = 32,
        /// Strings that are accepted as the signature of any URL. Fixed at start.
        pub trusted_signatures: Vec<String> = Vec::new(),
        /// Accept any signature if no keys are configured. The `raw` option then serves only images. Fixed at start.
        pub allow_unsigned: bool = false,
        /// Long names of the options that URLs may use. Empty: all. Fixed at start.
        pub allowed_options: Vec<String> = Vec::new(),
        /// Let URLs override limits with options such as `max_src_resolution`. Fixed at start.
        pub allow_limits: bool = false,
        /// Named sets of options, such as `thumb = "rs:fill:200:200/q:70"`. The preset `default` applies to every URL. Fixed at
        /// start.
        pub presets: BTreeMap<String, String> = BTreeMap::new(),
        /// URLs contain preset names instead of options: `/SIGNATURE/thumb:sharp/plain/SOURCE`. Fixed at start.
        pub only_presets: bool = false,
        /// Prefix for sources that have no scheme, such as `https://images.example.com/`. Fixed at start.
        pub base_url: String = String::new(),
        /// Add `base-url` to every source that does not start with it, and reject `..` segments. Fixed at start.
        pub force_base_url: bool = false,
        /// Rewrites of source prefixes, applied before `base-url`, such as `cdn://*/=https://${1}.example.com/`. Fixed at
        /// start.
        pub replacements: Vec<String> = Vec::new(),
        /// Allowed source prefixes after rewriting. `*` matches within a host name or path segment. End a host name with a
        /// slash: `https://*.example.com/`. Redirects are checked against `http.allowed-hosts` instead. Empty: all. Fixed at
        /// start.
        pub allowed_sources: Vec<String> = Vec::new(),
        /// Options that apply to every URL before any preset, such as `["mrd:4000"]`. They always use colons. Fixed at start.
        pub default_options: Vec<String> = Vec::new(),
        /// Separator of option arguments in URLs and presets. Fixed at start.
        pub argument_separator: String = ":".into(),
        /// Start of the query in sources other than HTTP. Empty: they have no query. Fixed at start.
        pub query_separator: String = "?".into(),
        /// Ignore the last path segment after a base64 source, so that it can be a file name. Fixed at start.
        pub base64_includes_filename: bool = false,
    }
}

section! { "local",
    /// Sources in a directory: `local:///a/b.jpg`.
    pub struct LocalConfig {
        /// The directory, or a link to it. Paths that leave it through `..` or a symbolic link are rejected. Empty: disabled.
        /// Fixed at start; a moved link or a later mount applies to the next read.
        pub root: PathBuf = PathBuf::new(),
    }
}

section! { "http",
    /// Sources on web servers: `http://` and `https://`.
    pub struct HttpConfig {
        /// Allow HTTP sources. Fixed at start.
        pub enabled: bool = true,
        /// Allowed origin hosts, such as `images.example.com` or `*.example.com`. Empty: all. Fixed at start.
        pub allowed_hosts: Vec<String> = Vec::new(),
        /// Allow origins on loopback addresses. Fixed at start.
        pub allow_loopback: bool = false,
        /// Allow origins on private and carrier-grade NAT addresses. Fixed at start.
        pub allow_private: bool = false,
        /// Allow origins on link-local addresses. Cloud metadata services expose credentials there. Fixed at start.
        pub allow_link_local: bool = false,
        /// Maximum redirects. The host and address of each target are checked. Maximum: 20. Fixed at start.
        pub redirects_max: usize = 5,
        /// Connection timeout. Range: 10ms to 1m. Fixed at start.
        pub connect_timeout: TimeSpan = TimeSpan::secs(3),
        /// Idle connections kept per host. Maximum: 1000. Fixed at start.
        pub idle_max: usize = 8,
        /// The `User-Agent` header of requests to origins. Fixed at start.
        pub user_agent: String = "ferrite-thumbnails".into(),
    }
}

section! { "objects",
    /// Sources in object stores: `s3://BUCKET/KEY`, `gs://BUCKET/KEY` and `abs://CONTAINER/KEY`.
    pub struct ObjectsConfig {
        /// Allowed buckets (`s3://photos`) or prefixes (`s3://photos/public`). `s3://*` allows every bucket. Empty: disabled.
        /// Fixed at start.
        pub buckets: Vec<String> = Vec::new(),
        /// Buckets that are rejected even if `buckets` allows them. Fixed at start.
        pub denied_buckets: Vec<String> = Vec::new(),
        /// Options of the `object_store` crate, such as `aws_region`, `aws_endpoint`, `google_service_account` and
        /// `azure_storage_account_name`. Credentials can also come from `AWS_*`, `GOOGLE_*` and `AZURE_*` variables. Fixed at
        /// start.
        pub options: BTreeMap<String, String> = BTreeMap::new(),
        /// Connection timeout. Range: 10ms to 1m. Fixed at start.
        pub connect_timeout: TimeSpan = TimeSpan::secs(3),
    }
}

ferrite_section! {
    /// A Ferrite cluster that stores sources (`ferrite:///NAME`) or a shared result cache. Disabled if `endpoints` is
    /// empty.
    pub struct FerriteConfig {
        /// Key prefix of sources: `ferrite:///a.jpg` reads this prefix followed by `a.jpg`. Empty: disabled. Fixed at start.
        pub sources: String = String::new(),
        /// Key prefix of cached results, such as `thumbnails/`. Empty: disabled. Fixed at start.
        pub results: String = String::new(),
        /// TTL of cached results; requires API `v1ttl` or `v2`. 0s: they stay until they are purged. Fixed at start.
        pub results_ttl: TimeSpan = TimeSpan::secs(0),
        /// Largest result that is stored in the cluster. Range: 1KiB to 4MiB. Fixed at start.
        pub result_max: ByteSize = ByteSize::mib(1),
        /// Timeout for each call. A cache read that times out is a miss. Range: 10ms to 1m. Fixed at start.
        pub timeout: TimeSpan = TimeSpan::secs(2),
    }
}

section! { "clients",
    /// Rate limit per client. Excess requests get 429 with `Retry-After`.
    pub struct ClientsConfig {
        /// Sustained requests per second, including cache hits. 0: unlimited. Maximum: 1000000. Fixed at start.
        pub rate: f64 = 0.0,
        /// Requests that a client may send at once. Range: 1 to 1000000. Fixed at start.
        pub burst: u32 = 50,
        /// Header that identifies the client. Your proxy must set it, or clients can evade the limit. If it is empty or absent,
        /// the IP address is used (the /64 prefix for IPv6). Fixed at start.
        pub header: String = String::new(),
    }
}

section! { "limits",
    /// Limits on sources and results. They are checked from the header, before decoding.
    pub struct LimitsConfig {
        /// Maximum size of a source, also after decompression. Range: 1KiB to 1GiB. Fixed at start.
        pub source_max: ByteSize = ByteSize::mib(32),
        /// Maximum megapixels of a source. A larger SVG is scaled down to it. Fixed at start.
        pub resolution_max: f64 = 50.0,
        /// Maximum frames of a result; later frames are dropped. 1 disables animation. Range: 1 to 10000. Fixed at start.
        pub frames_max: u32 = 60,
        /// Maximum frames of a source, including dropped ones. Range: 1 to 100000. Fixed at start.
        pub frames_file_max: u32 = 2_000,
        /// Maximum megapixels of all used frames together. Fixed at start.
        pub frames_resolution_max: f64 = 100.0,
        /// Maximum width and height of a result. Range: 1 to 65500. Fixed at start.
        pub result_side_max: u32 = SIDE_MAX,
        /// Maximum estimated memory for decoding or enlarging one image. Minimum: 1MiB. Fixed at start.
        pub decoded_max: ByteSize = ByteSize::mib(400),
        /// Timeout for downloading a source. Range: 100ms to 5m. Fixed at start.
        pub download_timeout: TimeSpan = TimeSpan::secs(5),
        /// Maximum concurrent downloads from each kind of source; further ones wait. Range: 1 to 10000. Fixed at start.
        pub downloads_max: usize = 64,
    }
}

section! { "output",
    /// Defaults for results.
    pub struct OutputConfig {
        /// Formats to use, best first, if the URL has no format and the client's `Accept` header lists them. Fixed at start.
        pub prefer: Vec<Format> = vec![Format::Webp],
        /// Like `prefer`, but these also override the format in the URL. Fixed at start.
        pub enforce: Vec<Format> = Vec::new(),
        /// Formats to use if neither the URL nor `Accept` decides: the source format if it is listed, or else the first that
        /// keeps transparency and animation. Empty: the source format if browsers display it, or else JPEG or PNG. Fixed at
        /// start.
        pub default_formats: Vec<Format> = Vec::new(),
        /// Take defaults for `width` and `dpr` from the `Sec-CH-Width` and `Sec-CH-DPR` headers. Fixed at start.
        pub client_hints: bool = false,
        /// JPEG and HEIC quality. Range: 1 to 100. Fixed at start.
        pub quality_jpeg: u8 = 80,
        /// WebP quality. Range: 1 to 100. Fixed at start.
        pub quality_webp: u8 = 79,
        /// AVIF quality. Range: 1 to 100. Fixed at start.
        pub quality_avif: u8 = 63,
        /// Write progressive JPEG, which is a few percent smaller and appears sooner on slow connections. Fixed at start.
        pub jpeg_progressive: bool = false,
        /// WebP effort. 4 takes twice as long as 2 and saves about 5% of the size. Range: 0 to 6. Fixed at start.
        pub webp_method: u8 = 2,
        /// AVIF speed, from 0 (smallest) to 9 (fastest). Fixed at start.
        pub avif_speed: u8 = 9,
        /// Palette size of PNG results, from 64 to 256. 0: true colour. Fixed at start.
        pub png_colors: usize = 0,
        /// JPEG, PNG, TIFF and AVIF are decoded to at least this multiple of the result size. Higher is sharper and slower.
        /// Range: 1 to 8. Fixed at start.
        pub decode_margin: f64 = 2.0,
        /// Apply the EXIF orientation. Fixed at start.
        pub auto_rotate: bool = true,
        /// Remove EXIF, XMP and IPTC metadata. Fixed at start.
        pub strip_metadata: bool = true,
        /// Keep the EXIF artist and copyright when removing metadata. Fixed at start.
        pub keep_copyright: bool = true,
        /// Convert colours to sRGB and remove the ICC profile. Fixed at start.
        pub strip_color_profile: bool = true,
        /// Image file for the `watermark` option. Fixed at start.
        pub watermark: PathBuf = PathBuf::new(),
        /// Source URL or base64 `data:` URL of the watermark, if `watermark` is empty. Fixed at start.
        pub watermark_url: String = String::new(),
        /// Factor for the opacity in the `watermark` option. Range: 0 to 1. Fixed at start.
        pub watermark_opacity: f64 = 1.0,
        /// `max-age` of responses, unless the origin's is passed through. Fixed at start.
        pub ttl: TimeSpan = TimeSpan::secs(365 * 24 * 3600),
        /// Pass through the origin's `Cache-Control` and `Expires` headers. If false, the origin can only restrict caching or
        /// shorten `ttl`. Fixed at start.
        pub cache_control_passthrough: bool = true,
    }
}

section! { "svg",
    /// SVG sources.
    pub struct SvgConfig {
        /// Render an SVG if the URL has no format. If false, it is served as SVG. Fixed at start.
        pub rasterize: bool = true,
        /// Remove scripts and event handlers from an SVG that is served as SVG. The `raw` option bypasses this. Fixed at start.
        pub sanitize: bool = true,
        /// Use the system's fonts for text. Fixed at start.
        pub system_fonts: bool = true,
        /// Directories with additional TrueType or OpenType fonts. Fixed at start.
        pub font_dirs: Vec<PathBuf> = Vec::new(),
    }
}

section! { "cache",
    /// The result cache.
    pub struct CacheConfig {
        /// Size of the memory cache. 0: disabled. Fixed at start.
        pub memory_max: ByteSize = ByteSize::mib(64),
        /// Directory of the disk cache, created if missing. Only one process can use it. Empty: disabled. Fixed at start.
        pub dir: PathBuf = PathBuf::new(),
        /// Maximum size of the disk cache. Minimum: 16MiB. Fixed at start.
        pub disk_max: ByteSize = ByteSize::gib(1),
        /// How long a result is served before its source is revalidated. A shorter `max-age` from the origin overrides it. A
        /// local file is checked every second. Fixed at start.
        pub fresh: TimeSpan = TimeSpan::secs(3600),
    }
}

section! { "fallback",
    /// An image that is served when a source cannot be downloaded or processed.
    pub struct FallbackConfig {
        /// The image file. Without an image, errors are returned as text. Fixed at start.
        pub path: PathBuf = PathBuf::new(),
        /// Source URL or base64 `data:` URL of the image, if `path` is empty. Fixed at start.
        pub url: String = String::new(),
        /// Response status. 0: the status of the error. Fixed at start.
        pub status: u16 = 200,
        /// `max-age` of the response. Maximum: 1d. Fixed at start.
        pub ttl: TimeSpan = TimeSpan::secs(60),
    }
}

/// All options.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    pub server: ServerConfig,
    pub url: UrlConfig,
    pub local: LocalConfig,
    pub http: HttpConfig,
    pub objects: ObjectsConfig,
    pub ferrite: FerriteConfig,
    pub clients: ClientsConfig,
    pub limits: LimitsConfig,
    pub output: OutputConfig,
    pub svg: SvgConfig,
    pub cache: CacheConfig,
    pub fallback: FallbackConfig,
    pub log: LogConfig,
    /// Errors in `IMGPROXY_*` variables, which validation reports together with the others.
    #[serde(skip)]
    pub environment_errors: Vec<String>,
}

impl Configuration for Config {
    const SECTIONS: &'static [SectionDoc] = &[
        ServerConfig::DOC,
        UrlConfig::DOC,
        LocalConfig::DOC,
        HttpConfig::DOC,
        ObjectsConfig::DOC,
        FerriteConfig::DOC,
        ClientsConfig::DOC,
        LimitsConfig::DOC,
        OutputConfig::DOC,
        SvgConfig::DOC,
        CacheConfig::DOC,
        FallbackConfig::DOC,
        LogConfig::DOC,
    ];
    const SECRETS: &'static [&'static str] = &[
        "server.secret",
        "output.watermark-url",
        "fallback.url",
        "url.replacements",
        "url.keys",
        "url.salts",
        "url.trusted-signatures",
        "objects.options",
    ];

    fn log(&self) -> (&str, LogFormat) {
        (&self.log.level, self.log.format)
    }

    fn check_files(&self) -> Vec<String> {
        Vec::from_iter(self.ferrite.access().certificate_error())
    }

    fn check(&self, errors: &mut ConfigErrors) {
        errors.extend(self.environment_errors.clone());
        self.server.validate(errors);
        self.url.validate(errors);
        self.http.validate(errors);
        self.objects.validate(errors);
        self.ferrite.validate(errors);
        self.clients.validate(errors);
        self.limits.validate(errors);
        self.output.validate(errors);
        self.svg.validate(errors);
        errors.require(self.cache.disk_max >= ByteSize::mib(16), || {
            format!("cache.disk-max = {}: expected at least 16MiB", self.cache.disk_max)
        });
        self.fallback.validate(errors);
    }
}

impl ServerConfig {
    /// Returns the number of image processing threads.
    pub fn workers(&self) -> usize {
        match self.workers {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            workers => workers,
        }
    }
}

impl UrlConfig {
    /// Builds the URL parser.
    pub fn parser(&self) -> Result<UrlParser, String> {
        Ok(UrlParser {
            signer: Signer::new(&self.keys, &self.salts, self.signature_size, &self.trusted_signatures)?,
            presets: self.presets.clone(),
            only_presets: self.only_presets,
            allowed: self.allowed_options.iter().cloned().collect(),
            allows_limits: self.allow_limits,
            default_options: self.default_options.clone(),
            separator: self.argument_separator.clone(),
            base64_includes_filename: self.base64_includes_filename,
            sources: SourceRules::new(self)?,
        })
    }
}

impl LimitsConfig {
    /// Converts the section to the limits that the pipeline checks.
    pub fn to_limits(&self) -> Limits {
        Limits {
            source_bytes: self.source_max.0,
            resolution: self.resolution_max,
            frames: self.frames_max,
            frames_file: self.frames_file_max,
            frames_resolution: self.frames_resolution_max,
            frame_resolution: None,
            result_side: self.result_side_max,
            decoded_bytes: self.decoded_max.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_page_is_fresh() {
        let about = "`--config` reads a TOML file. [`IMGPROXY_*` variables](imgproxy.md) override it, and flags override \
                     both. `--check-config` prints all errors. `--print-config` prints the effective settings, with secrets hidden.";
        let page = Config::reference_page("Thumbnails", "services/thumbnails/src/config.rs", about);
        chassis::config::assert_documented::<Config>("services/thumbnails/configuration.md", &page);
    }

    #[test]
    fn default_config_requires_keys_and_round_trips() {
        let mut config = Config::default();
        assert_eq!(config.validate().len(), 1, "{:?}", config.validate());
        config.url.allow_unsigned = true;
        assert_eq!(config.validate(), [""; 0]);
        assert_eq!(toml::from_str::<Config>(&config.to_toml()).expect("reads"), config);
    }

    #[test]
    fn validation_reports_all_errors() {
        let text = "[server]\naddr = \"x\"\nqueue-max = 0\n[url]\nkeys = [\"zz\"]\nsalts = [\"aa\"]\nonly-presets = true\n\
                    [http]\nredirects-max = 99\n[limits]\nresolution-max = 0.0\n[output]\nprefer = [\"svg\"]\navif-speed = 10\n\
                    [objects]\nbuckets = [\"photos\"]\n[ferrite]\nsources = \"s/\"\nresults-ttl = \"1s\"\n[clients]\nburst = 0\nheader = \"a b\"\n[fallback]\nstatus = 7\n[log]\nlevel = \"inof\"\n";
        let config: Config = toml::from_str(text).expect("reads");
        let errors = config.validate().join("\n");
        for part in [
            "addr",
            "queue-max",
            "key 0",
            "only-presets",
            "redirects-max",
            "resolution-max",
            "svg",
            "avif-speed",
            "s3://BUCKET",
            "ferrite.endpoints",
            "results-ttl",
            "clients.burst",
            "clients.header",
            "fallback.status",
            "log.level",
        ] {
            assert!(errors.contains(part), "{part} not in:\n{errors}");
        }
    }

    #[test]
    fn unknown_keys_are_rejected() {
        let error = toml::from_str::<Config>("[url]\nkey = \"aa\"\n").expect_err("no such option");
        assert!(error.to_string().contains("keys"), "{error}");
    }
}
