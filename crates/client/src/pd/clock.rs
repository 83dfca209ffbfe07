//! The call of [`Pd`] that relates timestamps to clock times.

use base::clock_map::Jump;
use base::{ClockMap, WallTime};
use proto::ferrite_clock::{self, GetJumpsRequest};

use super::Pd;
use crate::Error;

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
}

fn decode(jump: &ferrite_clock::Jump) -> Jump {
    Jump {
        from_ms: jump.from_ms,
        to_ms: jump.to_ms,
        time: WallTime(jump.time_ms),
        cause: jump.cause.into(),
    }
}
