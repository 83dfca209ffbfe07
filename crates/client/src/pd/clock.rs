//! The calls of [`Pd`] that relate timestamps to clock times and to recovery points.

use base::clock_map::Jump;
use base::{ClockMap, Ts, WallTime};
use proto::ferrite_clock::{self, GetJumpsRequest, GetRecoveryPointRequest};

use super::Pd;
use crate::call::Call;
use crate::keys::KeyRange;
use crate::{Error, ErrorCode};

impl Pd {
    /// Returns the map between PD's clock and the timestamps that it has issued so far. TiKV's PD records no jumps, so its
    /// map is the identity.
    #[doc(hidden)]
    pub async fn clock_map(&self) -> Result<ClockMap, Error> {
        if self.is_tikv() {
            return Ok(ClockMap::default());
        }
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.clock.clone();
            async move { client.get_jumps(GetJumpsRequest { header: Some(header) }).await }
        });
        Ok(ClockMap::new(response.await?.jumps.iter().map(decode)))
    }

    /// Returns the recovery point of a range of region keys, and its time unless the keys are a primary.
    pub(crate) async fn recovery_point(
        &self,
        call: &mut Call,
        raw: bool,
        range: KeyRange,
    ) -> Result<(Ts, Option<WallTime>), Error> {
        if self.is_tikv() {
            return Ok((self.timestamp_within(call).await?, None));
        }
        let response = self.shared.ask(call, |link, header| {
            let (mut client, header, KeyRange { start, end }) = (link.clock.clone(), Some(header), range.clone());
            async move {
                client
                    .get_recovery_point(GetRecoveryPointRequest { header, raw, start, end })
                    .await
            }
        });
        let response = response.await?;
        if !response.error.is_empty() {
            return Err(Error::refused(ErrorCode::Fenced, ErrorCode::detach(&response.error).0));
        }
        Ok((Ts(response.ts), (response.time_ms > 0).then_some(WallTime(response.time_ms))))
    }
}

fn decode(jump: &ferrite_clock::Jump) -> Jump {
    Jump {
        from_ms: jump.from_ms,
        to_ms: jump.to_ms,
        time: WallTime(jump.time_ms),
        cause: jump.cause.into(),
    }
}
