//! [`Decoder`]: reads a `BatchCommandsRequest` into a queue of commands.
//!
//! prost makes two calls per field, and moves a command several times. This decoder reads the fields in the table below in one
//! loop per message. Keys and values share the message's buffer. Everything else is left to prost:
//!
//! - a field or a command that the table does not list, so a new field needs no change here;
//! - the whole message if it is malformed or has an unusual layout, so all errors are prost's.
//!
//! [`super::fuzz`] checks that both decoders agree.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint};
use tonic::Status;

use crate::kvrpcpb::{
    BatchGetRequest, CommitRequest, Context, GetRequest, KvPair, Mutation, PessimisticLockRequest, PrewriteRequest,
    RawBatchPutRequest, RawGetRequest, RawPutRequest, RawScanRequest, ResourceControlContext, ScanRequest, SourceStmt,
};
use crate::metapb::{Peer, RegionEpoch};
use crate::rpc;
use crate::tikvpb::BatchCommandsRequest;
use crate::tikvpb::batch_commands_request::Request;
use crate::tikvpb::batch_commands_request::request::Cmd;

/// A longer context is not shared, because a stream keeps the last one while it is idle.
const SHARED_CONTEXT_BYTES_MAX: usize = 1024;

/// The keys of `BatchCommandsRequest.requests`, of the packed `request_ids`, and of every request's `context`.
const REQUESTS: u64 = key(1, WireType::LengthDelimited);
const REQUEST_IDS: u64 = key(2, WireType::LengthDelimited);
const CONTEXT: u64 = key(1, WireType::LengthDelimited);

/// One entry of a batch.
#[derive(Debug)]
pub struct Command {
    pub id: u64,
    /// `None` for a command that this release does not know.
    pub request: Option<Cmd>,
    /// The context of a get or a raw get, if it is not in `request`. Consecutive gets with the same context share it.
    pub shared_context: Option<Arc<Context>>,
}

/// The decoder of one stream. It parses a context that its gets repeat only once.
#[derive(Default)]
pub struct Decoder {
    /// The last shared context and its encoding. Neither refers to the buffer of a message.
    context: Arc<Context>,
    encoded_context: Vec<u8>,
}

/// The unread part of a message, or of a message within it. Its methods return `None` for malformed data.
#[derive(Clone, Copy)]
struct Reader<'a> {
    buffer: &'a Bytes,
    rest: &'a [u8],
}

/// The type of a field in the table.
trait Field: Default {
    const WIRE_TYPE: WireType = WireType::LengthDelimited;

    /// Reads a value that follows its key, and merges it into `self` as protobuf prescribes.
    fn read(&mut self, reader: &mut Reader<'_>) -> Option<()>;
}

/// A message in the table.
trait Listed: Default {
    fn read_fields(&mut self, reader: Reader<'_>) -> Option<()>;
}

impl Command {
    /// Returns the request with its context.
    pub fn into_request(mut self) -> Option<Cmd> {
        if let Some(shared) = self.shared_context
            && let Some(Cmd::Get(GetRequest { context, .. }) | Cmd::RawGet(RawGetRequest { context, .. })) = &mut self.request
        {
            *context = Some(Box::new(Arc::unwrap_or_clone(shared)));
        }
        self.request
    }
}

impl Decoder {
    /// Replaces the contents of `commands` with those of `message`. After an error, `commands` is empty.
    ///
    /// Rejects a message that would take far more memory than its encoded size, or that lacks an ID for a command.
    pub fn decode(&mut self, message: Bytes, commands: &mut VecDeque<Command>) -> Result<(), Status> {
        commands.clear();
        rpc::fields::check_joined(&message)?;
        if self.try_decode(&message, commands).is_some() {
            return Ok(());
        }
        commands.clear();
        let BatchCommandsRequest { requests, request_ids } = rpc::decode(message)?;
        if requests.len() != request_ids.len() {
            let text = format!("{} commands with {} ids", requests.len(), request_ids.len());
            return Err(Status::invalid_argument(text));
        }
        commands.extend(request_ids.into_iter().zip(requests).map(|(id, request)| Command {
            id,
            request: request.cmd,
            shared_context: None,
        }));
        Ok(())
    }

    /// Decodes a message in which packed IDs follow their commands. Returns `None` if prost must decode it.
    pub(super) fn try_decode(&mut self, message: &Bytes, commands: &mut VecDeque<Command>) -> Option<()> {
        let mut reader = Reader {
            buffer: message,
            rest: message,
        };
        let mut ids = 0;
        while !reader.rest.is_empty() {
            match (reader.varint()?, reader.delimited()?) {
                (REQUESTS, request) => commands.push_back(self.command(request)?),
                (REQUEST_IDS, mut packed) => {
                    while !packed.rest.is_empty() {
                        commands.get_mut(ids)?.id = packed.varint()?;
                        ids += 1;
                    }
                }
                _ => return None,
            }
        }
        (ids == commands.len()).then_some(())
    }

    fn command(&mut self, request: Reader<'_>) -> Option<Command> {
        let (tag, mut body) = request.only_field().unwrap_or((0, request));
        let shared_context = if matches!(tag, 1 | 13) {
            self.share_context(&mut body)
        } else {
            None
        };
        let request = match tag {
            1 => Some(Cmd::Get(body.message()?)),
            2 => Some(Cmd::Scan(body.message()?)),
            3 => Some(Cmd::Prewrite(body.message()?)),
            4 => Some(Cmd::Commit(body.message()?)),
            7 => Some(Cmd::BatchGet(body.message()?)),
            13 => Some(Cmd::RawGet(body.message()?)),
            15 => Some(Cmd::RawPut(body.message()?)),
            16 => Some(Cmd::RawBatchPut(body.message()?)),
            19 => Some(Cmd::RawScan(body.message()?)),
            23 => Some(Cmd::PessimisticLock(body.message()?)),
            _ => Request::decode(request.to_bytes()).ok()?.cmd,
        };
        // A second context would have to be merged with the first.
        if let Some(Cmd::Get(GetRequest { context, .. }) | Cmd::RawGet(RawGetRequest { context, .. })) = &request
            && context.is_some()
            && shared_context.is_some()
        {
            return None;
        }
        Some(Command {
            id: 0,
            request,
            shared_context,
        })
    }

    /// Takes the context from the start of a get. Returns `None`, and takes nothing, if there is none that can be shared.
    ///
    /// Other commands keep their context while they wait, and a copy would cost about as much as parsing it.
    fn share_context(&mut self, get: &mut Reader<'_>) -> Option<Arc<Context>> {
        let mut fields = *get;
        let (key, context) = (fields.varint()?, fields.delimited()?);
        if key != CONTEXT || context.rest.len() > SHARED_CONTEXT_BYTES_MAX {
            return None;
        }
        if self.encoded_context != context.rest {
            self.context = Arc::new(context.message()?);
            context.rest.clone_into(&mut self.encoded_context);
        }
        get.rest = fields.rest;
        Some(self.context.clone())
    }
}

impl<'a> Reader<'a> {
    #[inline]
    fn varint(&mut self) -> Option<u64> {
        if let [byte @ 0..0x80, rest @ ..] = self.rest {
            self.rest = rest;
            return Some(u64::from(*byte));
        }
        let mut rest = self.rest;
        let value = decode_varint(&mut rest).ok()?;
        self.rest = rest;
        Some(value)
    }

    /// Takes a value that has a length prefix.
    #[inline]
    fn delimited(&mut self) -> Option<Reader<'a>> {
        let length = usize::try_from(self.varint()?).ok()?;
        let (value, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(Reader { rest: value, ..*self })
    }

    /// Returns the tag and the value of a message that consists of one field with a length prefix.
    fn only_field(mut self) -> Option<(u64, Reader<'a>)> {
        let (found, value) = (self.varint()?, self.delimited()?);
        let tag = found >> 3;
        (found == key(tag, WireType::LengthDelimited) && self.rest.is_empty()).then_some((tag, value))
    }

    #[inline]
    fn message<M: Listed>(self) -> Option<M> {
        let mut message = M::default();
        message.read_fields(self)?;
        Some(message)
    }

    fn to_bytes(self) -> Bytes {
        self.buffer.slice_ref(self.rest)
    }
}

const fn key(tag: u64, wire_type: WireType) -> u64 {
    (tag << 3) | wire_type as u64
}

fn wire_type_of<F: Field>(_: &F) -> WireType {
    F::WIRE_TYPE
}

/// Lets prost read the field at the start of `fields`, and returns the remaining ones. prost copies the field's bytes.
#[inline(never)]
fn read_unlisted<'a>(message: &mut impl Message, mut fields: &'a [u8]) -> Option<&'a [u8]> {
    let (tag, wire_type) = decode_key(&mut fields).ok()?;
    message
        .merge_field(tag, wire_type, &mut fields, DecodeContext::default())
        .ok()?;
    Some(fields)
}

macro_rules! varints {
    ($($type:ty: $convert:expr;)*) => {$(
        impl Field for $type {
            const WIRE_TYPE: WireType = WireType::Varint;

            #[inline]
            fn read(&mut self, reader: &mut Reader<'_>) -> Option<()> {
                *self = reader.varint().map($convert)?;
                Some(())
            }
        }
    )*};
}

varints! {
    bool: |value| value != 0;
    i32: |value| value as i32;
    i64: u64::cast_signed;
    u32: |value| value as u32;
    u64: std::convert::identity;
}

impl Field for Bytes {
    #[inline]
    fn read(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        *self = reader.delimited()?.to_bytes();
        Some(())
    }
}

impl<F: Field> Field for Box<F> {
    const WIRE_TYPE: WireType = F::WIRE_TYPE;

    fn read(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        F::read(&mut **self, reader)
    }
}

impl<F: Field> Field for Option<F> {
    const WIRE_TYPE: WireType = F::WIRE_TYPE;

    fn read(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        F::read(self.get_or_insert_default(), reader)
    }
}

impl<F: Field> Field for Vec<F> {
    const WIRE_TYPE: WireType = F::WIRE_TYPE;

    fn read(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        self.push(F::default());
        F::read(self.last_mut()?, reader)
    }
}

macro_rules! table {
    ($($message:ident { $($tag:literal: $field:ident),* })*) => {$(
        impl Listed for $message {
            fn read_fields(&mut self, mut reader: Reader<'_>) -> Option<()> {
                while !reader.rest.is_empty() {
                    let fields = reader.rest;
                    let found = reader.varint()?;
                    match found >> 3 {
                        $($tag if found == key($tag, wire_type_of(&self.$field)) => Field::read(&mut self.$field, &mut reader)?,)*
                        _ => reader.rest = read_unlisted(&mut *self, fields)?,
                    }
                }
                Some(())
            }
        }

        impl Field for $message {
            #[inline]
            fn read(&mut self, reader: &mut Reader<'_>) -> Option<()> {
                self.read_fields(reader.delimited()?)
            }
        }
    )*};
}

// The `bytes` fields of `Context` must stay unlisted, or a shared context would keep a message's buffer alive.
table! {
    Context {
        1: region_id, 2: region_epoch, 3: peer, 5: term, 6: priority, 7: isolation_level, 8: not_fill_cache, 10: record_time_stat,
        11: record_scan_stat, 12: replica_read, 14: max_execution_duration_ms, 16: task_id, 17: stale_read, 19: disk_full_opt,
        21: api_version, 27: busy_threshold_ms, 28: resource_control_context, 29: request_origin, 32: keyspace_id,
        33: buckets_version, 34: source_stmt, 35: cluster_id, 37: trace_control_flags, 1003: ferrite_takes_ts
    }
    RegionEpoch { 1: conf_ver, 2: version }
    Peer { 1: id, 2: store_id, 3: role }
    ResourceControlContext { 3: override_priority }
    SourceStmt { 1: start_ts, 2: connection_id, 3: stmt_id }
    KvPair { 2: key, 3: value }
    Mutation { 1: op, 2: key, 3: value, 4: assertion }

    RawGetRequest { 1: context, 2: key }
    RawPutRequest { 1: context, 2: key, 3: value, 5: ttl, 6: for_cas }
    RawBatchPutRequest { 1: context, 2: pairs }
    RawScanRequest { 1: context, 2: start_key, 3: limit, 4: key_only, 6: reverse, 7: end_key, 1001: ferrite_page_bytes }
    GetRequest { 1: context, 2: key, 3: version, 4: need_commit_ts }
    BatchGetRequest { 1: context, 2: keys, 3: version, 4: need_commit_ts }
    ScanRequest { 1: context, 2: start_key, 3: limit, 4: version, 5: key_only, 6: reverse, 7: end_key, 1002: ferrite_page_bytes }
    CommitRequest { 1: context, 2: start_version, 3: keys, 4: commit_version, 6: commit_role, 7: primary_key }
    PrewriteRequest {
        1: context, 2: mutations, 3: primary_lock, 4: start_version, 5: lock_ttl, 8: txn_size, 9: for_update_ts,
        10: min_commit_ts, 11: use_async_commit, 12: secondaries, 13: try_one_pc, 14: max_commit_ts, 15: assertion_level
    }
    PessimisticLockRequest {
        1: context, 2: mutations, 3: primary_lock, 4: start_version, 5: lock_ttl, 6: for_update_ts, 7: is_first_lock,
        8: wait_timeout, 10: return_values, 11: min_commit_ts, 12: check_existence, 13: lock_only_if_exists, 14: wake_up_mode
    }
}
