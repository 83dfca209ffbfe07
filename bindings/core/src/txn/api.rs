//! The two APIs behind a [`Txns`](super::Txns) handle, and everything in which they differ.

use std::ops::Deref;
use std::time::Duration;

use client::{Applied, Check, Database, Error, Isolation, Mutation, TxnClient};

use super::queue::{Obstacle, Turn};
use crate::{Class, Expiry, Failure};

#[derive(Clone)]
pub(super) enum Api {
    Open(Database),
    Tikv(TxnClient),
}

/// The API that a transaction belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rules {
    /// A failed write or a call in flight fails the commit, unless a savepoint has undone it.
    Open,
    /// The commit waits for the calls in flight, and tolerates the rejections that the program has seen.
    Tikv,
}

/// The calls that are the same in both APIs.
impl Deref for Api {
    type Target = TxnClient;

    fn deref(&self) -> &TxnClient {
        match self {
            Api::Open(db) => db.txn_client(),
            Api::Tikv(client) => client,
        }
    }
}

impl Api {
    /// Returns the client that begins transactions, and their rules. Without an `isolation`, they have the API's default.
    pub fn transactions(&self, isolation: Option<Isolation>) -> (TxnClient, Rules) {
        let (default, rules) = match self {
            Api::Open(db) => (db.isolation(), Rules::Open),
            Api::Tikv(_) => (Isolation::default(), Rules::Tikv),
        };
        (self.with_isolation(isolation.unwrap_or(default)), rules)
    }

    pub async fn apply(&self, checks: Vec<Check>, mutations: Vec<Mutation>) -> Result<Applied, Error> {
        match self {
            Api::Open(db) => db.apply(checks, mutations).await,
            Api::Tikv(client) => client.apply(checks, mutations).await,
        }
    }

    pub fn with_deadline(&self, deadline: Duration) -> Api {
        match self {
            Api::Open(db) => Api::Open(db.with_deadline(deadline)),
            Api::Tikv(client) => Api::Tikv(client.with_deadline(deadline)),
        }
    }

    pub fn close(self) {
        match self {
            Api::Open(db) => db.close(),
            Api::Tikv(client) => client.close(),
        }
    }
}

impl Rules {
    /// Under `open`, no TTL is rounded up to a second.
    pub fn expiry(self, expiry: Expiry) -> Expiry {
        match (self, expiry) {
            (Rules::Open, Expiry::After(ttl)) => {
                Expiry::AfterMs(u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
            }
            _ => expiry,
        }
    }

    /// Records that a call was rejected. Under `open`, the program cannot excuse that by seeing the failure.
    pub fn reject(self, turn: &Turn, failure: Failure) -> Failure {
        if self == Rules::Tikv {
            return turn.reject(failure);
        }
        turn.obstruct(Obstacle::Failed(Box::new(Failure::failed_write(&failure.message))));
        failure
    }

    /// Returns what fails the commit until a rollback to a savepoint has completed.
    pub fn unfinished_rollback(self) -> Obstacle {
        match self {
            Rules::Open => Obstacle::Failed(Box::new(Failure::in_flight())),
            Rules::Tikv => Obstacle::UnfinishedRollback,
        }
    }

    /// Under `open`, every conflict has the same class.
    pub fn report(self, error: Error) -> Failure {
        let mut failure = Failure::from(error);
        if self == Rules::Open && failure.is_conflict() {
            failure.class = Class::Conflict;
        }
        failure
    }
}
