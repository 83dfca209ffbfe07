//! Raw writes: put, delete, delete range, compare and swap. Each is one replicated entry.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;

use base::runtime;
use bytes::Bytes;
use engine::Cf;
use engine::kv::{self, Modify, RegionSnapshot, WriteTimes};
use proto::kvrpcpb::KvPair;
use tokio::sync::oneshot;

use super::api::{self, Value};
use super::latch::Held;
use super::{Error, Raw, Result};
use crate::call::{Backoff, Call, OpKind, await_reply, with_deadline};
use crate::injected_bugs::{self, Bug};
use crate::stamps::{Stamp, Stamper};
use crate::throttle;
use crate::trace::{self, Stage};

/// The parameters of a compare-and-swap.
#[derive(Clone, Debug)]
pub struct Swap {
    pub key: Bytes,
    /// The value that the key must have. `None` means that it must not exist.
    pub expected: Option<Bytes>,
    /// The new value. `None` deletes the key.
    pub value: Option<Bytes>,
    /// The TTL of the new value in seconds. Zero means no expiry.
    pub ttl: u64,
}

/// The result of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swapped {
    pub swapped: bool,
    /// The previous value, whether or not it was replaced.
    pub previous: Option<Bytes>,
}

impl Raw {
    /// Puts one pair. `ttl` is in seconds, and zero means no expiry.
    pub async fn put(&self, call: &Call, cf: &str, key: Bytes, value: Bytes, ttl: u64) -> Result<()> {
        let cf = self.check(call, cf)?;
        let key = api::region_key(self.api, key)?;
        let value = self.stored(call, value, ttl)?;
        self.write_keys(call, vec![Modify::Put { cf, key, value }]).await
    }

    /// Puts `pairs` atomically. If a key is repeated, its last value wins. `ttls` is empty, has one TTL for all pairs, or has one
    /// per pair.
    pub async fn batch_put(&self, call: &Call, cf: &str, pairs: Vec<KvPair>, ttls: &[u64]) -> Result<()> {
        let cf = self.check(call, cf)?;
        if ttls.len() > 1 && ttls.len() != pairs.len() {
            return Err(Error::TtlCount {
                ttls: ttls.len(),
                pairs: pairs.len(),
            });
        }
        let mut changes = Vec::with_capacity(pairs.len());
        for (at, pair) in pairs.into_iter().enumerate() {
            let ttl = ttls.get(at).or(ttls.first()).copied().unwrap_or(0);
            let key = api::region_key(self.api, pair.key)?;
            changes.push(Modify::Put {
                cf,
                key,
                value: self.stored(call, pair.value, ttl)?,
            });
        }
        self.write_keys(call, changes).await
    }

    /// Deletes one key. It need not exist.
    pub async fn delete(&self, call: &Call, cf: &str, key: Bytes) -> Result<()> {
        self.batch_delete(call, cf, vec![key]).await
    }

    /// Deletes `keys` atomically. They need not exist.
    pub async fn batch_delete(&self, call: &Call, cf: &str, keys: Vec<Bytes>) -> Result<()> {
        let cf = self.check(call, cf)?;
        let delete = |key| {
            Ok(Modify::Delete {
                cf,
                key: api::region_key(self.api, key)?,
            })
        };
        let changes = keys.into_iter().map(delete).collect::<Result<Vec<_>>>()?;
        self.write_keys(call, changes).await
    }

    /// Deletes every key in `[start, end)`, which must be within the call's region. An empty `end` means the end of the region.
    pub async fn delete_range(&self, call: &Call, cf: &str, start: Bytes, end: Bytes) -> Result<()> {
        let cf = self.check(call, cf)?;
        let (start, end) = api::region_range(self.api, start, end)?;
        if start == end && !end.is_empty() {
            return Ok(());
        }
        self.delete_region_keys(call, cf, start, end).await
    }

    /// Like [`Raw::delete_range`], for region keys.
    pub async fn delete_region_keys(&self, call: &Call, cf: Cf, start: Bytes, end: Bytes) -> Result<()> {
        let held = self.latched(call, OpKind::Write, self.latches.range(call.ctx.region)).await?;
        self.write(call, OpKind::Write, vec![Modify::DeleteRange { cf, start, end }], held)
            .await
    }

    /// Puts or deletes a key if it holds what the caller expects. Atomic against every write of the key through this leader,
    /// whether or not that was marked `for_cas`.
    pub async fn compare_and_swap(&self, call: &Call, cf: &str, swap: Swap) -> Result<Swapped> {
        let cf = self.check(call, cf)?;
        let key = api::region_key(self.api, swap.key)?;
        let change = match swap.value {
            Some(value) => Modify::Put {
                cf,
                key: key.clone(),
                value: self.stored(call, value, swap.ttl)?,
            },
            None => Modify::Delete { cf, key: key.clone() },
        };
        self.wait_for_throttle(call, std::slice::from_ref(&change)).await?;
        // Take the snapshot after the latch, or a write that finishes in between would be missed. Nothing is proposed yet, so
        // errors are reported as for a read.
        let keys = (!injected_bugs::on(Bug::SwapWithoutLatch)).then_some(&key[..]).into_iter();
        let held = self
            .latched(call, OpKind::Read, self.latches.swap(call.ctx.region, keys))
            .await?;
        let snapshot = self
            .view(call, runtime::now(), || [engine::kv::Range::key(key.clone())])
            .await?;
        let previous = self.read(call, snapshot.clone(), cf, key).await?.map(|value| value.user);
        let swapped = previous == swap.expected;
        if swapped {
            self.write_after(call, &*snapshot, OpKind::Swap, vec![change], held).await?;
        }
        Ok(Swapped { swapped, previous })
    }

    fn stored(&self, call: &Call, user: Bytes, ttl: u64) -> Result<Bytes> {
        let expiry = api::expiry(self.api, ttl, call.wall)?;
        Ok(api::encode_value(self.api, Value { user, expiry }))
    }

    /// Writes puts and deletes, under shared latches unless they are journaled.
    async fn write_keys(&self, call: &Call, changes: Vec<Modify>) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        self.wait_for_throttle(call, &changes).await?;
        let keys = || keys_of(&changes);
        // Boxed, so that the rare paths do not enlarge every write.
        let held = if self.stamper_for(call, &changes).is_some() {
            Box::pin(self.latched(call, OpKind::Write, self.latches.swap(call.ctx.region, keys()))).await?
        } else if let Some(held) = self.latches.try_share(keys()) {
            held
        } else {
            Box::pin(self.latched(call, OpKind::Write, self.latches.share(keys()))).await?
        };
        self.write(call, OpKind::Write, changes, held).await
    }

    /// Returns the stamper if one of the changes is journaled, as far as this store has applied its log.
    fn stamper_for(&self, call: &Call, changes: &[Modify]) -> Option<&Arc<Stamper>> {
        let stamper = self.stamper.get()?;
        let state = stamper.tap.journal_of(call.ctx.region)?;
        changes.iter().any(|change| state.journals(change)).then_some(stamper)
    }

    /// Delays puts while an engine is behind. Nothing has been proposed, so errors are reported as for a read.
    async fn wait_for_throttle(&self, call: &Call, changes: &[Modify]) -> Result<()> {
        let cost = |change: &Modify| match change {
            Modify::Put { key, value, .. } => throttle::put_cost(key, value),
            Modify::Delete { .. } | Modify::DeleteRange { .. } => 0,
        };
        let admitted = self.throttle.admit(call, || changes.iter().map(cost).sum()).await;
        admitted.map_err(super::read::read_failed)
    }

    /// Waits for latches until the call's deadline.
    pub(super) async fn latched(&self, call: &Call, kind: OpKind, latches: impl Future<Output = Held>) -> Result<Held> {
        // Nothing has been proposed: the request may be sent again.
        trace::wait(Stage::Latch, pin!(with_deadline(call, latches)))
            .await
            .ok_or(Error::Region {
                kind,
                source: kv::Error::StaleCommand,
            })
    }

    /// Replicates changes that depend on `snapshot`, which was taken under the `held` latches. The write fails if the term has
    /// changed since, because another leader may have written the keys.
    pub(super) async fn write_after(
        &self,
        call: &Call,
        snapshot: &dyn RegionSnapshot,
        kind: OpKind,
        changes: Vec<Modify>,
        held: Held,
    ) -> Result<()> {
        let mut call = call.clone();
        call.ctx.term = snapshot.term();
        self.write(&call, kind, changes, held).await
    }

    /// Replicates `changes`. The reply callback owns the latches and releases them when the write finishes, even if the caller
    /// has gone. It returns them only after a busy error, for the retry.
    async fn write(&self, call: &Call, kind: OpKind, changes: Vec<Modify>, held: Held) -> Result<()> {
        let (mut backoff, mut ctx) = (Backoff::of(call), Cow::Borrowed(&call.ctx));
        let deletes = changes.iter().any(|change| !matches!(change, Modify::Put { .. }));
        let mut held = Some((held, None, deletes.then(|| self.deletions.begin())));
        loop {
            // A journal may have started since the latches were taken, and the last attempt was then rejected as busy.
            if let Some((latches, stamp @ None, _)) = &mut held
                && let Some(stamper) = self.stamper_for(call, &changes)
            {
                *stamp = Some(Box::pin(self.stamp(call, stamper, ctx.to_mut(), &changes, latches)).await?);
            }
            let (sender, receiver) = oneshot::channel();
            let (mut latches, submitted) = (held.take(), runtime::now());
            let reply = move |outcome: std::result::Result<(), kv::Error>| {
                latches = latches.filter(|_| matches!(outcome, Err(kv::Error::Busy { .. })));
                let written = outcome.map(|()| WriteTimes::current().stages(submitted));
                drop(sender.send((written, latches)));
            };
            self.kv.write(&ctx, changes.clone(), call.deadline, Box::new(reply));
            let source = match trace::wait(Stage::Replicate, pin!(await_reply(call, receiver))).await {
                Ok((Ok(stages), _)) => {
                    trace::record_write(stages);
                    self.forecast_expiry(call, &changes);
                    return Ok(());
                }
                Ok((Err(error), latches)) if backoff.should_retry(&error).await => {
                    held = latches;
                    continue;
                }
                Ok((Err(error), _)) | Err(error) => error,
            };
            return Err(Error::Region { kind, source });
        }
    }

    /// Gives a journaled write its timestamp. It first exchanges shared latches for exclusive ones.
    async fn stamp(
        &self,
        call: &Call,
        stamper: &Arc<Stamper>,
        ctx: &mut kv::Context,
        changes: &[Modify],
        held: &mut Held,
    ) -> Result<Stamp> {
        if !held.is_exclusive() {
            *held = Held::default();
            let exclusive = self.latches.swap(call.ctx.region, keys_of(changes));
            *held = self.latched(call, OpKind::Write, exclusive).await?;
        }
        stamper.stamp(ctx, call.deadline).await.map_err(super::read::read_failed)
    }
}

fn keys_of(changes: &[Modify]) -> impl Iterator<Item = &[u8]> {
    changes.iter().map(|change| match change {
        Modify::Put { key, .. } | Modify::Delete { key, .. } => &key[..],
        Modify::DeleteRange { .. } => unreachable!("a range delete has an exclusive latch"),
    })
}
