//! Transactions, and the validation of requests that does not depend on the store's contents.
//!
//! The comparisons select a branch, whose operations form one revision. Everything that could fail is checked before the first
//! operation, so a transaction is atomic. Reads see the preceding writes.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{Compare, PutRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse};
use proto::ferrite_pd::EtcdCommand;
use proto::ferrite_pd::etcd_command::Kind;
use proto::mvccpb::KeyValue;

use super::state::put_weight;
use super::store::{NEWEST, weight};
use super::{Error, Etcd, EtcdRange, OPS_MAX, OVERHEAD, REQUEST_BYTES_MAX, header};

/// The limit on the bytes that a transaction reads. Its response is one message, and building it blocks other requests.
const READ_BYTES_MAX: usize = 64 << 20;
/// The limit on the keys in all compared ranges, and separately on those in all operations. It matches the read limit. Visiting
/// the keys blocks other requests.
const KEYS_MAX: usize = READ_BYTES_MAX / OVERHEAD;

/// Rejects a malformed command before it is proposed.
pub fn check(command: &EtcdCommand) -> Result<(), Error> {
    match &command.kind {
        Some(Kind::Put(put)) => check_put(put)?,
        Some(Kind::DeleteRange(delete)) => check_key(&delete.key)?,
        Some(Kind::Txn(txn)) => check_txn(txn)?,
        Some(Kind::Compact(_) | Kind::Grant(_) | Kind::Revoke(_)) => {}
        None => return Err(Error::Unknown),
    }
    if command.encoded_len() > REQUEST_BYTES_MAX {
        Err(Error::TooLarge)
    } else {
        Ok(())
    }
}

pub(super) fn check_key(key: &Bytes) -> Result<(), Error> {
    if key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

fn check_put(put: &PutRequest) -> Result<(), Error> {
    check_key(&put.key)?;
    match put {
        _ if put.ignore_value && !put.value.is_empty() => Err(Error::ValueProvided),
        _ if put.ignore_lease && put.lease != 0 => Err(Error::LeaseProvided),
        _ => Ok(()),
    }
}

fn check_txn(txn: &TxnRequest) -> Result<(), Error> {
    if [txn.compare.len(), txn.success.len(), txn.failure.len()]
        .iter()
        .any(|&ops| ops > OPS_MAX)
    {
        return Err(Error::TooManyOps);
    }
    txn.compare.iter().try_for_each(|compare| check_key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Op::RequestRange(range)) => check_key(&range.key),
        Some(Op::RequestPut(put)) => check_put(put),
        Some(Op::RequestDeleteRange(delete)) => check_key(&delete.key),
        Some(Op::RequestTxn(_)) => Err(Error::NestedTxn),
        None => Err(Error::Unknown),
    })?;
    check_duplicate_keys(&txn.success)?;
    check_duplicate_keys(&txn.failure)
}

/// Rejects operations that would change a key twice.
fn check_duplicate_keys(ops: &[RequestOp]) -> Result<(), Error> {
    let (mut puts, mut deletes) = (BTreeSet::new(), Vec::new());
    for op in ops {
        match &op.request {
            Some(Op::RequestPut(put)) if !puts.insert(&put.key) => return Err(Error::DuplicateKey),
            Some(Op::RequestDeleteRange(delete)) => deletes.push(EtcdRange::new(&delete.key, &delete.range_end)),
            _ => {}
        }
    }
    if puts.iter().any(|key| deletes.iter().any(|range| range.contains(key))) {
        Err(Error::DuplicateKey)
    } else {
        Ok(())
    }
}

impl Etcd {
    pub(super) fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse, Error> {
        let compared = txn.compare.iter().map(|compare| (&compare.key, &compare.range_end));
        self.check_ranges(compared)?;
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let ops: Vec<&Op> = branch.iter().flat_map(|op| &op.request).collect();
        self.check_ops(&ops)?;
        let responses = ops.into_iter().map(|op| self.run(op)).collect();
        Ok(TxnResponse {
            header: header(self.store.revision_now()),
            succeeded,
            responses,
        })
    }

    /// Rejects ranges that together contain too many keys.
    fn check_ranges<'a>(&self, ranges: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Result<(), Error> {
        let keys = ranges.flat_map(|(key, end)| self.store.histories(&EtcdRange::new(key, end)));
        if keys.take(KEYS_MAX + 1).count() > KEYS_MAX {
            Err(Error::TooLarge)
        } else {
            Ok(())
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let range = EtcdRange::new(&compare.key, &compare.range_end);
        let mut pairs = self.store.pairs(&range, NEWEST).peekable();
        if pairs.peek().is_none() {
            // A value comparison on a missing key always fails, even for "not equal".
            return compare.target() != CompareTarget::Value && satisfies(compare, &KeyValue::default());
        }
        pairs.all(|pair| satisfies(compare, pair))
    }

    /// Validates the operations against the state before the transaction. Writes are checked first, as in etcd.
    fn check_ops(&self, ops: &[&Op]) -> Result<(), Error> {
        let (mut written, mut read) = (0, 0);
        for op in ops {
            if let Op::RequestPut(put) = op {
                self.check_put(put)?;
                written += put_weight(put);
            }
        }
        self.check_space(written)?;
        self.check_ranges(ops.iter().filter_map(|op| match op {
            Op::RequestRange(range) => Some((&range.key, &range.range_end)),
            Op::RequestDeleteRange(delete) => Some((&delete.key, &delete.range_end)),
            Op::RequestPut(_) | Op::RequestTxn(_) => None,
        }))?;
        for op in ops {
            if let Op::RequestRange(request) = op {
                self.store.check_revision(request.revision)?;
                read += self.pairs(request).map(|pair| weight(pair)).sum::<usize>();
            }
            if read > READ_BYTES_MAX {
                return Err(Error::TooLarge);
            }
        }
        Ok(())
    }

    fn run(&mut self, op: &Op) -> ResponseOp {
        let response = match op {
            Op::RequestRange(request) => OpResponse::ResponseRange(self.read(request)),
            Op::RequestPut(put) => OpResponse::ResponsePut(self.put(put)),
            Op::RequestDeleteRange(delete) => OpResponse::ResponseDeleteRange(self.delete_range(delete)),
            Op::RequestTxn(_) => unreachable!("nested transactions are rejected before they are proposed"),
        };
        ResponseOp {
            response: Some(response),
        }
    }
}

/// Evaluates a comparison. A missing operand counts as zero or empty.
fn satisfies(compare: &Compare, pair: &KeyValue) -> bool {
    let (number, value) = match &compare.target_union {
        Some(TargetUnion::Value(value)) => (0, &value[..]),
        Some(
            TargetUnion::Version(number)
            | TargetUnion::CreateRevision(number)
            | TargetUnion::ModRevision(number)
            | TargetUnion::Lease(number),
        ) => (*number, &b""[..]),
        None => (0, &b""[..]),
    };
    let order = match compare.target() {
        CompareTarget::Version => pair.version.cmp(&number),
        CompareTarget::Create => pair.create_revision.cmp(&number),
        CompareTarget::Mod => pair.mod_revision.cmp(&number),
        CompareTarget::Lease => pair.lease.cmp(&number),
        CompareTarget::Value => pair.value[..].cmp(value),
    };
    match compare.result() {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    }
}
