//! [`Exchange`]: a store's side of the reports to PD, which [`pd::cluster::usage`] explains. It performs no I/O.

use std::sync::Arc;

use base::KeyRange;
use proto::ferrite_tenant::{Policy, SyncRequest, SyncResponse};

use super::Quotas;
use super::parts::Parts;

#[derive(Default)]
pub struct Exchange {
    pub parts: Parts,
    pub quotas: Arc<Quotas>,
    sequence: u64,
    /// The response to the last report was applied.
    is_answered: bool,
    /// The version of the policy that `quotas` has meters for.
    metered: Option<u64>,
}

impl Exchange {
    /// `seed` must differ between the runs of a store, so that PD cannot take one for the continuation of another.
    pub fn new(seed: u64) -> Exchange {
        Exchange {
            sequence: seed >> 1,
            ..Exchange::default()
        }
    }

    /// Starts the next report of a store that has the policy `known`.
    pub fn report(&mut self, known: &Policy) -> SyncRequest {
        self.sequence += if self.is_answered { 1 } else { 2 };
        self.is_answered = false;
        SyncRequest {
            version: known.version,
            sequence: self.sequence,
            regions: self.parts.take_report(),
            is_complete: self.parts.is_reported(),
            ..SyncRequest::default()
        }
    }

    /// Continues from the last attempt of a report, whose retries have skipped numbers.
    pub fn on_sent(&mut self, report: &SyncRequest) {
        self.sequence = self.sequence.max(report.sequence);
    }

    /// Applies the response to the last report. Returns PD's policy if it differs from `known`.
    pub fn on_response(&mut self, known: &Policy, response: SyncResponse) -> Option<Policy> {
        let new = if response.edits.is_empty() {
            response.policy
        } else {
            Some(pd::cluster::usage::policy::apply(known.clone(), response.edits)?)
        };
        let policy = new.as_ref().unwrap_or(known);
        // `known` also changes when a PD member in this process applies a change.
        if self.metered.replace(policy.version) != Some(policy.version) {
            self.quotas.set_policy(policy);
        }
        self.quotas.allow(&response.allowances);
        response.measure.iter().for_each(|id| self.parts.add_keyspace(*id));
        if !response.is_incremental {
            self.parts.start_over();
        }
        for start in response.replaced {
            self.parts.resend(&KeyRange::key(start));
        }
        self.is_answered = true;
        new
    }
}
