//! `ferrite_clock.Clock`: serves the jumps of the TSO.

use base::ClockMap;
use pd::{Handle, Reply, Request};
use proto::ferrite_clock::clock_server::Clock;
use proto::ferrite_clock::{GetJumpsRequest, GetJumpsResponse};
use tonic::{Request as Call, Response, Status};

use super::rpc::mismatch;
use super::{PdService, ask, error};

/// Returns the map between timestamps and clock times, as this member knows it.
pub async fn clock_map(handle: &Handle) -> Result<ClockMap, pd::Error> {
    match ask(handle, Request::ClockMap).await? {
        Reply::ClockMap(map) => Ok(map),
        other => mismatch(other),
    }
}

#[tonic::async_trait]
impl Clock for PdService {
    async fn get_jumps(&self, call: Call<GetJumpsRequest>) -> Result<Response<GetJumpsResponse>, Status> {
        self.check_cluster(call.into_inner().header)?;
        // The TSO notices a jump only when it issues a timestamp. This also confirms the leadership.
        ask(&self.handle, Request::Tso { count: 1 }).await.map_err(error::to_status)?;
        let map = clock_map(&self.handle).await.map_err(error::to_status)?;
        Ok(Response::new(GetJumpsResponse {
            header: Some(self.header(None)),
            jumps: pd::tso::encode_jumps(map.jumps()),
        }))
    }
}
