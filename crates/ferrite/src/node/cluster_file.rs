//! Remembers outside the data directory that a node has had a cluster, so that a missing volume does not become a new, empty one.

use std::io::ErrorKind;

use anyhow::Context;
use base::{ClusterId, durable};

use crate::config::Config;

/// Returns the recorded cluster, if there is one.
pub fn read(config: &Config) -> anyhow::Result<Option<ClusterId>> {
    let path = &config.server.cluster_file;
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let id = text
        .trim()
        .parse()
        .with_context(|| format!("{} does not hold a cluster ID", path.display()))?;
    Ok(Some(ClusterId(id)))
}

/// Records the cluster of a node that has started. Blocks.
pub fn write(config: &Config, cluster: ClusterId) -> anyhow::Result<()> {
    let path = &config.server.cluster_file;
    if path.as_os_str().is_empty() || read(config).is_ok_and(|recorded| recorded == Some(cluster)) {
        return Ok(());
    }
    let written = durable::replace(path, &path.with_extension("new"), format!("{cluster}\n").as_bytes());
    written.with_context(|| format!("write server.cluster-file {}", path.display()))
}
