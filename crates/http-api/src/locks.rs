//! The operation that waits in line for a lock. Its caller then acquires the lock with an ordinary batch.

use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use client::Error;
use serde::Serialize;

use crate::call::Call;
use crate::failure::Failure;
use crate::response::{Digits, Reply};

#[derive(Serialize)]
struct Waited {
    /// For the record, if the lock is free.
    id: Option<Digits>,
    ticket: Option<Digits>,
}

pub async fn wait(call: Call, key: Bytes, ticket: Option<Ts>, wait: Duration) -> Result<Reply, Failure> {
    let (format, session, _admission) = (call.format, call.session.clone(), call.session.shares.waits.admit()?);
    let mut place = call.client().place_in_line(key, ticket, wait);
    // A waiter does not count as a request in flight.
    drop(call);
    let id = match place.wait().await {
        Ok(id) => Some(Digits(session.on_issued(id).0)),
        Err(Error::Locked { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    let ticket = place.ticket().map(|ticket| Digits(ticket.0));
    place.hand_over();
    Ok(format.small(&Waited { id, ticket }))
}
