//! [`Survivor`]: sends one store its steps of a round.

use std::time::Duration;

use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::ferrite_rescue::{GoOnAllRequest, GoOnStep, ResolveForkRequest};
use raftstore::unsafe_recovery::{RecoveryStep, STEPS_MAX, Step};
use tls::Channel;

use super::Result;
use super::calls::within;

/// A batch waits for PD, for a sync, and for its regions.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What the replica has done, or the reason for a rejection.
pub type Outcome = Result<&'static str, String>;

pub struct Survivor<'a> {
    pub link: RescueClient<Channel>,
    /// What all batches have in common. It has no steps.
    pub common: &'a GoOnAllRequest,
}

impl Survivor<'_> {
    pub async fn execute(mut self, mut steps: Vec<&Step>) -> Result<Vec<(&Step, Outcome)>> {
        // Neighbours in one batch share their break in history.
        steps.sort_by(|a, b| a.best.region.start_key.cmp(&b.best.region.start_key));
        let (mut outcomes, mut batched, mut wire) = (Vec::new(), Vec::new(), Vec::new());
        for step in steps {
            let region_id = step.best.region.id;
            let mut add = |above, rolls_back, done| {
                batched.push((step, done));
                wire.push(GoOnStep {
                    region_id,
                    above,
                    rolls_back,
                });
            };
            match step.order() {
                Ok(RecoveryStep::ApplyLog) => add(None, false, "applies its log"),
                Ok(RecoveryStep::OnlyVoter { above, rolls_back }) => add(Some(above), rolls_back, "is the only voter"),
                Ok(RecoveryStep::Stop) => outcomes.push((step, self.resolve_fork(region_id, false).await?)),
                Ok(RecoveryStep::Discard) => outcomes.push((step, self.resolve_fork(region_id, true).await?)),
                Err(reason) => outcomes.push((step, Err(reason.to_owned()))),
            }
        }
        let mut refusals = Vec::new();
        for batch in wire.chunks(STEPS_MAX) {
            refusals.extend(self.go_on_all(batch).await?);
        }
        outcomes.extend(
            batched
                .into_iter()
                .zip(refusals)
                .map(|((step, done), refused)| (step, outcome(done, refused))),
        );
        Ok(outcomes)
    }

    async fn go_on_all(&mut self, steps: &[GoOnStep]) -> Result<Vec<String>> {
        let request = GoOnAllRequest {
            steps: steps.to_vec(),
            ..self.common.clone()
        };
        Ok(within(TIMEOUT, self.link.go_on_all(request)).await?.refused)
    }

    async fn resolve_fork(&mut self, region_id: u64, discards: bool) -> Result<Outcome> {
        let request = ResolveForkRequest {
            cluster_id: self.common.cluster_id,
            region_id,
            discards,
        };
        let refused = within(TIMEOUT, self.link.resolve_fork(request)).await?.refused;
        Ok(outcome(if discards { "is discarded" } else { "has stopped" }, refused))
    }
}

fn outcome(done: &'static str, refused: String) -> Outcome {
    if refused.is_empty() { Ok(done) } else { Err(refused) }
}
