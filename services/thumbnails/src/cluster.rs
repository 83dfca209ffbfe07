//! The connection to a Ferrite cluster, which holds sources and shared results.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use chassis::breaker::CircuitBreaker;
use client::RawClient;
use parking_lot::Mutex;

use crate::config::FerriteConfig;

/// The shortest time between two warnings about the same kind of call, unless its circuit breaker opens.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A cluster client, and the health of the optional calls that the result cache makes.
pub struct Cluster {
    cluster: chassis::cluster::Cluster,
    pub reads: Health,
    /// A cluster that rejects writes, for example above a quota, can still be read.
    pub writes: Health,
}

/// A circuit breaker that also logs failures.
pub struct Health {
    call: &'static str,
    timeout: Duration,
    breaker: Mutex<CircuitBreaker>,
    warned: Mutex<Option<MonoTime>>,
}

impl Cluster {
    /// Returns `None` if no endpoints are configured. The configuration must be valid.
    pub fn new(config: &FerriteConfig) -> Option<Arc<Cluster>> {
        if config.endpoints.is_empty() {
            return None;
        }
        Some(Arc::new(Cluster {
            cluster: config.access().cluster(config.timeout.0),
            reads: Health::new("read", config.timeout.0),
            writes: Health::new("write", config.timeout.0),
        }))
    }

    /// Returns the client. Each of its calls has a timeout.
    pub async fn client(&self) -> Result<&RawClient, client::Error> {
        self.cluster.client().await
    }
}

impl Health {
    fn new(call: &'static str, timeout: Duration) -> Health {
        Health {
            call,
            timeout,
            breaker: Mutex::default(),
            warned: Mutex::default(),
        }
    }

    /// Returns true if the circuit breaker is closed.
    pub fn is_up(&self) -> bool {
        self.breaker.lock().is_up()
    }

    /// Returns true if a call may be made now. Its outcome must be recorded.
    pub fn allows_call(&self) -> bool {
        self.breaker.lock().allows_request(MonoTime::now(), self.timeout)
    }

    /// Records the outcome of a call, and returns its value on success.
    pub fn record<T>(&self, outcome: Result<T, client::Error>) -> Option<T> {
        let (call, now) = (self.call, MonoTime::now());
        let changed = self.breaker.lock().record(outcome.is_ok(), now);
        match &outcome {
            Ok(_) if changed => tracing::info!(call, "the cluster cache recovered"),
            Ok(_) => (),
            Err(error) if self.is_warning_due(now) || changed => {
                tracing::warn!(call, error = %base::log::chain(error), "the cluster cache failed")
            }
            Err(error) => tracing::debug!(call, error = %base::log::chain(error), "the cluster cache failed"),
        }
        outcome.ok()
    }

    fn is_warning_due(&self, now: MonoTime) -> bool {
        let mut warned = self.warned.lock();
        let is_due = warned.is_none_or(|warned| now.since(warned) >= WARN_EVERY);
        if is_due {
            *warned = Some(now);
        }
        is_due
    }
}
