//! The connection to a Ferrite cluster, which holds sources and shared results.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use chassis::breaker::CircuitBreaker;
use client::RawClient;
use parking_lot::Mutex;

use crate::config::FerriteConfig;

/// A cluster client with a circuit breaker.
pub struct Cluster {
    cluster: chassis::cluster::Cluster,
    timeout: Duration,
    breaker: Mutex<CircuitBreaker>,
}

impl Cluster {
    /// Returns `None` if no endpoints are configured. The configuration must be valid.
    pub fn new(config: &FerriteConfig) -> Option<Arc<Cluster>> {
        if config.endpoints.is_empty() {
            return None;
        }
        Some(Arc::new(Cluster {
            cluster: config.access().cluster(config.timeout.0),
            timeout: config.timeout.0,
            breaker: Mutex::default(),
        }))
    }

    /// Returns the client. Each of its calls has a timeout.
    pub async fn client(&self) -> Result<&RawClient, client::Error> {
        self.cluster.client().await
    }

    /// Returns true if the circuit breaker is open, so optional calls should be skipped.
    pub fn is_breaker_open(&self) -> bool {
        !self.breaker.lock().allows_request(MonoTime::now(), self.timeout)
    }

    /// Records the outcome of a call in the circuit breaker.
    pub fn record(&self, succeeded: bool) {
        self.breaker.lock().record(succeeded, MonoTime::now());
    }
}
