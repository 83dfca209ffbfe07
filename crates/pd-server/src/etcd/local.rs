//! In-process access to the etcd store, for the PD services that keep their data in it.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::{Stream, stream};
use net::tenants::Caller;
use pd::etcd::{Changes, EtcdRange, EtcdRequest, EtcdResponse, Tenant, Watch};
use pd::{Error, Handle, Reply, Request};
use proto::etcdserverpb::*;
use proto::ferrite_pd::etcd_command::Kind;
use proto::ferrite_tenant::Access;

use super::mismatch;
use crate::service;

/// Returns a process-wide unique id for [`Watch::id`].
pub fn next_watch_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

pub async fn ask(handle: &Handle, ask: EtcdRequest) -> Result<EtcdResponse, Error> {
    match service::ask(handle, Request::Etcd(ask)).await? {
        Reply::Etcd(answer) => Ok(*answer),
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

macro_rules! calls {
    ($($name:ident($request:ty) -> $response:ty = $ask:expr, $answer:ident;)*) => {
        $(pub async fn $name(handle: &Handle, request: $request) -> Result<$response, Error> {
            match ask(handle, $ask(request)).await? {
                EtcdResponse::$answer(response) => Ok(response),
                other => mismatch(other),
            }
        })*
    };
}

calls! {
    range(RangeRequest) -> RangeResponse = EtcdRequest::Range, Range;
    delete(DeleteRangeRequest) -> DeleteRangeResponse = |delete| EtcdRequest::Write(Kind::DeleteRange(delete)), DeleteRange;
    txn(TxnRequest) -> TxnResponse = |txn| EtcdRequest::Write(Kind::Txn(txn)), Txn;
}

pub async fn put(handle: &Handle, caller: &Caller, request: PutRequest) -> Result<PutResponse, Error> {
    match ask(handle, write_of(caller, Kind::Put(request))).await? {
        EtcdResponse::Put(response) => Ok(response),
        other => mismatch(other),
    }
}

/// Returns the request for a write that counts against the budget of `caller`, if that is a tenant.
pub fn write_of(caller: &Caller, write: Kind) -> EtcdRequest {
    let Some(rights) = caller.tenant().map(|tenant| tenant.rights) else {
        return EtcdRequest::Write(write);
    };
    let tenant = Tenant {
        keys: rights.etcd_keys(Access::Write).ranges().to_vec(),
        leases: rights.lease_id(0)..=rights.lease_id(u32::MAX),
    };
    EtcdRequest::TenantWrite(write, tenant)
}

pub fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// A request for one key.
pub fn key_range(key: String) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    }
}

/// A request for all keys that start with `prefix`, which must not be empty.
pub fn prefix_range(prefix: String) -> RangeRequest {
    let mut end = prefix.clone().into_bytes();
    // UTF-8 has no 0xff byte, so this cannot overflow.
    *end.last_mut().expect("the prefix is not empty") += 1;
    RangeRequest {
        range_end: end.into(),
        ..key_range(prefix)
    }
}

/// Streams the changes of a key range from revision `from` on, or from now on if `from` is not positive. Any member serves it.
///
/// The stream ends after an error, and after an item that has [`Changes::compacted`] set. It buffers nothing.
pub async fn watch(
    handle: &Handle,
    (key, range_end): (&Bytes, &Bytes),
    from: i64,
    prev_kv: bool,
) -> Result<impl Stream<Item = Result<Changes, Error>> + use<>, Error> {
    let from = match from {
        1.. => from,
        _ => match ask(handle, EtcdRequest::Status).await? {
            EtcdResponse::Status(status) => revision(status.header) + 1,
            other => mismatch(other),
        },
    };
    let watcher = Watcher {
        handle: handle.clone(),
        watch: Watch {
            id: next_watch_id(),
            range: EtcdRange::new(key, range_end),
            from,
            puts: true,
            deletes: true,
            prev_kv,
        },
    };
    Ok(stream::unfold(Some(watcher), |watcher| async move {
        let mut watcher = watcher?;
        let changes = watcher.next().await;
        let continues = changes.as_ref().is_ok_and(|changes| changes.compacted.is_none());
        Some((changes, continues.then_some(watcher)))
    }))
}

struct Watcher {
    handle: Handle,
    watch: Watch,
}

impl Watcher {
    async fn next(&mut self) -> Result<Changes, Error> {
        match ask(&self.handle, EtcdRequest::Watch(self.watch.clone())).await? {
            EtcdResponse::Changes(changes) => {
                self.watch.from = changes.next;
                Ok(changes)
            }
            other => mismatch(other),
        }
    }
}

impl Drop for Watcher {
    /// Frees the store's slot for a pending request.
    fn drop(&mut self) {
        self.handle
            .submit(Request::Etcd(EtcdRequest::Flush(self.watch.id)), Box::new(drop));
    }
}
