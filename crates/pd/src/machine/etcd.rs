//! Serves etcd requests. Writes go through the log. Reads are served under the leader's lease, or by any member if the caller
//! allows it.

use prost::Message;
use proto::etcdserverpb::*;
use proto::ferrite_pd::EtcdCommand;
use proto::ferrite_pd::etcd_command::Kind;

use super::*;
use crate::etcd::{self, Budgets, Deadlines, EtcdRequest, EtcdResponse, LIVE_BYTES_MAX, Watchers, header};

/// A snapshot is taken when the etcd commands in the log exceed the store's size by this many bytes.
const LOG_BYTES: usize = 16 << 20;

/// A member's unreplicated state of etcd watches and leases.
pub(super) struct Clients<T> {
    watchers: Watchers<T>,
    /// Used only by the leader.
    deadlines: Deadlines,
    /// Used only by the leader.
    budgets: Budgets,
    /// The size of the etcd commands since the last snapshot.
    pub log_bytes: usize,
    /// The revision up to which watchers have been notified.
    notified: i64,
}

impl<T> Default for Clients<T> {
    fn default() -> Clients<T> {
        Clients {
            watchers: Watchers::default(),
            deadlines: Deadlines::default(),
            budgets: Budgets::default(),
            log_bytes: 0,
            notified: 0,
        }
    }
}

fn to_reply(answer: Result<EtcdResponse, etcd::Error>) -> Result<Reply, Error> {
    answer.map(|answer| Reply::Etcd(Box::new(answer))).map_err(Error::Etcd)
}

impl<T> Machine<T> {
    /// Removes and returns the callers of all pending watches.
    pub fn take_watchers(&mut self) -> Vec<T> {
        self.clients.watchers.take_all().collect()
    }

    /// Serves a request. The caller has checked the leader lease if the request needs it.
    pub(super) fn on_etcd(&mut self, now: MonoTime, token: T, ask: EtcdRequest, effects: &mut Effects<T>) {
        let store = &self.state.etcd;
        let header = header(store.revision());
        let answer = match ask {
            EtcdRequest::Write(kind) => return self.on_etcd_write(token, kind, None, effects),
            EtcdRequest::TenantWrite(kind, tenant) => return self.on_etcd_write(token, kind, Some(&tenant), effects),
            EtcdRequest::Watch(watch) => {
                let answered = self.clients.watchers.wait(store, token, watch);
                return effects
                    .reply
                    .extend(answered.map(|(token, answer)| (token, to_reply(answer))));
            }
            EtcdRequest::Flush(id) => {
                let flushed = self.clients.watchers.flush(store, id);
                effects
                    .reply
                    .extend(flushed.map(|(token, answer)| (token, to_reply(Ok(answer)))));
                return effects.reply.push((token, Ok(Reply::Done)));
            }
            EtcdRequest::Range(request) => store.range(&request).map(EtcdResponse::Range),
            EtcdRequest::KeepAlive(LeaseKeepAliveRequest { id }) => {
                // A TTL of zero reports that the lease has expired.
                let ttl = self.lease_left(now, id).map_or(0, |(lease, _)| lease.ttl);
                if ttl > 0 {
                    self.clients.deadlines.renew(now, id, ttl);
                }
                Ok(EtcdResponse::KeepAlive(LeaseKeepAliveResponse { header, id, ttl }))
            }
            EtcdRequest::TimeToLive(LeaseTimeToLiveRequest { id, keys }) => {
                let mut answer = LeaseTimeToLiveResponse {
                    header,
                    id,
                    ttl: -1,
                    ..LeaseTimeToLiveResponse::default()
                };
                if let Some((lease, left)) = self.lease_left(now, id) {
                    (answer.ttl, answer.granted_ttl) = (left.as_secs() as i64, lease.ttl);
                    answer.keys = lease.keys.iter().filter(|_| keys).cloned().collect();
                }
                Ok(EtcdResponse::TimeToLive(answer))
            }
            EtcdRequest::Leases => Ok(EtcdResponse::Leases(LeaseLeasesResponse {
                header,
                leases: store.leases().keys().map(|&id| LeaseStatus { id }).collect(),
            })),
            EtcdRequest::Status => Ok(EtcdResponse::Status(StatusResponse {
                header,
                db_size: store.bytes() as i64,
                db_size_in_use: store.live_bytes() as i64,
                db_size_quota: LIVE_BYTES_MAX as i64,
                raft_index: self.applied,
                raft_applied_index: self.applied,
                ..StatusResponse::default()
            })),
        };
        effects.reply.push((token, to_reply(answer)));
    }

    fn on_etcd_write(&mut self, token: T, kind: Kind, tenant: Option<&etcd::Tenant>, effects: &mut Effects<T>) {
        let command = EtcdCommand { kind: Some(kind) };
        let kind = command.kind.as_ref().expect("it was just set");
        let budgets = &mut self.clients.budgets;
        budgets.release(|proposal| self.waiting.contains_key(&ProposalId(proposal)));
        match etcd::check(&command).and_then(|()| budgets.admit(&self.state.etcd, kind, tenant, self.proposals + 1)) {
            Ok(()) => self.propose(Command::Etcd(command), Some(token), effects),
            Err(error) => effects.reply.push((token, to_reply(Err(error)))),
        }
    }

    /// Returns an unexpired lease and its remaining time.
    fn lease_left(&self, now: MonoTime, id: i64) -> Option<(&etcd::Lease, Duration)> {
        let lease = self.state.etcd.leases().get(&id)?;
        Some((lease, self.clients.deadlines.left(now, id)?))
    }

    /// Resets the TTLs after a period in which no client could renew a lease at this member.
    pub(super) fn restart_leases(&mut self, now: MonoTime) {
        self.clients.deadlines.restart(now, self.state.etcd.leases());
    }

    /// Drops the deadlines when this member becomes the leader, because other leaders have tracked the leases since.
    pub(super) fn forget_leases(&mut self) {
        self.clients.deadlines = Deadlines::default();
    }

    pub(super) fn maybe_expire_leases(&mut self, now: MonoTime, effects: &mut Effects<T>) {
        if !self.is_ready() || !self.has_lease(now) {
            return;
        }
        for id in self.clients.deadlines.take_expired(now) {
            let kind = Some(Kind::Revoke(LeaseRevokeRequest { id }));
            self.propose(Command::Etcd(EtcdCommand { kind }), None, effects);
        }
    }

    /// Updates the lease deadlines and the log size after an etcd command was applied.
    pub(super) fn after_etcd(&mut self, now: MonoTime, command: &EtcdCommand, outcome: &Result<Reply, Error>) {
        self.clients.log_bytes += command.encoded_len();
        match (&command.kind, outcome) {
            (Some(Kind::Revoke(lease)), _) => self.clients.deadlines.remove(lease.id),
            (Some(Kind::Grant(lease)), Ok(_)) => {
                let ttl = self.state.etcd.leases()[&lease.id].ttl;
                self.clients.deadlines.renew(now, lease.id, ttl);
            }
            _ => {}
        }
    }

    /// Notifies watchers once per step, not once per command, because each of them scans the changes.
    pub(super) fn maybe_notify_watchers(&mut self, effects: &mut Effects<T>) {
        let revision = self.state.etcd.revision();
        if std::mem::replace(&mut self.clients.notified, revision) == revision {
            return;
        }
        let ready = self.clients.watchers.on_change(&self.state.etcd);
        let reply = |(token, answer)| (token, Ok(Reply::Etcd(Box::new(answer))));
        effects.reply.extend(ready.into_iter().map(reply));
    }

    /// Returns true if the log is large compared with the etcd store.
    pub(super) fn is_log_heavy(&self) -> bool {
        self.clients.log_bytes > LOG_BYTES + self.state.etcd.bytes()
    }
}
