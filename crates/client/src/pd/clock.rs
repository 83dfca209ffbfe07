//! The call of [`Pd`] that relates timestamps to clock times.

use base::clock_map::Jump;
use base::{ClockMap, WallTime};
use proto::ferrite_clock::{self, GetJumpsRequest};
use tonic::Code;

use super::Pd;
use crate::Error;

impl Pd {
    /// Returns the map between PD's clock and the timestamps that it has issued so far. TiKV's PD and releases up to 0.3.0 record
    /// no jumps, so their map is the identity.
    #[doc(hidden)]
    pub async fn clock_map(&self) -> Result<ClockMap, Error> {
        let mut call = self.begin();
        let response = self.shared.ask(&mut call, |link, header| {
            let mut client = link.clock.clone();
            async move { client.get_jumps(GetJumpsRequest { header: Some(header) }).await }
        });
        match response.await {
            Ok(response) => Ok(ClockMap::new(response.jumps.iter().map(decode))),
            Err(Error::Rpc { status, .. }) if status.code() == Code::Unimplemented => Ok(ClockMap::default()),
            Err(error) => Err(error),
        }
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
