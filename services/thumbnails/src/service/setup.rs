//! Builds the service from its configuration.

use std::path::Path;
use std::sync::Arc;

use ::bytes::Bytes;
use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use blob_store::Key;

use super::{Fallback, Keys, Negotiation, Responder, Service};
use crate::cache::{Cache, Shared};
use crate::cluster::Cluster;
use crate::codec::svg::Fonts;
use crate::config::Config;
use crate::flight::Flights;
use crate::picture::Picture;
use crate::pipeline::{Defaults, Job};
use crate::pool::Pool;
use crate::rate::RateLimiter;
use crate::source::{FetchOptions, Fetched, Identities, Sources};
use crate::url::options::Options;

impl Service {
    /// Opens the cache, and loads the watermark and the fallback image.
    pub async fn new(config: &Config) -> anyhow::Result<Service> {
        config.url.create_key_file()?;
        let parser = config.url.with_key_file()?.parser().map_err(anyhow::Error::msg)?;
        let cluster = Cluster::new(&config.ferrite);
        let identities = Identities::new(config);
        let shared = Shared::new(cluster.clone(), &config.ferrite, identities.clone());
        let sources = Sources::new(config, cluster)?;
        let mut defaults = defaults(config);
        let read = |path, url| read_image(path, url, &sources, config.limits.source_max.0);
        let watermark = read(&config.output.watermark, &config.output.watermark_url)
            .await
            .context("failed to load the watermark")?;
        if let Some(bytes) = &watermark {
            defaults.watermark = Some(Arc::new(load(bytes, &defaults).context("invalid watermark")?));
        }
        let fallback = read(&config.fallback.path, &config.fallback.url)
            .await
            .context("failed to load the fallback image")?;
        if let Some(bytes) = &fallback {
            load(bytes, &defaults).context("invalid fallback image")?;
        }
        let cache = Arc::new(Cache::open(&config.cache, identities, shared)?);
        cache.start().await;
        Ok(Service {
            parser,
            sources,
            defaults: Arc::new(defaults),
            pool: Pool::new(config.server.workers(), config.server.queue_max, config.server.memory_max.0),
            cache,
            flights: Flights::default(),
            responder: Responder::new(config),
            negotiation: Negotiation::new(&config.output),
            timeout: config.server.request_timeout.0,
            fresh: config.cache.fresh.0,
            // No real source has this name.
            fallback: fallback.map(|bytes| Fallback {
                name: format!("\0fallback {}", Key::sha256(&bytes)),
                bytes,
            }),
            rate: RateLimiter::new(&config.clients),
            keys: Keys::new(config, watermark.as_deref())?,
            server: config.server.clone(),
        })
    }
}

/// Reads an image that is configured as a file, a `data:` URL or a source URL.
async fn read_image(path: &Path, url: &str, sources: &Sources, bytes_max: u64) -> anyhow::Result<Option<Bytes>> {
    let bytes = match url.strip_prefix("data:").and_then(|rest| rest.split_once(";base64,")) {
        _ if !path.as_os_str().is_empty() => std::fs::read(path).with_context(|| path.display().to_string())?,
        Some((_, data)) => BASE64_STANDARD
            .decode(data.replace(char::is_whitespace, ""))
            .context("invalid base64")?,
        None if url.is_empty() => return Ok(None),
        None => match sources.fetch(url, &FetchOptions::whole(bytes_max)).await? {
            // The copy releases the memory reservation of the download.
            Fetched::Found { bytes, .. } => bytes.to_vec(),
            Fetched::Unchanged(_) => anyhow::bail!("the origin responded with status 304"),
        },
    };
    Ok(Some(bytes.into()))
}

/// Returns the pipeline settings for a configuration.
pub fn defaults(config: &Config) -> Defaults {
    let output = &config.output;
    Defaults {
        limits: config.limits.to_limits(),
        quality_jpeg: output.quality_jpeg,
        quality_webp: output.quality_webp,
        quality_avif: output.quality_avif,
        jpeg_progressive: output.jpeg_progressive,
        webp_method: output.webp_method,
        avif_speed: output.avif_speed,
        png_colors: output.png_colors,
        decode_margin: output.decode_margin,
        auto_rotate: output.auto_rotate,
        strip_metadata: output.strip_metadata,
        keep_copyright: output.keep_copyright,
        strip_color_profile: output.strip_color_profile,
        watermark: None,
        watermark_opacity: output.watermark_opacity,
        formats: output.default_formats.clone(),
        rasterize_svg: config.svg.rasterize,
        sanitize_svg: config.svg.sanitize,
        fonts: Arc::new(Fonts::new(&config.svg)),
    }
}

fn load(bytes: &[u8], defaults: &Defaults) -> Result<Picture, crate::pipeline::Error> {
    let job = Job {
        bytes,
        options: &Options::default(),
        defaults,
        accepted: &[],
        cancelled: &|| false,
    };
    job.picture()
}
