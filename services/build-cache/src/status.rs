//! The operator endpoints: `/`, `/status`, `/metrics`, `/health` and purging.

use std::sync::Arc;

use ::http::{HeaderValue, Response, StatusCode, header};
use base::MonoTime;
use serde_json::{Value, json};

use crate::access::Caller;
use crate::body::Body;
use crate::cache::{self, Cache};
use crate::error::Error;
use crate::http;
use crate::metrics::{self, Meters};
use crate::{name, purge};

const PAGE: &str = include_str!("status.html");

/// Handles the operator endpoints.
pub struct Pages {
    cache: Cache,
    meters: Arc<Meters>,
    start: MonoTime,
}

impl Pages {
    pub fn new(cache: Cache, meters: Arc<Meters>) -> Pages {
        Pages {
            cache,
            meters,
            start: MonoTime::now(),
        }
    }

    /// Returns the dashboard, which loads its data from `/status`.
    pub fn html(&self) -> Response<Body> {
        http::typed(StatusCode::OK, "text/html; charset=utf-8", PAGE)
    }

    /// Returns 200 if the cache can store uploads, and otherwise 503 with the cause.
    pub fn health(&self) -> Response<Body> {
        match self.cache.store.check_writable() {
            Ok(()) => http::typed(StatusCode::OK, "text/plain", "ok\n"),
            Err(error) => {
                let message = format!("cannot store uploads: {}\n", base::log::chain(&error));
                http::typed(StatusCode::SERVICE_UNAVAILABLE, "text/plain", message)
            }
        }
    }

    /// Returns the Prometheus metrics.
    pub fn metrics(&self) -> Response<Body> {
        metrics::update_store_gauges(&self.cache.store);
        http::typed(StatusCode::OK, "text/plain; version=0.0.4", base::metrics::render())
    }

    /// Returns the current statistics and the history of the last day.
    pub fn status(&self) -> Response<Body> {
        let stats = self.cache.store.stats();
        let mut response = http::json(
            StatusCode::OK,
            &json!({
                "version": env!("CARGO_PKG_VERSION"),
                "commit": env!("FERRITE_COMMIT"),
                "uptime_seconds": MonoTime::now().since(self.start).as_secs(),
                "store": {
                    "used_bytes": stats.used, "max_bytes": stats.size_max, "disk_free_bytes": stats.disk_free,
                    "capacity_bytes": stats.capacity, "writable": self.cache.store.check_writable().is_ok(),
                    "blobs": stats.blobs, "blob_bytes": stats.stored, "segments": stats.segments,
                    "dead_bytes": stats.dead, "index_bytes": stats.index_memory, "hot_bytes": stats.hot,
                },
                "uploads": metrics::UPLOADS.get(),
                "connections": metrics::CONNECTIONS.get(),
                "blocking": metrics::BLOCKING.get(),
                "tiers": self.cache.tiers.stats(),
                "instances": self.instances(&stats),
                "protocols": self.protocols(),
                "history": self.meters.history(),
            }),
        );
        let fresh = HeaderValue::from_static("no-store");
        response.headers_mut().insert(header::CACHE_CONTROL, fresh);
        response
    }

    fn instances(&self, stats: &blob_store::Stats) -> Value {
        let top = self.meters.top();
        let requests = |name: &str| top.iter().find(|(known, _)| known == name).map_or(0, |(_, count)| *count);
        let stored = stats
            .spaces
            .iter()
            .map(|(name, blobs, bytes)| json!({ "name": name, "blobs": blobs, "bytes": bytes, "requests": requests(name) }));
        let is_stored = |name: &str| stats.spaces.iter().any(|(known, ..)| known == name);
        let others = top.iter().filter(|(name, _)| !is_stored(name));
        let others = others.map(|(name, count)| json!({ "name": name, "blobs": 0, "bytes": 0, "requests": count }));
        stored.chain(others).collect()
    }

    fn protocols(&self) -> Value {
        let meters = self.meters.list();
        let rows = meters.iter().map(|meter| {
            json!({
                "protocol": meter.protocol.name(), "instance": meter.instance,
                "hits": meter.hits.get(), "misses": meter.misses.get(), "stored": meter.stored.get(),
                "refused": meter.rejected.get(), "failed": meter.failed.get(),
                "bytes_in": meter.bytes_in.get(), "bytes_out": meter.bytes_out.get(), "bytes_saved": meter.bytes_saved.get(),
            })
        });
        rows.collect()
    }

    /// Handles `DELETE /admin/cache`, which removes all local blobs. The tiers keep theirs, and never get those that are queued.
    pub async fn clear(&self, caller: &Caller) -> Result<Response<Body>, Error> {
        let tiers = self.cache.tiers.stats().into_iter();
        let tiers: Value = tiers
            .map(|tier| json!({ "place": tier.place, "unsent": tier.queued }))
            .collect();
        let (store, caller) = (self.cache.store.clone(), caller.clone());
        // Log on the blocking thread, which finishes even if the client disconnects.
        let clear = move || {
            store
                .clear()
                .inspect(|purged| tracing::info!(caller = caller.name(), purged, "emptied the cache"))
        };
        let purged = cache::blocking(clear).await?;
        Ok(http::json(StatusCode::OK, &json!({ "purged": purged, "tiers": tiers })))
    }

    /// Handles `DELETE /admin/key/<path of the blob>` and `DELETE /admin/instance/<name>`, and reports what was found.
    pub async fn purge(&self, what: &str, query: &str) -> Result<Response<Body>, Error> {
        let (kind, name) = what.split_once('/').ok_or(Error::NotFound)?;
        let purged = match kind {
            "key" => purge::entry(&self.cache, name, query).await?,
            "instance" => purge::instance(&self.cache, name).await?,
            _ => return Err(Error::NotFound),
        };
        tracing::info!(
            kind,
            name,
            team = name::named_team(query),
            purged = purged.local,
            found = purged.has_found(),
            "purged"
        );
        Ok(http::json(StatusCode::OK, &json!(purged)))
    }
}
