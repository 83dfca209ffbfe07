//! Serves GC requests, and publishes txn safe points in etcd. The policy is in [`crate::gc`].

use proto::etcdserverpb::{RequestOp, TxnRequest, request_op};
use proto::ferrite_pd::EtcdCommand;
use proto::ferrite_pd::etcd_command::Kind;

use super::*;
use crate::gc::{Decision, GcRequest, Planner, Scope};

impl<T> Machine<T> {
    pub(super) fn plan_gc(&self, wall: WallTime, request: GcRequest) -> Result<Step, Error> {
        if !self.state.is_bootstrapped() {
            return Err(Error::NotBootstrapped);
        }
        let planner = Planner {
            scopes: &self.state.gc,
            etcd: &self.state.etcd,
            tenants: &self.state.tenants,
            tso_bound_ms: self.state.tso_bound_ms,
        };
        Ok(match planner.plan(wall, request)? {
            Decision::Propose(command) => Step::Propose(*command),
            Decision::Nothing => Step::Reply(Reply::Done),
            Decision::SafePoints(safe_points) => Step::Reply(Reply::SafePoints(safe_points)),
            Decision::States(states) => Step::Reply(Reply::GcStates(states)),
            Decision::ServiceSafePoint(lowest) => Step::Reply(Reply::ServiceSafePoint(lowest)),
        })
    }

    /// Notes the scopes whose txn safe point `command` may have advanced.
    pub(super) fn after_gc(&mut self, command: &Command) {
        self.unpublished.extend(advanced_scope(command));
        if let Command::AdvanceTxnSafePoint(advance) = command {
            let existing = advance
                .more_keyspaces
                .iter()
                .filter(|id| self.state.gc.keyspaces.contains_key(id));
            self.unpublished.extend(existing.copied().map(Some));
        }
    }

    /// Sends the reply to `command`, but only after etcd holds the txn safe point that the command may have advanced. The caller
    /// goes on to destroy data, so Go clients must already be able to see that their older snapshots are invalid.
    pub(super) fn reply_once_published(&mut self, command: &Command, token: T, reply: Reply, effects: &mut Effects<T>) {
        let unpublished = advanced_scope(command).and_then(|scope| Some((scope, self.state.safe_point_to_publish(scope)?)));
        let Some((scope, put)) = unpublished else {
            return effects.reply.push((token, Ok(reply)));
        };
        self.unpublished.remove(&scope);
        let kind = Some(Kind::Put(put));
        self.propose(Command::Etcd(EtcdCommand { kind }), Some(token), effects);
        self.held_replies.insert(ProposalId(self.proposals), reply);
    }

    /// Makes the next step check the published txn safe point of every scope.
    pub(super) fn republish_safe_points(&mut self) {
        self.unpublished = self.state.gc.keyspaces.keys().copied().map(Some).chain([None]).collect();
    }

    /// Publishes txn safe points in etcd, where Go clients read them. This takes a separate command, so that members of every
    /// version apply the command that advanced the safe point alike.
    pub(super) fn maybe_publish_safe_points(&mut self, effects: &mut Effects<T>) {
        while !self.unpublished.is_empty() && self.is_ready() {
            let scopes = std::iter::from_fn(|| self.unpublished.pop_first());
            let puts = scopes.filter_map(|scope| self.state.safe_point_to_publish(scope));
            let mut puts = Vec::from_iter(puts.take(crate::etcd::OPS_MAX));
            let kind = if puts.len() > 1 {
                let op = |put| RequestOp {
                    request: Some(request_op::Request::RequestPut(put)),
                };
                Some(Kind::Txn(TxnRequest {
                    success: puts.into_iter().map(op).collect(),
                    ..TxnRequest::default()
                }))
            } else {
                puts.pop().map(Kind::Put)
            };
            if kind.is_some() {
                self.propose(Command::Etcd(EtcdCommand { kind }), None, effects);
            }
        }
    }
}

/// Returns the scope whose txn safe point `command` may advance.
fn advanced_scope(command: &Command) -> Option<Scope> {
    match command {
        Command::AdvanceTxnSafePoint(record::AdvanceTxnSafePoint { keyspace, .. })
        | Command::PutServiceSafePoint(record::PutServiceSafePoint { keyspace, .. }) => Some(*keyspace),
        _ => None,
    }
}
