//! The keys of one member in the cluster: registering its subscriptions, reading its inbox, and cleaning up.
//!
//! A flashback or a restore can put back an earlier inbox with earlier subscriptions, and publishers then skip the member. The
//! member notices that because its last marker is gone.

use std::time::Duration;

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::Instant;

use super::{Id, MEMBERS_KEY, Topic, command, concat, inbox_key, strings, topics_key};
use crate::{Command, Error, Handle, Reply, Step};

/// How long an inbox exists after its last renewal.
pub const LEASE: Duration = Duration::from_secs(20);
/// The time between two searches for the last marker, and the longest wait for a message.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most messages in one read.
const READ_MESSAGES_MAX: usize = 256;
/// The most topics of a dead member that one transaction removes.
const REAP_TOPICS_MAX: usize = 1000;

/// An entry of the inbox.
pub struct Entry {
    pub id: Bytes,
    /// The channel and the message. A marker has none.
    pub message: Option<(Topic, Bytes)>,
}

pub struct Member<'a> {
    handle: &'a Handle,
    id: Id,
    /// False until the inbox is known to have been created.
    pub has_joined: bool,
    /// The ID of the last entry that was read.
    cursor: Bytes,
    /// The ID of the last marker, and when it was last seen in the inbox.
    marker: Option<(Bytes, Instant)>,
}

impl<'a> Member<'a> {
    pub fn new(handle: &'a Handle) -> Member<'a> {
        Member {
            handle,
            id: rand::rngs::StdRng::from_os_rng().random(),
            has_joined: false,
            cursor: "0-0".into(),
            marker: None,
        }
    }

    /// Stores the numbers of subscribers of some topics, renews the lease, and trims the inbox. It is safe to repeat.
    ///
    /// Returns the ID of a marker in the inbox: the messages before it were published before this update. Returns `None` if the
    /// lease has expired, so that messages may have been lost. Fails if the previous update was undone.
    pub async fn update(&mut self, counts: &[(Topic, usize)]) -> Result<Option<Bytes>, Error> {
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
            return Ok(None);
        };
        if self.marker.is_some() {
            check_found(replies.next())?;
        }
        self.has_joined = true;
        self.marker = Some((Bytes::copy_from_slice(&marker), Instant::now()));
        Ok(Some(marker))
    }

    /// Returns the next entries up to `marker`. Without a marker, it waits briefly for any entry. It is cancel-safe.
    pub async fn read(&mut self, marker: Option<&Bytes>) -> Result<Vec<Entry>, Error> {
        self.maybe_check_marker().await?;
        let reply = match self.request(marker, READ_MESSAGES_MAX).await {
            // Together, the messages may exceed the limit of a reply.
            Ok(Reply::Error(_)) | Err(Error::ReplyTooLarge(_)) => self.request(marker, 1).await?,
            reply => reply?,
        };
        let entries: Vec<Entry> = match reply {
            Reply::Array(entries) => entries.into_iter().filter_map(parse_entry).collect(),
            Reply::Error(text) => return Err(rejected(&text)),
            _ => Vec::new(),
        };
        if let Some(last) = entries.last() {
            self.cursor = Bytes::copy_from_slice(&last.id);
        }
        Ok(entries)
    }

    async fn maybe_check_marker(&mut self) -> Result<(), Error> {
        if let Some((id, _)) = self.marker.clone().filter(|(_, seen)| seen.elapsed() >= CHECK_INTERVAL) {
            let find = command("xrange", [inbox_key(&self.id), id.clone(), id.clone()]);
            let asked = Instant::now();
            check_found(self.run(vec![find]).await?.pop())?;
            self.marker = Some((id, asked));
        }
        Ok(())
    }

    async fn request(&self, marker: Option<&Bytes>, count: usize) -> Result<Reply, Error> {
        let (inbox, count) = (inbox_key(&self.id), ["COUNT".into(), count.to_string().into()]);
        if let Some(marker) = marker {
            let range = [inbox, concat(b"(", &self.cursor), marker.clone()];
            let step = Step::Command(command("xrange", range.into_iter().chain(count)));
            return Ok(self.handle.execute(vec![step]).await?.remove(0));
        }
        let timeout = CHECK_INTERVAL.as_millis().to_string();
        let rest = ["BLOCK".into(), timeout.into(), "STREAMS".into(), inbox, self.cursor.clone()];
        let command = command("xread", count.into_iter().chain(rest));
        let reply = self.handle.execute_blocking(command, std::future::pending()).await?;
        // The reply is a list of one stream, which is a name and its entries.
        Ok(last_item(last_item(reply)))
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
        let replies = match self.handle.execute(vec![Step::Exec { commands, watches }]).await?.remove(0) {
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

fn rejected(text: &[u8]) -> Error {
    Error::Rejected(String::from_utf8_lossy(text).into_owned())
}

/// Returns the last item of an array, and any other reply unchanged.
fn last_item(reply: Reply) -> Reply {
    match reply {
        Reply::Array(mut items) => items.pop().unwrap_or(Reply::NullArray),
        other => other,
    }
}

fn parse_entry(entry: Reply) -> Option<Entry> {
    let Reply::Array(parts) = entry else { return None };
    let Ok([Reply::Bulk(id), fields]) = <[Reply; 2]>::try_from(parts) else {
        return None;
    };
    let [topic, payload] = <[Bytes; 2]>::try_from(strings(fields)).ok()?;
    let message = Topic::decode(&topic).map(|topic| (topic, payload));
    Some(Entry { id, message })
}
