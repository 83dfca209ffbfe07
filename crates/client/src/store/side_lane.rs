//! Connections that a client opens on first use, for requests that must not share one with the others.
//!
//! A store at its limit of connections leaves new ones waiting, and still serves the old ones. A request therefore uses a side lane
//! only once the store has responded on it.

use std::time::Duration;

use base::{MonoTime, runtime};
use futures::future::{BoxFuture, join_all};
use proto::kvrpcpb::GetHealthFeedbackRequest;
use tokio::sync::watch;

use super::Connection;
use crate::error::is_rejection;

/// Requests wait this long for a new lane. Later ones use the ordinary connections until it is open.
const OPENS_WITHIN: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct SideLane {
    connections: Vec<Connection>,
    is_open: watch::Receiver<bool>,
    due: MonoTime,
}

impl SideLane {
    pub fn open(connections: Vec<Connection>) -> SideLane {
        let (opened, is_open) = watch::channel(false);
        let probes = join_all(connections.iter().map(first_response));
        runtime::spawn(async move {
            tokio::select! {
                biased;
                () = opened.closed() => {}
                _ = probes => opened.send_modify(|is_open| *is_open = true),
            }
        });
        SideLane {
            connections,
            is_open,
            due: runtime::now() + OPENS_WITHIN,
        }
    }

    pub fn connections(&self) -> Option<&[Connection]> {
        self.is_open.borrow().then_some(&self.connections)
    }

    /// Returns the wait of a request, if the lane is still expected to open.
    pub fn opening(&self, wait_max: Duration) -> Option<BoxFuture<'static, ()>> {
        if *self.is_open.borrow() || runtime::now() >= self.due {
            return None;
        }
        let (mut is_open, until) = (self.is_open.clone(), self.due.min(runtime::now() + wait_max));
        Some(Box::pin(async move {
            runtime::timeout_at(until, async { is_open.changed().await.ok() }).await;
        }))
    }
}

fn first_response(connection: &Connection) -> impl Future<Output = ()> + Send + use<> {
    let (mut client, target) = (connection.client.clone(), connection.target.clone());
    async move {
        loop {
            let request = tls::forwarded_to(target.as_deref(), GetHealthFeedbackRequest::default());
            let next = runtime::now() + PROBE_INTERVAL;
            let response = runtime::timeout_at(next, client.get_health_feedback(request)).await;
            if response.is_some_and(|response| response.err().is_none_or(|status| is_rejection(&status))) {
                return;
            }
            runtime::sleep(next.since(runtime::now())).await;
        }
    }
}
