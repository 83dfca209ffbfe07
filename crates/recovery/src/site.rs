//! [`Site`]: how a job reaches one cluster.

use base::Timings;
use client::ClientOptions;

use crate::Cluster;

/// A job derives all its connections to the cluster from this.
#[derive(Clone)]
pub struct Site {
    /// PD addresses or entry ports.
    pub endpoints: Vec<String>,
    /// Their `api` selects the keyspace, for a job that can be limited to one.
    pub options: ClientOptions,
    pub timings: Timings,
}

impl Site {
    /// Fails unless the cluster runs Ferrite.
    pub async fn connect(&self) -> backup::Result<Cluster> {
        let endpoints = Vec::from_iter(self.endpoints.iter().map(String::as_str));
        let cluster = Cluster::connect(&endpoints, self.options.clone()).await?;
        Ok(cluster.with_timings(self.timings))
    }
}
