//! Passes a blob from a tier to a client without storing it, for when the local store cannot take it.
//!
//! The content is verified as it passes, and the last piece of a response is withheld until all of it has been. A client
//! therefore gets either the right bytes or an aborted response. A small blob is verified before the response starts.

use std::collections::VecDeque;
use std::sync::Arc;

use blob_store::{FRAME, Form, Verifier};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::StreamExt as _;
use tokio::sync::OwnedSemaphorePermit;
use zstd::stream::raw::{Decoder, Operation as _};

use super::{Lane, classify_copy_error};
use crate::cache::{self, decoder};
use crate::tier::{Body, Error, Found, Id, OwnedId};

/// Blobs up to this size are verified before the response starts, so that a corrupt one is a miss.
const READ_AHEAD: usize = 1 << 20;

/// A blob that is being read from a tier.
pub struct Relay {
    len: u64,
    read_ahead: VecDeque<Bytes>,
    /// `None` once all content has been read and verified.
    reader: Option<Reader>,
}

struct Reader {
    lane: Arc<Lane>,
    id: OwnedId,
    body: Body,
    /// The bytes of the body that its header still announces.
    left: u64,
    /// `None` while it is on a blocking thread.
    content: Option<Box<ContentDecoder>>,
    _permit: OwnedSemaphorePermit,
}

/// Turns the stored form of a blob into verified content.
struct ContentDecoder {
    zstd: Option<Decoder<'static>>,
    verifier: Verifier,
    input: Bytes,
    /// The last step filled its buffer, so the decoder may hold more output.
    has_output: bool,
}

impl Lane {
    /// Starts reading a blob of at most `len_max` bytes. Returns `None` if the tier lacks it or fails.
    pub(in crate::tier) async fn relay(self: &Arc<Self>, id: Id<'_>, len_max: u64) -> Option<Relay> {
        let permit = self.admit(id, &self.relays).await?;
        let outcome = match self.with_timeout(0, self.tier.get(id)).await {
            Ok(Some(found)) if found.head.len > len_max => Err(Error::TooLarge),
            Ok(Some(found)) => Relay::start(self.clone(), id, found, permit).await.map(Some),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        let relay = self.record_read(id, outcome).await?;
        self.meter.relayed.inc();
        Some(relay)
    }
}

impl Relay {
    async fn start(lane: Arc<Lane>, id: Id<'_>, found: Found, permit: OwnedSemaphorePermit) -> Result<Relay, Error> {
        let Found { head, body, .. } = found;
        let content = ContentDecoder {
            zstd: (head.form == Form::Zstd)
                .then(decoder::bounded)
                .transpose()
                .map_err(Error::Local)?,
            verifier: Verifier::new(id.key, id.content, head.len, head.check),
            input: Bytes::new(),
            has_output: false,
        };
        let mut reader = Reader {
            lane,
            id: id.to_owned(),
            body: body.fuse().boxed(),
            left: head.stored,
            content: Some(Box::new(content)),
            _permit: permit,
        };
        let (mut read_ahead, mut len) = (VecDeque::new(), 0);
        while len <= READ_AHEAD
            && let Some(piece) = reader.next().await?
        {
            len += piece.len();
            read_ahead.push_back(piece);
        }
        Ok(Relay {
            len: head.len,
            read_ahead,
            reader: (len > READ_AHEAD).then_some(reader),
        })
    }

    /// Returns the length of the content.
    pub fn content_len(&self) -> u64 {
        self.len
    }

    /// Returns the first `len` bytes of the content, up to 1 MiB. In a larger blob, they are not verified yet.
    pub fn first_bytes(&self, len: usize) -> Bytes {
        self.read_ahead.iter().flatten().take(len).copied().collect()
    }

    /// Streams the content in `start..end`. The whole blob is read, because only that can be verified.
    pub fn range(self, start: u64, end: u64) -> Body {
        let pieces = futures::stream::try_unfold((self, 0u64, None), move |(mut relay, mut at, mut withheld)| async move {
            while let Some(piece) = relay.next().await? {
                let [from, to] = [start, end].map(|offset| offset.saturating_sub(at).min(piece.len() as u64) as usize);
                at += piece.len() as u64;
                if from < to
                    && let Some(earlier) = Option::replace(&mut withheld, piece.slice(from..to))
                {
                    return Ok(Some((earlier, (relay, at, withheld))));
                }
            }
            Ok(withheld.map(|last| (last, (relay, at, None))))
        });
        pieces.boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if let Some(piece) = self.read_ahead.pop_front() {
            return Ok(Some(piece));
        }
        let Some(mut reader) = self.reader.take() else {
            return Ok(None);
        };
        match reader.next().await {
            Ok(piece) => {
                self.reader = piece.is_some().then_some(reader);
                Ok(piece)
            }
            Err(error) => {
                reader.lane.record_read::<()>(reader.id.as_id(), Err(error)).await;
                Err(Error::Interrupted)
            }
        }
    }
}

impl Reader {
    /// Returns the next piece of content, or `None` once all of it is verified. Do not call it after that, or after an error.
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let mut content = self.content.take().expect("a finished reader is dropped");
        if content.input.is_empty() && !content.has_output {
            content.input = self.receive().await?;
            if content.input.is_empty() {
                content.verifier.finish().map_err(|error| classify_copy_error(error.into()))?;
                return Ok(None);
            }
        }
        let step = cache::blocking(move || content.step().map(|piece| (piece, content))).await;
        let (piece, content) = step.map_err(classify_copy_error)?;
        self.content = Some(content);
        Ok(Some(piece))
    }

    /// Returns about a frame of the body, or nothing at its end.
    async fn receive(&mut self) -> Result<Bytes, Error> {
        let mut batch = BytesMut::new();
        while batch.len() < FRAME {
            let next = async { self.body.next().await.transpose() };
            let Some(bytes) = self.lane.with_timeout(0, next).await? else {
                break;
            };
            self.lane.meter.bytes_in.inc_by(bytes.len() as u64);
            let left = self.left.checked_sub(bytes.len() as u64);
            self.left = left.ok_or(Error::Corrupt("the body is longer than its header states"))?;
            batch.extend_from_slice(&bytes);
        }
        Ok(batch.freeze())
    }
}

impl ContentDecoder {
    /// Consumes input and returns the next piece of content, which may be empty.
    fn step(&mut self) -> Result<Bytes, crate::error::Error> {
        let piece = match &mut self.zstd {
            None => std::mem::take(&mut self.input),
            Some(zstd) => {
                let mut out = vec![0; FRAME];
                let step = zstd.run_on_buffers(&self.input, &mut out);
                let step = step.map_err(|_| crate::error::Error::Compression)?;
                self.input.advance(step.bytes_read);
                self.has_output = step.bytes_written == FRAME;
                // Do not let a small piece keep the whole buffer alive.
                out.truncate(step.bytes_written);
                out.shrink_to_fit();
                out.into()
            }
        };
        self.verifier.update(&piece)?;
        Ok(piece)
    }
}
