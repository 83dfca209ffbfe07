//! A Ferrite cluster, reached by the project's own client: for sources, and for results that several servers share.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use chassis::breaker::CircuitBreaker;
use client::RawClient;
use parking_lot::Mutex;

use crate::config::FerriteConfig;

/// A cluster that is left alone while it fails.
pub struct Cluster {
    cluster: chassis::cluster::Cluster,
    timeout: Duration,
    rest: Mutex<CircuitBreaker>,
}

impl Cluster {
    /// As configured; none if there are no endpoints. The configuration must be valid.
    pub fn new(config: &FerriteConfig) -> Option<Arc<Cluster>> {
        if config.endpoints.is_empty() {
            return None;
        }
        Some(Arc::new(Cluster {
            cluster: config.access().cluster(config.timeout.0),
            timeout: config.timeout.0,
            rest: Mutex::default(),
        }))
    }

    /// The client; each of its calls ends in time.
    pub async fn client(&self) -> Result<&RawClient, client::Error> {
        self.cluster.client().await
    }

    /// Whether what can be done without it should be.
    pub fn rests(&self) -> bool {
        !self.rest.lock().allows_request(MonoTime::now(), self.timeout)
    }

    /// Remembers how a call went.
    pub fn note(&self, went_well: bool) {
        self.rest.lock().record(went_well, MonoTime::now());
    }
}
