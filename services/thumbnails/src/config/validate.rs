//! Validates each section of the configuration.

use std::net::SocketAddr;

use base::{ByteSize, TimeSpan};
use chassis::ConfigErrors;

use super::{
    ClientsConfig, FallbackConfig, FerriteConfig, HttpConfig, LimitsConfig, ObjectsConfig, OutputConfig, ServerConfig, SvgConfig,
    UrlConfig,
};
use crate::limits::SIDE_MAX;
use crate::source::objects::Objects;

impl ServerConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        errors.require(self.addr.parse::<SocketAddr>().is_ok(), || {
            format!("server.addr = {:?}: expected IP:PORT", self.addr)
        });
        for (name, addr) in [("status-addr", &self.status_addr), ("metrics-addr", &self.metrics_addr)] {
            errors.require(addr.is_empty() || addr.parse::<SocketAddr>().is_ok(), || {
                format!("server.{name} = {addr:?}: expected IP:PORT or an empty string")
            });
        }
        for (name, path) in [("path-prefix", &self.path_prefix), ("health-path", &self.health_path)] {
            errors.require(path.is_empty() || (path.starts_with('/') && !path.ends_with('/')), || {
                format!("server.{name} = {path:?}: expected a leading slash and no trailing slash")
            });
        }
        errors.within("server.connections-max", self.connections_max, 10, 1_000_000);
        errors.within("server.idle", self.idle, TimeSpan::secs(1), TimeSpan::secs(600));
        errors.within(
            "server.request-timeout",
            self.request_timeout,
            TimeSpan::millis(100),
            TimeSpan::secs(600),
        );
        errors.within("server.workers", self.workers, 0, 256);
        errors.within("server.queue-max", self.queue_max, 1, 100_000);
        errors.require(self.memory_max >= ByteSize::mib(16), || {
            format!("server.memory-max = {}: expected at least 16MiB", self.memory_max)
        });
        errors.within("server.drain", self.drain, TimeSpan::secs(0), TimeSpan::secs(60));
        let origin = &self.allow_origin;
        errors.require(origin.is_ascii() && !origin.contains(char::is_control), || {
            format!("server.allow-origin = {origin:?}: expected * or an origin")
        });
    }
}

impl UrlConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        match self.parser() {
            Err(error) => errors.push(format!("url: {error}")),
            Ok(parser) => {
                errors.require(
                    !parser.signer.is_open() || self.uses_key_file() || self.allow_unsigned,
                    || {
                        "url.keys is empty: set url.keys and url.salts (IMGPROXY_KEY and IMGPROXY_SALT), \
                     set url.key-file to a path where the server creates a key, \
                     or pass --allow-unsigned (url.allow-unsigned) to let any client request any image"
                            .into()
                    },
                );
                errors.extend(parser.check());
            }
        }
        let separator = &self.argument_separator;
        errors.require(!separator.is_empty() && !separator.contains('/'), || {
            format!("url.argument-separator = {separator:?}: expected one or more characters other than a slash")
        });
        errors.require(!self.only_presets || !self.presets.is_empty(), || {
            "url.only-presets requires url.presets".into()
        });
    }
}

impl HttpConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        errors.within("http.redirects-max", self.redirects_max, 0, 20);
        errors.within(
            "http.connect-timeout",
            self.connect_timeout,
            TimeSpan::millis(10),
            TimeSpan::secs(60),
        );
        errors.within("http.idle-max", self.idle_max, 0, 1000);
        errors.require(http::HeaderValue::from_str(&self.user_agent).is_ok(), || {
            format!("http.user-agent = {:?}: expected a valid header value", self.user_agent)
        });
    }
}

impl ObjectsConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        errors.within(
            "objects.connect-timeout",
            self.connect_timeout,
            TimeSpan::millis(10),
            TimeSpan::secs(60),
        );
        if let Err(error) = Objects::new(self) {
            errors.push(format!("{error:#}"));
        }
    }
}

impl FerriteConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        errors.within("ferrite.timeout", self.timeout, TimeSpan::millis(10), TimeSpan::secs(60));
        errors.within("ferrite.result-max", self.result_max, ByteSize::kib(1), ByteSize::mib(4));
        let is_used = !self.sources.is_empty() || !self.results.is_empty();
        errors.require(is_used != self.endpoints.is_empty(), || {
            "ferrite.endpoints must be set together with ferrite.sources or ferrite.results".into()
        });
        self.access()
            .check(errors, "results-ttl", self.results_ttl, TimeSpan::secs(1));
    }
}

impl ClientsConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        errors.within("clients.rate", self.rate, 0.0, 1e6);
        errors.within("clients.burst", self.burst, 1, 1_000_000);
        let header = &self.header;
        errors.require(header.is_empty() || header.parse::<http::HeaderName>().is_ok(), || {
            format!("clients.header = {header:?}: expected a header name")
        });
    }
}

impl LimitsConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        errors.within("limits.source-max", self.source_max, ByteSize::kib(1), ByteSize::gib(1));
        for (name, value) in [
            ("resolution-max", self.resolution_max),
            ("frames-resolution-max", self.frames_resolution_max),
        ] {
            errors.require(value > 0.0 && value <= 1e5, || {
                format!("limits.{name} = {value}: expected more than 0")
            });
        }
        errors.within("limits.frames-max", self.frames_max, 1, 10_000);
        errors.within("limits.frames-file-max", self.frames_file_max, 1, 100_000);
        errors.within("limits.result-side-max", self.result_side_max, 1, SIDE_MAX);
        errors.require(self.decoded_max >= ByteSize::mib(1), || {
            format!("limits.decoded-max = {}: expected at least 1MiB", self.decoded_max)
        });
        errors.within(
            "limits.download-timeout",
            self.download_timeout,
            TimeSpan::millis(100),
            TimeSpan::secs(300),
        );
        errors.within("limits.downloads-max", self.downloads_max, 1, 10_000);
    }
}

impl OutputConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        for (name, formats) in [
            ("prefer", &self.prefer),
            ("enforce", &self.enforce),
            ("default-formats", &self.default_formats),
        ] {
            let unwritable = formats.iter().filter(|format| !format.is_output());
            errors.extend(unwritable.map(|format| format!("output.{name}: images cannot be converted to {}", format.name())));
        }
        errors.within("output.watermark-opacity", self.watermark_opacity, 0.0, 1.0);
        for (name, quality) in [
            ("jpeg", self.quality_jpeg),
            ("webp", self.quality_webp),
            ("avif", self.quality_avif),
        ] {
            errors.within(&format!("output.quality-{name}"), quality, 1, 100);
        }
        errors.within("output.webp-method", self.webp_method, 0, 6);
        errors.within("output.avif-speed", self.avif_speed, 0, 9);
        errors.require(self.png_colors == 0 || (64..=256).contains(&self.png_colors), || {
            format!("output.png-colors = {}: expected 0, or 64 to 256", self.png_colors)
        });
        errors.within("output.decode-margin", self.decode_margin, 1.0, 8.0);
    }
}

impl FallbackConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        errors.require(self.status == 0 || (200..600).contains(&self.status), || {
            format!("fallback.status = {}: expected 0, or 200 to 599", self.status)
        });
        errors.within("fallback.ttl", self.ttl, TimeSpan::secs(0), TimeSpan::secs(24 * 3600));
    }
}

impl SvgConfig {
    pub(super) fn validate(&self, errors: &mut ConfigErrors) {
        for dir in &self.font_dirs {
            errors.require(dir.is_dir(), || {
                format!("svg.font-dirs: {} is not a directory", dir.display())
            });
        }
    }
}
