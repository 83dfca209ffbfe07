//! `ferrite_clock.Clock`: serves the jumps of the TSO, and recovery points.

use base::{ClockMap, KeyRange};
use pd::{Handle, Reply, Request};
use proto::ferrite_clock::clock_server::Clock;
use proto::ferrite_clock::{GetJumpsRequest, GetJumpsResponse, GetRecoveryPointRequest, GetRecoveryPointResponse};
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

    async fn get_recovery_point(
        &self,
        call: Call<GetRecoveryPointRequest>,
    ) -> Result<Response<GetRecoveryPointResponse>, Status> {
        let GetRecoveryPointRequest { header, raw, start, end } = call.into_inner();
        self.check_cluster(header)?;
        // A job that the roles lack closes its keys after this timestamp.
        let now = match ask(&self.handle, Request::Tso { count: 1 }).await.map_err(error::to_status)? {
            Reply::Timestamps { last, .. } => last,
            other => mismatch(other),
        };
        let roles = crate::jobs::roles(&self.handle).await.map_err(error::to_status)?;
        let clock = clock_map(&self.handle).await.map_err(error::to_status)?;
        let mut response = GetRecoveryPointResponse {
            header: Some(self.header(None)),
            ..GetRecoveryPointResponse::default()
        };
        match roles.point_of(raw, &KeyRange { start, end }, now, &clock) {
            Ok(point) => (response.ts, response.time_ms) = (point.ts.0, point.time.map_or(0, |time| time.0)),
            Err(error) => response.error = error.to_string(),
        }
        Ok(Response::new(response))
    }
}
