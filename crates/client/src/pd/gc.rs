//! The calls of [`Pd`] that read and advance GC safe points.

use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use proto::pdpb;

use super::Pd;
use crate::Error;
use crate::call::Call;
use crate::keys::KeyForm;
use crate::simulator;

impl Pd {
    /// Returns the GC safe point. Versions that are visible only to older snapshots may have been deleted.
    pub async fn gc_safe_point(&self) -> Result<Ts, Error> {
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetGcSafePointRequest { header: Some(header) };
            async move { client.get_gc_safe_point(request).await }
        });
        Ok(Ts(response.await?.safe_point))
    }

    /// Advances the GC safe point towards `target` and returns its new value. It never moves backwards or past a service
    /// safe point. Resolve all locks up to `target` first.
    pub async fn update_gc_safe_point(&self, target: Ts) -> Result<Ts, Error> {
        self.update_gc_safe_point_within(&mut self.begin(), target).await
    }

    pub(crate) async fn update_gc_safe_point_within(&self, call: &mut Call, mut target: Ts) -> Result<Ts, Error> {
        // Ferrite's PD enforces service safe points itself. With TiKV's, the client must do so.
        if self.is_tikv() {
            target = target.min(self.update_global_service(call, "gc_worker", target, i64::MAX).await?);
        }
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::UpdateGcSafePointRequest {
                header: Some(header),
                safe_point: target.0,
            };
            async move { client.update_gc_safe_point(request).await }
        });
        Ok(Ts(response.await?.new_safe_point))
    }

    /// Keeps GC from passing `ts` for the next `ttl`, in one keyspace or, with `None`, outside keyspaces. A `ttl` below one
    /// second removes the service's safe point.
    ///
    /// Returns the lowest service safe point. If that is above `ts`, the snapshot at `ts` may already be incomplete.
    pub async fn update_service_safe_point(
        &self,
        service: &str,
        keyspace_id: Option<u32>,
        ts: Ts,
        ttl: Duration,
    ) -> Result<Ts, Error> {
        let (mut call, ttl) = (self.begin(), i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX));
        let Some(keyspace_id) = keyspace_id else {
            return self.update_global_service(&mut call, service, ts, ttl).await;
        };
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::UpdateServiceSafePointV2Request {
                header: Some(header),
                keyspace_id,
                service_id: Bytes::copy_from_slice(service.as_bytes()),
                safe_point: ts.0,
                ttl,
            };
            async move { client.update_service_safe_point_v2(request).await }
        });
        Ok(Ts(response.await?.min_safe_point))
    }

    /// Returns the GC safe point that applies to the keys of `form`.
    pub(crate) async fn safe_point_of(&self, form: &KeyForm) -> Result<Ts, Error> {
        if let Some(simulator) = simulator::current() {
            return Ok(simulator.safe_point());
        }
        match form {
            KeyForm::V2 { .. } if !self.is_tikv() => self.keyspace_safe_point(form.keyspace_id()).await,
            _ => self.gc_safe_point().await,
        }
    }

    /// Returns the GC safe point of one keyspace.
    async fn keyspace_safe_point(&self, keyspace_id: u32) -> Result<Ts, Error> {
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let header = Some(header);
            let request = pdpb::GetGcSafePointV2Request { header, keyspace_id };
            async move { client.get_gc_safe_point_v2(request).await }
        });
        Ok(Ts(response.await?.safe_point))
    }

    /// Advances the safe point of one keyspace and returns its new value.
    pub(crate) async fn update_keyspace_safe_point(&self, call: &mut Call, keyspace_id: u32, target: Ts) -> Result<Ts, Error> {
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::UpdateGcSafePointV2Request {
                header: Some(header),
                keyspace_id,
                safe_point: target.0,
            };
            async move { client.update_gc_safe_point_v2(request).await }
        });
        Ok(Ts(response.await?.new_safe_point))
    }

    /// The highest GC safe point of any keyspace. [`gc_safe_point`](Self::gc_safe_point) returns the one that holds for every
    /// key.
    pub async fn highest_gc_safe_point(&self) -> Result<Ts, Error> {
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::GetAllKeyspacesGcStatesRequest {
                header: Some(header),
                ferrite_only_distinct: false,
            };
            async move { client.get_all_keyspaces_gc_states(request).await }
        });
        let states = response.await?.gc_states;
        Ok(Ts(states.iter().map(|state| state.gc_safe_point).max().unwrap_or(0)))
    }

    /// Sets a service safe point outside keyspaces for `ttl` seconds, and returns the lowest one.
    async fn update_global_service(&self, call: &mut Call, service: &str, target: Ts, ttl: i64) -> Result<Ts, Error> {
        let response = self.shared.ask(call, |link, header| {
            let mut client = link.client.clone();
            let request = pdpb::UpdateServiceGcSafePointRequest {
                header: Some(header),
                service_id: Bytes::copy_from_slice(service.as_bytes()),
                ttl,
                safe_point: target.0,
            };
            async move { client.update_service_gc_safe_point(request).await }
        });
        Ok(Ts(response.await?.min_safe_point))
    }
}
