//! The keys of one member in the cluster: registering its subscriptions, reading its inbox, and cleaning up.
//!
//! A flashback or a restore can put back an earlier inbox with earlier subscriptions, and publishers then skip the member. The
//! member notices that because its last marker is gone.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;
use tokio::time::Instant;

use super::reader::{Entry, Reader, WAIT, rejected};
use super::rollback::{LOG_KEY, Replay};
use super::{Id, MEMBERS_KEY, Topic, command, inbox_key, strings, topics_key};
use crate::{Command, Error, Handle, Reply, Step};

/// How long an inbox exists after its last renewal.
pub const LEASE: Duration = Duration::from_secs(20);
/// The most topics of a dead member that one transaction removes.
const REAP_TOPICS_MAX: usize = 1000;

pub struct Member<'a> {
    pub id: Id,
    inbox: Reader<'a>,
    /// False until the inbox is known to have been created.
    pub has_joined: bool,
    /// The ID of the last marker, and when it was last seen in the inbox.
    marker: Option<(Bytes, Instant)>,
}

impl<'a> Member<'a> {
    pub fn new(handle: &'a Handle) -> Member<'a> {
        let id: Id = rand::make_rng::<rand::rngs::StdRng>().random();
        let (key, cursor) = (inbox_key(&id), "0-0".into());
        Member {
            id,
            inbox: Reader { handle, key, cursor },
            has_joined: false,
            marker: None,
        }
    }

    /// Stores the numbers of subscribers of some topics, renews the lease, and trims the inbox. It is safe to repeat.
    ///
    /// Returns the ID of a marker in the inbox: the messages before it were published before this update. Fails with
    /// [`Error::SubscriptionsLost`] if the lease has expired, or if the previous update was undone.
    pub async fn update(&mut self, counts: &[(Topic, usize)]) -> Result<Bytes, Error> {
        if counts.is_empty() {
            // A renewal must not change an inbox that a running restore has put back.
            self.check_marker().await?;
        }
        let inbox = inbox_key(&self.id);
        let must_exist = self.has_joined.then(|| "NOMKSTREAM".into());
        let marker = ["*".into(), Bytes::new(), Bytes::new()];
        let previous = self.marker.as_ref().map_or_else(|| "0-0".into(), |(id, _)| id.clone());
        let mut commands = vec![
            command("xadd", [inbox.clone()].into_iter().chain(must_exist).chain(marker)),
            command("xrange", [inbox.clone(), previous.clone(), previous.clone()]),
            // The previous marker stays, so that a repetition finds it too.
            command("xtrim", [inbox.clone(), "MINID".into(), previous]),
            command("pexpire", [inbox, LEASE.as_millis().to_string().into()]),
        ];
        if !counts.is_empty() {
            commands.push(command("sadd", [MEMBERS_KEY.into(), self.id.to_vec().into()]));
        }
        for (topic, count) in counts {
            commands.extend(set_count(&self.id, topic, *count));
        }
        let mut replies = self.run(commands).await?.into_iter();
        let Some(Reply::Bulk(marker)) = replies.next() else {
            return Err(Error::SubscriptionsLost);
        };
        if self.marker.is_some() {
            check_found(replies.next())?;
        }
        self.has_joined = true;
        self.marker = Some((Bytes::copy_from_slice(&marker), Instant::now()));
        Ok(marker)
    }

    /// Like [`Reader::read`] for the inbox. Fails if the last update was undone.
    pub async fn read(&mut self, marker: Option<&Bytes>) -> Result<Vec<Entry>, Error> {
        if self.marker.as_ref().is_some_and(|(_, seen)| seen.elapsed() >= WAIT) {
            self.check_marker().await?;
        }
        self.inbox.read(marker).await
    }

    /// Removes the inbox of a member that `successor` has replaced after a rollback. Returns what it may have missed until now.
    pub async fn hand_over(&self, successor: Id) -> Result<Replay<'a>, Error> {
        let marker = [LOG_KEY.into(), "NOMKSTREAM".into(), "*".into(), Bytes::new(), Bytes::new()];
        let commands = vec![command("del", [inbox_key(&self.id)]), command("xadd", marker)];
        let (Some(Reply::Bulk(end)), Some((since, _))) = (self.run(commands).await?.pop(), &self.marker) else {
            return Err(Error::SubscriptionsLost);
        };
        Ok(Replay::new(&self.inbox, [self.id, successor], since, end))
    }

    async fn check_marker(&mut self) -> Result<(), Error> {
        if let Some((id, _)) = self.marker.clone() {
            let find = command("xrange", [inbox_key(&self.id), id.clone(), id.clone()]);
            let asked = Instant::now();
            check_found(self.run(vec![find]).await?.pop())?;
            self.marker = Some((id, asked));
        }
        Ok(())
    }

    /// Removes the member. Topics that it still has are left to [`Member::reap`].
    pub async fn leave(&self, has_topics: bool) -> Result<(), Error> {
        let mut commands = vec![command("del", [inbox_key(&self.id)])];
        if !has_topics {
            commands.push(command("srem", [MEMBERS_KEY.into(), self.id.to_vec().into()]));
        }
        self.run(commands).await.map(drop)
    }

    /// Picks a random member, and removes some of its topics if its inbox is gone.
    pub async fn reap(&self) -> Result<(), Error> {
        let picked = self
            .run(vec![command("srandmember", [MEMBERS_KEY.into(), "1".into()])])
            .await?;
        let mut picked = picked.into_iter().flat_map(strings);
        let Some(other) = picked.find_map(|id| Id::try_from(&id[..]).ok().filter(|id| *id != self.id)) else {
            return Ok(());
        };
        if self.run(vec![command("exists", [inbox_key(&other)])]).await? != [Reply::Integer(0)] {
            return Ok(());
        }
        let sample = command("srandmember", [topics_key(&other), REAP_TOPICS_MAX.to_string().into()]);
        let topics: Vec<Bytes> = self.run(vec![sample]).await?.into_iter().flat_map(strings).collect();
        let decoded = topics.iter().filter_map(Topic::decode);
        let mut commands: Vec<Command> = decoded.flat_map(|topic| set_count(&other, &topic, 0)).collect();
        if topics.len() < REAP_TOPICS_MAX {
            commands.push(command("srem", [MEMBERS_KEY.into(), other.to_vec().into()]));
        }
        self.run(commands).await.map(drop)
    }

    /// Runs commands in one transaction. An error reply is an error.
    async fn run(&self, commands: Vec<Command>) -> Result<Vec<Reply>, Error> {
        let watches = Vec::new();
        let steps = vec![Step::Exec { commands, watches }];
        let replies = match self.inbox.handle.execute(steps).await?.remove(0) {
            Reply::Array(replies) => replies,
            other => vec![other],
        };
        match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(Reply::Error(text)) => Err(rejected(text)),
            _ => Ok(replies),
        }
    }
}

/// Returns the commands that store a member's number of subscribers for a topic.
fn set_count(member: &Id, topic: &Topic, count: usize) -> [Command; 2] {
    let (counter, listed) = (topic.counter(member), [topics_key(member), topic.encode()]);
    if count == 0 {
        return [command("hdel", counter), command("srem", listed)];
    }
    let args = counter.into_iter().chain([count.to_string().into()]);
    [command("hset", args), command("sadd", listed)]
}

/// Fails unless the reply to `XRANGE` has an entry.
fn check_found(reply: Option<Reply>) -> Result<(), Error> {
    match reply {
        Some(Reply::Array(entries)) if !entries.is_empty() => Ok(()),
        _ => Err(Error::SubscriptionsLost),
    }
}
