//! The start time and idle footprint of a new server.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use base::MonoTime;
use bytes::Bytes;

use super::caller::{Connections, Form};
use super::workload::Op;
use crate::cluster::start_single;
use crate::process::{disk_bytes, wait_for};
use crate::route::Route;

pub struct Single {
    /// The time from starting the process until a put and a get of the same key have succeeded.
    pub start_ms: f64,
    pub idle_rss_bytes: u64,
    pub disk_bytes: u64,
}

/// Starts `binary` on an empty directory, and measures it after it has been idle for `idle`.
pub async fn measure(binary: &Path, dir: &Path, idle: Duration) -> Result<Single> {
    let begin = MonoTime::now();
    let (mut server, pd_address) = start_single(binary, dir)?;
    wait_for("the first answer", Duration::from_secs(30), async || {
        server.check_alive()?;
        let route = Route::find(&pd_address).await?;
        let connections = Connections::open(&route.address, 1).await?;
        let mut caller = connections.callers(1, Form::Unary, &route.context).remove(0);
        let (key, value) = (Bytes::from_static(b"bench/first"), Bytes::from_static(b"value"));
        caller.call(Op::Put, key.clone(), &value).await?;
        caller.call(Op::Get, key, &value).await
    })
    .await?;
    let start_ms = MonoTime::now().since(begin).as_secs_f64() * 1e3;
    let disk = disk_bytes(server.nodes[0].data_dir())?;
    tokio::time::sleep(idle).await;
    Ok(Single {
        start_ms,
        idle_rss_bytes: server.rss_bytes()?,
        disk_bytes: disk.max(disk_bytes(server.nodes[0].data_dir())?),
    })
}
