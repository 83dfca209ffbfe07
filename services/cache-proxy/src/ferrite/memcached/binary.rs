//! Parses packets of the binary protocol into calls, and formats their replies.

use bytes::Bytes;

use super::{Call, Count, Mode, Operation, Put, Response, Status, cas_token};
use crate::memcached::binary::{Reply, STATUS_INVALID};
use crate::memcached::frame::Packet;

/// The request fields that the reply repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Form {
    /// The non-quiet opcode.
    pub opcode: u8,
    pub opaque: u32,
}

/// The expiry time that means that a missing counter is not created.
const DO_NOT_CREATE: u32 = u32::MAX;

/// Parses a packet. `opcode` is its non-quiet opcode. The error is the status to reply with.
pub(super) fn call(packet: &Packet<'_>, opcode: u8) -> Result<Call, u16> {
    let extras = packet.extras();
    let operation = match opcode {
        0x00 | 0x0c if extras.is_empty() => Operation::Get,
        0x01..=0x03 => {
            let [f0, f1, f2, f3, time @ ..] = *extras.as_array::<8>().ok_or(STATUS_INVALID)?;
            let mode = match opcode {
                // With a CAS token, the item must exist and no other condition applies.
                0x02 if packet.cas_token() == 0 => Mode::Add,
                0x03 if packet.cas_token() == 0 => Mode::Replace,
                _ => Mode::Set,
            };
            Operation::Put(put(
                packet,
                mode,
                u32::from_be_bytes([f0, f1, f2, f3]),
                u32::from_be_bytes(time),
            ))
        }
        0x04 if extras.is_empty() => Operation::Delete,
        0x05 | 0x06 => Operation::Count(count(extras, opcode == 0x05).ok_or(STATUS_INVALID)?),
        0x0e if extras.is_empty() => Operation::Put(put(packet, Mode::Append, 0, 0)),
        0x0f if extras.is_empty() => Operation::Put(put(packet, Mode::Prepend, 0, 0)),
        0x1c | 0x1d | 0x23 => {
            let time = extras.as_array::<4>().ok_or(STATUS_INVALID)?;
            Operation::Touch {
                time: i64::from(u32::from_be_bytes(*time)),
            }
        }
        _ => return Err(STATUS_INVALID),
    };
    let has_value = matches!(operation, Operation::Put(_));
    if !has_value && !packet.value().is_empty() {
        return Err(STATUS_INVALID);
    }
    Ok(Call {
        keys: vec![Bytes::copy_from_slice(packet.key)],
        compare: (packet.cas_token() != 0 && !matches!(operation, Operation::Get | Operation::Touch { .. }))
            .then(|| packet.cas_token()),
        operation,
        form: super::Form::Binary(Form {
            opcode,
            opaque: packet.opaque,
        }),
    })
}

fn put(packet: &Packet<'_>, mode: Mode, flags: u32, time: u32) -> Put {
    Put {
        mode,
        flags,
        time: i64::from(time),
        data: Bytes::copy_from_slice(packet.value()),
        creates: false,
    }
}

fn count(extras: &[u8], is_up: bool) -> Option<Count> {
    let (delta, rest) = extras.split_first_chunk::<8>()?;
    let (initial, rest) = rest.split_first_chunk::<8>()?;
    let time = u32::from_be_bytes(*rest.as_array::<4>()?);
    Some(Count {
        is_up,
        delta: u64::from_be_bytes(*delta),
        initial: (time != DO_NOT_CREATE).then(|| (u64::from_be_bytes(*initial), i64::from(time))),
        time: None,
    })
}

impl Form {
    fn has_key(self) -> bool {
        matches!(self.opcode, 0x0c | 0x23)
    }

    pub(super) fn write(self, out: &mut Vec<u8>, key: &[u8], operation: &Operation, response: &Response) {
        let mut reply = Reply {
            opcode: self.opcode,
            opaque: self.opaque,
            ..Reply::default()
        };
        let (flags, number);
        match (&response.item, response.status) {
            (item, Status::Done) => {
                reply.cas_token = item.as_ref().map_or(0, cas_token);
                match (operation, item) {
                    (Operation::Get | Operation::Touch { .. }, Some(item)) => {
                        flags = item.flags.to_be_bytes();
                        reply.extras = &flags;
                        // A plain touch returns no value.
                        reply.value = if self.opcode == 0x1c { b"" } else { &item.data };
                        reply.key = if self.has_key() { key } else { b"" };
                    }
                    (Operation::Count(_), Some(item)) => {
                        number = super::unsigned(&item.data).unwrap_or(0).to_be_bytes();
                        reply.value = &number;
                    }
                    _ => {}
                }
            }
            // A miss of an opcode that returns the key has the key and no error text.
            (_, Status::Missing) if self.has_key() => (reply.status, reply.key) = (0x01, key),
            (_, status) => (reply.status, reply.value) = failure(status, operation),
        }
        out.extend_from_slice(&reply.to_bytes());
    }
}

fn failure(status: Status, operation: &Operation) -> (u16, &'static [u8]) {
    let mode = match operation {
        Operation::Put(put) => Some(put.mode),
        _ => None,
    };
    match (status, mode) {
        (Status::NotStored, Some(Mode::Add)) | (Status::CasMismatch, _) => (0x02, b"Data exists for key."),
        (Status::NotStored, Some(Mode::Append | Mode::Prepend)) => (0x05, b"Not stored."),
        (Status::NotNumeric, _) => (0x06, b"Non-numeric server-side value for incr or decr"),
        _ => (0x01, b"Not found"),
    }
}
