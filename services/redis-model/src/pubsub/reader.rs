//! Reads a stream of messages in order: an inbox, or the log of a rollback.

use std::time::Duration;

use bytes::Bytes;

use super::{Topic, command, concat, strings};
use crate::{Error, Handle, Reply, Step};

/// The longest wait for a message.
pub const WAIT: Duration = Duration::from_millis(500);
/// The most messages in one read.
const READ_MESSAGES_MAX: usize = 256;

/// An entry of the stream.
pub struct Entry {
    pub id: Bytes,
    /// The channel and the message. A marker has none.
    pub message: Option<(Topic, Bytes)>,
    /// Only in the log: each member whose inbox has the message too, followed by its ID there.
    pub copies: Vec<Bytes>,
}

pub struct Reader<'a> {
    pub handle: &'a Handle,
    pub key: Bytes,
    /// The ID of the last entry that was read.
    pub cursor: Bytes,
}

impl Reader<'_> {
    /// Returns the next entries up to `marker`. Without a marker, it waits briefly for any entry. It is cancel-safe.
    pub async fn read(&mut self, marker: Option<&Bytes>) -> Result<Vec<Entry>, Error> {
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

    async fn request(&self, marker: Option<&Bytes>, count: usize) -> Result<Reply, Error> {
        let (key, count) = (self.key.clone(), ["COUNT".into(), count.to_string().into()]);
        if let Some(marker) = marker {
            let range = [key, concat(b"(", &self.cursor), marker.clone()];
            let step = Step::Command(command("xrange", range.into_iter().chain(count)));
            return Ok(self.handle.execute(vec![step]).await?.remove(0));
        }
        let timeout = WAIT.as_millis().to_string();
        let rest = ["BLOCK".into(), timeout.into(), "STREAMS".into(), key, self.cursor.clone()];
        let command = command("xread", count.into_iter().chain(rest));
        let reply = self.handle.execute_blocking(command, std::future::pending()).await?;
        // The reply is a list of one stream, which is a name and its entries.
        Ok(last_item(last_item(reply)))
    }
}

/// Converts an error reply.
pub fn rejected(text: &[u8]) -> Error {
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
    let mut fields = strings(fields).into_iter();
    let (topic, payload) = (fields.next()?, fields.next()?);
    Some(Entry {
        id,
        message: Topic::decode(&topic).map(|topic| (topic, payload)),
        copies: fields.collect(),
    })
}
