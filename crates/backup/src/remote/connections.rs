//! [`Connections`]: a job's channels to PD and to the stores.

use std::collections::HashMap;
use std::time::Duration;

use base::{ClockMap, StoreId, Timings, Ts, runtime};
use client::{Pd, ReadAhead};
use parking_lot::Mutex;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Limits, LimitsRequest};
use proto::pdpb;
use tls::Channel;
use tonic::{Code, Response, Status};

use crate::retry::retry;
use crate::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A call may wait for a thread and for slow storage. Pings detect a dead peer much sooner. A store gets this time again for as long
/// as it moves bytes to or from a bucket.
const CALL_TIMEOUT: Duration = Duration::from_secs(900);
/// The interval and the timeout of pings. A call to PD must leave a broken link before a job's lease expires.
const STORE_PINGS: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(20));
const PD_PINGS: (Duration, Duration) = (Duration::from_secs(6), Duration::from_secs(3));

/// Connects on demand, with the addresses and certificates of a PD client.
pub struct Connections {
    pd: Pd,
    pub routes: ReadAhead,
    timings: Timings,
    channels: Mutex<HashMap<String, Channel>>,
}

impl Connections {
    pub fn new(pd: &Pd) -> Connections {
        Connections {
            pd: pd.clone(),
            routes: ReadAhead::new(pd),
            timings: Timings::DEFAULT,
            channels: Mutex::default(),
        }
    }

    /// Sets the timers of the jobs that use these connections.
    #[must_use]
    pub fn with_timings(self, timings: Timings) -> Connections {
        Connections { timings, ..self }
    }

    pub fn timings(&self) -> Timings {
        self.timings
    }

    pub fn pd(&self) -> &Pd {
        &self.pd
    }

    pub fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader {
            cluster_id: self.pd.cluster_id(),
            ..Default::default()
        })
    }

    /// Takes a timestamp, with retries.
    pub async fn timestamp(&self) -> Result<Ts> {
        retry(async || Ok(self.pd().timestamp().await?)).await
    }

    /// Fetches the times of all timestamps that were issued before the call, with retries.
    pub async fn clock_map(&self) -> Result<ClockMap> {
        retry(async || Ok(self.pd().clock_map().await?)).await
    }

    /// Calls PD's leader, with retries.
    pub async fn call_pd<T>(&self, call: impl AsyncFn(Channel) -> Result<Response<T>, Status>) -> Result<T> {
        retry(async || {
            // Only the leader issues timestamps, so this makes the client find it.
            self.pd().timestamp().await?;
            let (url, is_relayed) = (self.pd().leader_url(), self.pd().is_relayed());
            let response = within(CALL_TIMEOUT, call(self.channel(&url, is_relayed, PD_PINGS)?)).await;
            unpack("PD".to_owned(), response)
        })
        .await
    }

    /// Calls a store once.
    pub async fn call_store<T>(&self, id: u64, call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>) -> Result<T> {
        let address = self.routes.address(StoreId(id)).await?;
        let channel = self.channel(&address, false, STORE_PINGS)?;
        let transfer_idle = || Box::pin(transfer_idle(channel.clone()));
        let response = while_transferring(CALL_TIMEOUT, call(channel.clone()), transfer_idle).await;
        unpack(format!("store {id} at {address}"), response)
    }

    /// Asks a store for its limits, once. This also tests whether the store is reachable.
    pub async fn limits(&self, store: u64, timeout: Duration) -> Result<Limits> {
        let call = async |channel| within(timeout, BackupStoreClient::new(channel).get_limits(LimitsRequest {})).await;
        self.call_store(store, call).await
    }

    fn channel(&self, address: &str, is_pd_relay: bool, (interval, timeout): (Duration, Duration)) -> Result<Channel> {
        let dialer = self.pd().dialer();
        let endpoint = dialer
            .pd_endpoint(address, is_pd_relay)
            .map_err(|_| client::Error::BadAddress {
                address: address.to_owned(),
            })?;
        // The client may have moved to another entry port, which the endpoint then names.
        let key = format!("{address} {is_pd_relay} {}", endpoint.uri());
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout);
        let mut channels = self.channels.lock();
        Ok(channels.entry(key).or_insert_with(|| dialer.channel(endpoint)).clone())
    }
}

async fn within<T>(timeout: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    runtime::timeout(timeout, call)
        .await
        .unwrap_or_else(|_| Err(timed_out(timeout)))
}

/// Waits for `call` until the store's transfers have made no progress for `timeout`, and at least for that long.
async fn while_transferring<T, F: Future<Output = Option<Duration>>>(
    timeout: Duration,
    call: impl Future<Output = Result<T, Status>>,
    transfer_idle: impl Fn() -> F,
) -> Result<T, Status> {
    let (mut call, mut left) = (std::pin::pin!(call), timeout);
    while !left.is_zero() {
        if let Ok(response) = runtime::timeout(left, &mut call).await {
            return response;
        }
        left = timeout.saturating_sub(transfer_idle().await.unwrap_or(timeout));
    }
    Err(timed_out(timeout))
}

async fn transfer_idle(channel: Channel) -> Option<Duration> {
    let limits = within(STORE_PINGS.1, BackupStoreClient::new(channel).get_limits(LimitsRequest {})).await;
    limits.ok()?.into_inner().transfer_idle_ms.map(Duration::from_millis)
}

fn timed_out(timeout: Duration) -> Status {
    Status::deadline_exceeded(format!("no response within {timeout:?}"))
}

fn unpack<T>(peer: String, response: Result<Response<T>, Status>) -> Result<T> {
    response.map(Response::into_inner).map_err(|status| Error::Rpc {
        peer,
        code: status.code(),
        message: match status.code() {
            Code::Unimplemented => "it does not serve this call, which requires a Ferrite cluster".to_owned(),
            _ => status.message().to_owned(),
        },
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::Poll;

    use super::*;

    #[tokio::test]
    async fn a_call_times_out_only_after_the_store_has_stopped_transferring() {
        const TIMEOUT: Duration = Duration::from_millis(1);
        // The call ends with the last answer of the store.
        let succeeds = async |answers: &[Option<Duration>]| {
            let asked = Cell::new(0);
            let call = std::future::poll_fn(|_| {
                if asked.get() < answers.len() {
                    Poll::Pending
                } else {
                    Poll::Ready(Ok(()))
                }
            });
            let idle = || std::future::ready(answers[asked.replace(asked.get() + 1)]);
            while_transferring(TIMEOUT, call, idle).await.is_ok()
        };
        let moving = Some(Duration::ZERO);
        assert!(succeeds(&[moving; 5]).await);
        assert!(!succeeds(&[moving, Some(TIMEOUT), moving]).await);
        assert!(!succeeds(&[None, moving]).await);
    }
}
