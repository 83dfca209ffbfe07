//! Maps imgproxy's `IMGPROXY_*` environment variables to the configuration.
//!
//! Each supported variable is removed from the set as it is read. One that remains gives a warning, or an error if ignoring it
//! could grant access that imgproxy would deny. Messages never contain a value, because it may be a secret.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs as _;
use std::path::PathBuf;
use std::str::FromStr;

use base::log::LogFormat;
use base::{ByteSize, TimeSpan};

use super::{Config, ObjectsConfig, OutputConfig, ServerConfig, UrlConfig};
use crate::format::Format;
use crate::limits::SOURCE_BYTES_MAX;
use crate::url::options::canonical;

const PREFIX: &str = "IMGPROXY_";

/// An unsupported variable with one of these words in its name stops the start.
const RESTRICTING: [&str; 13] = [
    "ALLOW",
    "ALLOWED",
    "DENIED",
    "ONLY",
    "SECRET",
    "SALT",
    "SIGNATURE",
    "ENCRYPTION",
    "ROLE",
    "POINTS",
    "TRUSTED",
    // Without its cookies or headers, an origin may send another image, and a response may lack a restriction.
    "CUSTOM",
    "PASSTHROUGH",
];

/// The `IMGPROXY_*` variables that have not been read yet, without their prefix.
#[derive(Clone, Default)]
pub struct Environment {
    variables: BTreeMap<String, String>,
    errors: Vec<String>,
}

impl Environment {
    /// Reads the environment of this process. As in imgproxy, an empty variable counts as unset.
    pub fn of_process() -> Environment {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.to_str()?.strip_prefix(PREFIX)?;
            let is_set = !value.is_empty() || name == "SOURCE_URL_QUERY_SEPARATOR";
            is_set.then(|| (name.to_owned(), value.to_string_lossy().into_owned()))
        });
        Environment {
            variables: variables.collect(),
            errors: Vec::new(),
        }
    }

    /// Overrides `config`, records errors in it, and returns the warnings. If the variables are the only configuration, the
    /// output settings start from imgproxy's defaults.
    pub fn apply(mut self, config: &mut Config, has_file: bool) -> Vec<String> {
        if !has_file && self.has_supported_variable() {
            config.output.prefer.clear();
            config.output.default_formats = vec![Format::Jpeg, Format::Png, Format::Gif];
            config.output.cache_control_passthrough = false;
            config.svg.rasterize = false;
            config.limits.frames_max = 1;
            config.http.redirects_max = 10;
        }
        self.read(config);
        let mut warnings = Vec::new();
        for name in self.variables.keys() {
            // The `ENV_` variables load further settings, which may include the keys.
            if name.starts_with("ENV_") || name.split('_').any(|word| RESTRICTING.contains(&word)) {
                self.errors.push(format!(
                    "{PREFIX}{name} is not supported and may restrict access: unset it to start without it"
                ))
            } else {
                warnings.push(format!("{PREFIX}{name} is not supported and is ignored"))
            }
        }
        config.environment_errors = self.errors;
        warnings
    }

    fn has_supported_variable(&self) -> bool {
        let mut rest = self.clone();
        rest.read(&mut Config::default());
        rest.variables.len() < self.variables.len()
    }

    fn read(&mut self, config: &mut Config) {
        self.server(&mut config.server);
        self.url(&mut config.url);
        self.presets(&mut config.url);
        self.sources(config);
        self.objects(&mut config.objects);
        self.output(&mut config.output);
        self.formats(config);
        self.set("ALWAYS_RASTERIZE_SVG", boolean, &mut config.svg.rasterize);
        self.set("SANITIZE_SVG", boolean, &mut config.svg.sanitize);
        self.image("FALLBACK_IMAGE", &mut config.fallback.path, &mut config.fallback.url);
        self.set("FALLBACK_IMAGE_HTTP_CODE", number, &mut config.fallback.status);
        if let Some(ttl) = self.take("FALLBACK_IMAGE_TTL", seconds) {
            config.fallback.ttl = if ttl.0.is_zero() { config.output.ttl } else { ttl }.min(TimeSpan::secs(24 * 3600));
        }
        self.set("LOG_LEVEL", |level| Ok(level.to_lowercase()), &mut config.log.level);
        let format = |name: &str| {
            Ok(if matches!(name, "json" | "gcp") {
                LogFormat::Json
            } else {
                LogFormat::Text
            })
        };
        self.set("LOG_FORMAT", format, &mut config.log.format);
        // These features are always on.
        for name in ["USE_ETAG", "USE_LAST_MODIFIED"] {
            self.variables
                .retain(|other, value| other != name || boolean(value) != Ok(true));
        }
    }

    fn server(&mut self, server: &mut ServerConfig) {
        self.take("NETWORK", |name| {
            name.starts_with("tcp")
                .then_some(())
                .ok_or("tcp, because Unix sockets are not supported")
        });
        self.set("BIND", address, &mut server.addr);
        self.set("PROMETHEUS_BIND", address, &mut server.metrics_addr);
        self.set("SECRET", text, &mut server.secret);
        self.set("ALLOW_ORIGIN", text, &mut server.allow_origin);
        self.set("PATH_PREFIX", url_path, &mut server.path_prefix);
        self.set("HEALTH_CHECK_PATH", url_path, &mut server.health_path);
        // The first of each pair is the name in imgproxy 3.
        self.set("WRITE_TIMEOUT", seconds, &mut server.request_timeout);
        self.set("TIMEOUT", seconds, &mut server.request_timeout);
        self.set("READ_TIMEOUT", seconds, &mut server.idle);
        self.set("READ_REQUEST_TIMEOUT", seconds, &mut server.idle);
        self.set("CONCURRENCY", number, &mut server.workers);
        self.set("WORKERS", number, &mut server.workers);
        self.set(
            "GRACEFUL_STOP_TIMEOUT",
            |value| Ok(seconds(value)?.min(TimeSpan::secs(60))),
            &mut server.drain,
        );
        self.set("MAX_CLIENTS", |value| limit(value, 1_000_000), &mut server.connections_max);
        self.set("REQUESTS_QUEUE_SIZE", |value| limit(value, 100_000), &mut server.queue_max);
    }

    fn url(&mut self, url: &mut UrlConfig) {
        self.set("KEY", list, &mut url.keys);
        self.set("SALT", list, &mut url.salts);
        self.set("SIGNATURE_SIZE", number, &mut url.signature_size);
        self.set("TRUSTED_SIGNATURES", list, &mut url.trusted_signatures);
        self.set("ALLOWED_SOURCES", list, &mut url.allowed_sources);
        self.set("ALLOW_SECURITY_OPTIONS", boolean, &mut url.allow_limits);
        self.set("ARGUMENTS_SEPARATOR", text, &mut url.argument_separator);
        self.set("SOURCE_URL_QUERY_SEPARATOR", text, &mut url.query_separator);
        self.set("BASE64_URL_INCLUDES_FILENAME", boolean, &mut url.base64_includes_filename);
        self.set("URL_REPLACEMENTS", |value| Ok(split(value, ";")), &mut url.replacements);
        if let Some(names) = self.take("ALLOWED_PROCESSING_OPTIONS", list) {
            url.allowed_options = names.iter().map(|name| canonical(name).unwrap_or(name).to_owned()).collect();
        }
        if let Some(base) = self.take("BASE_URL", text) {
            (url.base_url, url.force_base_url) = (base, true);
        }
        let mut option = |name: &str, option: &str, parse: fn(&str) -> Parsed<String>| {
            url.default_options
                .extend(self.take(name, parse).map(|value| format!("{option}:{value}")));
        };
        option("MAX_RESULT_DIMENSION", "mrd", |value| number::<u32>(value).and(text(value)));
        option("MAX_ANIMATION_FRAME_RESOLUTION", "mafr", |value| {
            number::<f64>(value).and(text(value))
        });
        option("ENFORCE_THUMBNAIL", "eth", |value| boolean(value).and(text(value)));
        option("RETURN_ATTACHMENT", "att", |value| boolean(value).and(text(value)));
        option("SKIP_PROCESSING_FORMATS", "skp", |value| {
            formats(value).map(|_| split(value, ",").join(":"))
        });
    }

    fn presets(&mut self, url: &mut UrlConfig) {
        self.set("ONLY_PRESETS", boolean, &mut url.only_presets);
        let separator = self.take("PRESETS_SEPARATOR", text).unwrap_or_else(|| ",".into());
        let inline = self.take("PRESETS", |value| pairs(value, &separator));
        let from_file = self.take("PRESETS_PATH", |path| {
            let content = std::fs::read_to_string(path).map_err(|_| "the path of a readable UTF-8 file")?;
            pairs(content.trim_start_matches('\u{feff}'), "\n")
        });
        url.presets.extend([inline, from_file].into_iter().flatten().flatten());
    }

    fn sources(&mut self, Config { local, http, limits, .. }: &mut Config) {
        self.set("LOCAL_FILESYSTEM_ROOT", |path| Ok(path.into()), &mut local.root);
        self.set("ALLOW_LOOPBACK_SOURCE_ADDRESSES", boolean, &mut http.allow_loopback);
        self.set("ALLOW_PRIVATE_SOURCE_ADDRESSES", boolean, &mut http.allow_private);
        self.set("ALLOW_LINK_LOCAL_SOURCE_ADDRESSES", boolean, &mut http.allow_link_local);
        self.set("MAX_REDIRECTS", number, &mut http.redirects_max);
        self.set("USER_AGENT", text, &mut http.user_agent);
        self.set("DOWNLOAD_TIMEOUT", seconds, &mut limits.download_timeout);
        self.set("MAX_SRC_RESOLUTION", number, &mut limits.resolution_max);
        self.set(
            "MAX_SRC_FILE_SIZE",
            |value| limit(value, SOURCE_BYTES_MAX).map(ByteSize),
            &mut limits.source_max,
        );
        self.set(
            "MAX_ANIMATION_FRAMES",
            |value| Ok(number::<u32>(value)?.min(10_000)),
            &mut limits.frames_max,
        );
    }

    fn objects(&mut self, objects: &mut ObjectsConfig) {
        for (store, schemes) in [("S3", &["s3://"][..]), ("GCS", &["gs://"]), ("ABS", &["abs://", "az://"])] {
            let buckets = |names: &str| {
                Ok(list(names)?
                    .iter()
                    .map(|name| format!("{}{name}", schemes[0]))
                    .collect::<Vec<_>>())
            };
            let is_of_store = |bucket: &String| schemes.iter().any(|scheme| bucket.starts_with(scheme));
            let is_in_file = objects.buckets.iter().any(is_of_store);
            let is_used = self.take(&format!("USE_{store}"), boolean).unwrap_or(is_in_file);
            let allowed = self.take(&format!("{store}_ALLOWED_BUCKETS"), buckets);
            objects
                .denied_buckets
                .extend(self.take(&format!("{store}_DENIED_BUCKETS"), buckets).unwrap_or_default());
            let allowed = match allowed {
                _ if !is_used => Vec::new(),
                Some(allowed) => allowed,
                None if is_in_file => continue,
                None => vec![format!("{}*", schemes[0])],
            };
            objects.buckets.retain(|bucket| !is_of_store(bucket));
            objects.buckets.extend(allowed);
        }
        for (name, option) in [
            ("S3_REGION", "aws_region"),
            ("GCS_KEY", "google_service_account_key"),
            ("ABS_NAME", "azure_storage_account_name"),
            ("ABS_KEY", "azure_storage_account_key"),
        ] {
            objects
                .options
                .extend(self.take(name, text).map(|value| (option.into(), value)));
        }
        for (name, store, option) in [
            ("S3_ENDPOINT", "aws", "endpoint"),
            ("GCS_ENDPOINT", "google", "base_url"),
            ("ABS_ENDPOINT", "azure", "endpoint"),
        ] {
            let Some(endpoint) = self.take(name, text) else { continue };
            let endpoint = if endpoint.contains("://") {
                endpoint
            } else {
                format!("http://{endpoint}")
            };
            objects
                .options
                .insert(format!("{store}_allow_http"), endpoint.starts_with("http://").to_string());
            objects.options.insert(
                format!("{store}_{option}"),
                endpoint.trim_end_matches('/').trim_end_matches("/storage/v1").to_owned(),
            );
        }
    }

    fn output(&mut self, output: &mut OutputConfig) {
        self.set("JPEG_PROGRESSIVE", boolean, &mut output.jpeg_progressive);
        self.set("WEBP_EFFORT", number, &mut output.webp_method);
        self.set("AVIF_SPEED", number, &mut output.avif_speed);
        self.set("AUTO_ROTATE", boolean, &mut output.auto_rotate);
        self.set("STRIP_METADATA", boolean, &mut output.strip_metadata);
        self.set("KEEP_COPYRIGHT", boolean, &mut output.keep_copyright);
        self.set("STRIP_COLOR_PROFILE", boolean, &mut output.strip_color_profile);
        self.set("TTL", seconds, &mut output.ttl);
        self.set("CACHE_CONTROL_PASSTHROUGH", boolean, &mut output.cache_control_passthrough);
        self.set("ENABLE_CLIENT_HINTS", boolean, &mut output.client_hints);
        self.set("WATERMARK_OPACITY", number, &mut output.watermark_opacity);
        self.image("WATERMARK", &mut output.watermark, &mut output.watermark_url);
        let colors = self.take("PNG_QUANTIZATION_COLORS", number::<usize>).unwrap_or(256).max(64);
        self.set(
            "PNG_QUANTIZE",
            |value| Ok(if boolean(value)? { colors } else { 0 }),
            &mut output.png_colors,
        );
    }

    fn formats(&mut self, Config { output, url, .. }: &mut Config) {
        self.set("PREFERRED_FORMATS", formats, &mut output.default_formats);
        // The last format that is switched on becomes the first choice.
        for (name, format) in [("WEBP", Format::Webp), ("AVIF", Format::Avif)] {
            let old_name = self.take(&format!("ENABLE_{name}_DETECTION"), boolean);
            let auto = self.take(&format!("AUTO_{name}"), boolean).or(old_name);
            let enforce = self.take(&format!("ENFORCE_{name}"), boolean);
            for (formats, is_on) in [
                (&mut output.prefer, enforce.filter(|is_on| *is_on).or(auto)),
                (&mut output.enforce, enforce),
            ] {
                let Some(is_on) = is_on else { continue };
                formats.retain(|other| *other != format);
                formats.splice(0..0, is_on.then_some(format));
            }
        }
        self.set("QUALITY", number, &mut output.quality_jpeg);
        let qualities = self.take("FORMAT_QUALITY", |value| pairs(value, ",")).unwrap_or_default();
        url.default_options
            .extend(qualities.iter().map(|(format, quality)| format!("fq:{format}:{quality}")));
    }

    /// Reads the three ways to specify an image. `_DATA` overrides `_PATH`, which overrides `_URL`.
    fn image(&mut self, name: &str, path: &mut PathBuf, url: &mut String) {
        let data = self.take(&format!("{name}_DATA"), |data| {
            Ok((PathBuf::new(), format!("data:;base64,{data}")))
        });
        let file = self.take(&format!("{name}_PATH"), |path| Ok((path.into(), String::new())));
        let remote = self.take(&format!("{name}_URL"), |url| Ok((PathBuf::new(), url.into())));
        if let Some(image) = data.or(file).or(remote) {
            (*path, *url) = image;
        }
    }

    fn take<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Parsed<T>) -> Option<T> {
        let parsed = parse(&self.variables.remove(name)?);
        parsed
            .map_err(|expected| self.errors.push(format!("{PREFIX}{name}: expected {expected}")))
            .ok()
    }

    fn set<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Parsed<T>, setting: &mut T) {
        if let Some(value) = self.take(name, parse) {
            *setting = value;
        }
    }
}

/// A value, or a description of what was expected.
type Parsed<T> = Result<T, &'static str>;

fn text(value: &str) -> Parsed<String> {
    Ok(value.to_owned())
}

fn boolean(value: &str) -> Parsed<bool> {
    crate::url::parse_bool(value).ok_or("true or false")
}

fn number<T: FromStr>(value: &str) -> Parsed<T> {
    value.trim().parse().map_err(|_| "a number within the range of the setting")
}

/// A limit where 0 means unlimited, which is `max` here.
fn limit<T: FromStr + Ord + Default>(value: &str, max: T) -> Parsed<T> {
    number(value).map(|limit: T| if limit == T::default() { max } else { limit.min(max) })
}

fn seconds(value: &str) -> Parsed<TimeSpan> {
    number::<u32>(value)
        .map(|seconds| TimeSpan::secs(seconds.into()))
        .map_err(|_| "a whole number of seconds")
}

fn split(value: &str, separator: &str) -> Vec<String> {
    value
        .split(separator)
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

fn list(value: &str) -> Parsed<Vec<String>> {
    Some(split(value, ","))
        .filter(|items| !items.is_empty())
        .ok_or("a comma-separated list")
}

fn formats(value: &str) -> Parsed<Vec<Format>> {
    list(value)?
        .iter()
        .map(|name| Format::from_name(name).ok_or("image formats, such as jpeg,png"))
        .collect()
}

fn pairs(value: &str, separator: &str) -> Parsed<Vec<(String, String)>> {
    let entries = split(value, separator).into_iter().filter(|entry| !entry.starts_with('#'));
    let pair = |entry: String| {
        entry
            .split_once('=')
            .map(|(name, value)| (name.trim().into(), value.trim().into()))
    };
    entries
        .map(pair)
        .collect::<Option<_>>()
        .ok_or("entries of the form NAME=VALUE")
}

fn url_path(value: &str) -> Parsed<String> {
    Ok(split(value, "/").iter().flat_map(|segment| ["/", segment]).collect())
}

/// `:PORT` means all interfaces.
fn address(value: &str) -> Parsed<String> {
    let host = if value.starts_with(':') { "0.0.0.0" } else { "" };
    let found = format!("{host}{value}").to_socket_addrs().ok().and_then(Iterator::min);
    found.map(|address| address.to_string()).ok_or("HOST:PORT or :PORT")
}
