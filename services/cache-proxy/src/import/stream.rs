//! A stream with its counters, its consumer groups and their pending entries.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};

use super::connection::{Connection, Request, encode, request, texts};
use super::value::CHUNK_ELEMENTS;
use crate::resp::reply::Value as Reply;

/// Milliseconds and a sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Id(u64, u64);

#[derive(PartialEq)]
pub struct Stream {
    entries: BTreeMap<Id, Vec<Vec<u8>>>,
    last: Id,
    /// The number of entries ever added, and the highest deleted ID. Redis 7 introduced them.
    counters: Option<(i64, Id)>,
    groups: BTreeMap<Vec<u8>, Group>,
}

#[derive(PartialEq)]
struct Group {
    last_delivered: Id,
    entries_read: Option<i64>,
    consumers: BTreeSet<Vec<u8>>,
    pending: BTreeMap<Id, Pending>,
}

struct Pending {
    consumer: Vec<u8>,
    deliveries: i64,
    idle_ms: i64,
}

/// The idle time is left out, because it grows between two reads.
impl PartialEq for Pending {
    fn eq(&self, other: &Pending) -> bool {
        (&self.consumer, self.deliveries) == (&other.consumer, other.deliveries)
    }
}

impl Id {
    fn parse(reply: &Reply) -> Result<Id> {
        let parts = reply.text().and_then(|text| text.split_once('-'));
        let (ms, sequence) = parts.context("expected the ID of a stream entry")?;
        Ok(Id(ms.parse()?, sequence.parse()?))
    }

    fn next(self) -> Option<Id> {
        match self.1.checked_add(1) {
            Some(sequence) => Some(Id(self.0, sequence)),
            None => Some(Id(self.0.checked_add(1)?, 0)),
        }
    }

    fn text(self) -> Vec<u8> {
        format!("{}-{}", self.0, self.1).into()
    }
}

/// Returns a field of a reply that alternates between names and values, or null.
fn field<'a>(reply: &'a Reply, name: &str) -> &'a Reply {
    let mut pairs = reply.list().as_chunks().0.iter();
    pairs
        .find_map(|[key, value]| (key.text() == Some(name)).then_some(value))
        .unwrap_or(&Reply::Null)
}

fn bytes(reply: &Reply) -> Result<Vec<u8>> {
    match reply {
        Reply::Text(text) => Ok(text.clone()),
        _ => anyhow::bail!("expected a name in a reply"),
    }
}

/// Reads all rows of `XRANGE` or `XPENDING`, each of which starts with an ID. `range` builds the request from the first ID and the
/// number of rows.
async fn read_rows(connection: &mut Connection, range: impl Fn(&[u8], &[u8]) -> Request) -> Result<Vec<(Id, Vec<Reply>)>> {
    let (mut rows, mut start) = (Vec::new(), Some(Id(0, 0)));
    while let Some(first) = start.take() {
        let page = connection
            .call(range(&first.text(), CHUNK_ELEMENTS.to_string().as_bytes()))
            .await?;
        for row in page.list() {
            let (id, rest) = row.list().split_first().context("expected a stream entry")?;
            let id = Id::parse(id)?;
            rows.push((id, rest.to_vec()));
            start = id.next().filter(|_| page.list().len() == CHUNK_ELEMENTS);
        }
    }
    Ok(rows)
}

impl Stream {
    /// The parts are read in an order that keeps them valid under concurrent writes: no entry or group is ahead of `last`.
    pub async fn read(connection: &mut Connection, key: &[u8]) -> Result<Stream> {
        let mut groups = BTreeMap::new();
        for info in connection.call(request([b"XINFO", b"GROUPS", key])).await?.list() {
            let name = bytes(field(info, "name"))?;
            let group = Group::read(connection, key, &name, info).await?;
            groups.insert(name, group);
        }
        let mut entries = BTreeMap::new();
        for (id, mut rest) in read_rows(connection, |first, count| {
            request([b"XRANGE", key, first, b"+", b"COUNT", count])
        })
        .await?
        {
            entries.insert(id, texts(rest.pop().context("expected the fields of an entry")?)?);
        }
        let info = connection.call(request([b"XINFO", b"STREAM", key])).await?;
        let added = field(&info, "entries-added").integer();
        Ok(Stream {
            entries,
            last: Id::parse(field(&info, "last-generated-id"))?,
            counters: added.zip(Id::parse(field(&info, "max-deleted-entry-id")).ok()),
            groups,
        })
    }

    /// What the source does not report is not compared.
    pub fn is_copied_by(&self, copy: &Stream) -> bool {
        let is_same_group = |((name, own), (other_name, other)): ((_, &Group), (_, &Group))| {
            (name, own.last_delivered, &own.consumers, &own.pending)
                == (other_name, other.last_delivered, &other.consumers, &other.pending)
                && own.entries_read.is_none_or(|read| other.entries_read == Some(read))
        };
        (self.last, &self.entries, self.groups.len()) == (copy.last, &copy.entries, copy.groups.len())
            && self.counters.is_none_or(|counters| copy.counters == Some(counters))
            && self.groups.iter().zip(&copy.groups).all(is_same_group)
    }

    /// Appends the requests that create the stream at `key`, which must not exist.
    pub fn write(&self, key: &[u8], out: &mut Vec<Request>) {
        // Only an entry that exists can be made pending. Those that were removed are therefore added and removed again.
        let pending = self.groups.values().flat_map(|group| group.pending.keys());
        let removed: BTreeSet<Id> = pending.filter(|id| !self.entries.contains_key(id)).copied().collect();
        let placeholder = vec![Vec::new(), Vec::new()];
        let ids: BTreeSet<&Id> = self.entries.keys().chain(&removed).collect();
        if ids.is_empty() {
            out.push(request([b"XGROUP", b"CREATE", key, b"", b"0", b"MKSTREAM"]));
            out.push(request([b"XGROUP", b"DESTROY", key, b""]));
        }
        for id in ids {
            let (text, fields) = (id.text(), self.entries.get(id).unwrap_or(&placeholder));
            let args = [&b"XADD"[..], key, &text].into_iter().chain(fields.iter().map(Vec::as_slice));
            out.push(encode(&args.collect::<Vec<_>>()));
        }
        self.groups.iter().for_each(|(name, group)| group.write(key, name, out));
        // Unlike trimming, `XDEL` changes the highest deleted ID.
        let first = self.entries.keys().next();
        let deleted = removed.iter().filter(|id| first.is_some_and(|first| *id > first));
        out.extend(deleted.map(|id| request([b"XDEL", key, &id.text()])));
        out.push(request([b"XTRIM", key, b"MAXLEN", self.entries.len().to_string().as_bytes()]));
        let last = self.last.text();
        out.push(match self.counters {
            Some((added, deleted)) => {
                let added = added.to_string();
                request([
                    b"XSETID",
                    key,
                    &last,
                    b"ENTRIESADDED",
                    added.as_bytes(),
                    b"MAXDELETEDID",
                    &deleted.text(),
                ])
            }
            None => request([b"XSETID", key, &last]),
        });
    }
}

impl Group {
    async fn read(connection: &mut Connection, key: &[u8], name: &[u8], info: &Reply) -> Result<Group> {
        let mut pending = BTreeMap::new();
        for (id, rest) in read_rows(connection, |first, count| {
            request([b"XPENDING", key, name, first, b"+", count])
        })
        .await?
        {
            let [consumer, Reply::Integer(idle_ms), Reply::Integer(deliveries)] = &rest[..] else {
                anyhow::bail!("expected a pending entry");
            };
            let entry = Pending {
                consumer: bytes(consumer)?,
                deliveries: *deliveries,
                idle_ms: *idle_ms,
            };
            pending.insert(id, entry);
        }
        let consumers = connection.call(request([b"XINFO", b"CONSUMERS", key, name])).await?;
        Ok(Group {
            last_delivered: Id::parse(field(info, "last-delivered-id"))?,
            entries_read: field(info, "entries-read").integer(),
            consumers: consumers
                .list()
                .iter()
                .map(|info| bytes(field(info, "name")))
                .collect::<Result<_>>()?,
            pending,
        })
    }

    fn write(&self, key: &[u8], name: &[u8], out: &mut Vec<Request>) {
        let (last, read) = (self.last_delivered.text(), self.entries_read.unwrap_or(-1).to_string());
        out.push(request([
            b"XGROUP",
            b"CREATE",
            key,
            name,
            &last,
            b"ENTRIESREAD",
            read.as_bytes(),
        ]));
        out.extend(
            self.consumers
                .iter()
                .map(|consumer| request([b"XGROUP", b"CREATECONSUMER", key, name, consumer])),
        );
        for (id, entry) in &self.pending {
            let [idle, deliveries] = [entry.idle_ms, entry.deliveries].map(|number| number.to_string());
            let (id, consumer) = (id.text(), &entry.consumer);
            let claim: [&[u8]; 6] = [b"XCLAIM", key, name, consumer, b"0", &id];
            let options: [&[u8]; 6] = [
                b"IDLE",
                idle.as_bytes(),
                b"RETRYCOUNT",
                deliveries.as_bytes(),
                b"FORCE",
                b"JUSTID",
            ];
            out.push(encode(&[claim, options].concat()));
        }
    }
}
