//! The [`FlashbackHost`] of a simulated store. The coordinator resolves locks in its place, and names only the whole key space.

use std::future::ready;

use base::{MonoTime, Ts};
use bytes::Bytes;
use engine::kv::{self, Context, Reply};
use futures::FutureExt;
use futures::future::BoxFuture;
use proto::kvrpcpb::KeyRange;
use proto::metapb::Region;
use raftstore::peer::Event;
use storage::call::Call;
use storage::txn::flashback::FlashbackHost;
use storage::txn::{Error, Result, Txn};
use txn::flashback::Flashback;

use super::host::{Action, Host};

/// Runs the first phase if the flashback has no `commit_ts` yet, and otherwise the second.
pub async fn serve(host: &Host, txn: &Txn, call: Call, flashback: Flashback) -> Result<()> {
    if !flashback.commit_ts.is_some() {
        let Flashback { to_ts, start_ts, .. } = flashback;
        return txn.prepare_flashback(host, call, KeyRange::default(), to_ts, start_ts).await;
    }
    match txn.finish_flashback(host, call, flashback).await {
        Err(Error::Txn(txn::Error::Region {
            source: kv::Error::FlashbackNotPrepared { .. },
            ..
        })) => {
            host.enqueue(Action::Count("flashback_repeated"));
            Ok(())
        }
        outcome => outcome,
    }
}

impl FlashbackHost for Host {
    fn split(&self, _: Context, _: Vec<Bytes>, _: MonoTime) -> BoxFuture<'_, Result<Vec<Region>>> {
        unreachable!("no region extends beyond the whole key space")
    }

    fn set_state(&self, ctx: Context, start_ts: Ts, reply: Reply<()>) {
        let reply = self.defer(reply);
        self.enqueue(Action::Post(ctx.region, Event::Flashback { ctx, start_ts, reply }));
    }

    fn resolve_locks<'a>(&'a self, _: &'a Call, _: &'a Region) -> BoxFuture<'a, Result<()>> {
        self.enqueue(Action::Count("flashback_met_lock"));
        let reason = "the coordinator must resolve the region's locks";
        ready(Err(txn::Error::Invalid { reason }.into())).boxed()
    }
}
