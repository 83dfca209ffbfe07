//! The binary protocol. Packets are forwarded to the server of their key. Quiet opcodes are replaced by their non-quiet forms, so
//! that every request gets a reply, and the proxy drops the replies that the client suppressed.

use super::frame::{self, Binary, Packet};
use super::scan::{Expected, Form, HEAD, Quiet};
use super::{Session, stats};
use crate::conn::Pending;
use crate::join::{Join, JoinKind};
use crate::meter::RequestRecord;
use crate::net::Step;
use crate::pool::BINARY;
use crate::session::End;

/// First byte of a request.
pub const REQUEST: u8 = 0x80;
/// First byte of a reply.
pub const REPLY: u8 = 0x81;
/// The status of an internal server error.
pub const STATUS_FAILED: u16 = 0x84;
const STATUS_UNKNOWN: u16 = 0x81;
/// The status of a malformed packet.
pub const STATUS_INVALID: u16 = 0x04;

/// Each opcode with a quiet form, that form, and whether it suppresses failures (misses) instead of successes.
const PAIRS: &[(u8, u8, bool)] = &[
    (0x00, 0x09, true),
    (0x0c, 0x0d, true),
    (0x01, 0x11, false),
    (0x02, 0x12, false),
    (0x03, 0x13, false),
    (0x04, 0x14, false),
    (0x05, 0x15, false),
    (0x06, 0x16, false),
    (0x0e, 0x19, false),
    (0x0f, 0x1a, false),
    (0x1d, 0x1e, true),
    (0x23, 0x24, true),
];
const TOUCH: u8 = 0x1c;

/// A reply.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reply<'a> {
    pub opcode: u8,
    pub status: u16,
    pub opaque: u32,
    /// The CAS token.
    pub cas_token: u64,
    pub extras: &'a [u8],
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl Reply<'_> {
    /// Encodes the reply.
    pub fn to_bytes(&self) -> Vec<u8> {
        let body = self.extras.len() + self.key.len() + self.value.len();
        let mut out = Vec::with_capacity(HEAD + body);
        out.extend_from_slice(&[REPLY, self.opcode]);
        out.extend_from_slice(&(self.key.len() as u16).to_be_bytes());
        // The length of the extras, and the data type, which is always 0.
        out.extend_from_slice(&[self.extras.len() as u8, 0]);
        out.extend_from_slice(&self.status.to_be_bytes());
        out.extend_from_slice(&(body as u32).to_be_bytes());
        out.extend_from_slice(&self.opaque.to_be_bytes());
        out.extend_from_slice(&self.cas_token.to_be_bytes());
        out.extend_from_slice(self.extras);
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value);
        out
    }
}

/// Encodes a reply without a key or extras.
pub fn packet(opcode: u8, status: u16, opaque: u32, text: &[u8]) -> Vec<u8> {
    let reply = Reply {
        opcode,
        status,
        opaque,
        value: text,
        ..Reply::default()
    };
    reply.to_bytes()
}

/// Returns true if `reply` is a binary error. "Not found", "exists" and "not stored" are not errors.
pub fn is_error(reply: &[u8]) -> bool {
    matches!(reply, [REPLY, _, _, _, _, _, high, low, ..] if !matches!([high, low], [0, 0 | 1 | 2 | 5]))
}

impl Session {
    pub(super) fn binary(&mut self, bytes: &[u8]) -> Result<Step, End> {
        let packet = match frame::binary(bytes, self.view.config.request_max.as_usize()) {
            Binary::More(needed) => return Ok(Step::More(needed)),
            Binary::Packet(packet) => packet,
            Binary::Fatal { opcode, opaque } => {
                self.reply_packet(&packet(opcode, STATUS_INVALID, opaque, b"Invalid arguments"));
                return Err(End::Malformed);
            }
        };
        self.packet(&packet).map(|()| Step::Consumed(packet.bytes.len()))
    }

    fn packet(&mut self, request: &Packet<'_>) -> Result<(), End> {
        let (opcode, opaque, key) = (request.opcode, request.opaque, request.key);
        let pair = PAIRS
            .iter()
            .find(|(non_quiet, quiet, _)| *non_quiet == opcode || *quiet == opcode);
        if pair.is_none() && opcode != TOUCH {
            return self.keyless(request);
        }
        let non_quiet = pair.map_or(opcode, |(non_quiet, ..)| *non_quiet);
        if key.is_empty() || !request.is_valid_for(non_quiet) {
            self.reply_packet(&packet(opcode, STATUS_INVALID, opaque, b"Invalid arguments"));
            return Ok(());
        }
        let quiet = match pair {
            Some((_, quiet, true)) if *quiet == opcode => Quiet::Failure,
            Some((_, quiet, false)) if *quiet == opcode => Quiet::Success,
            _ => Quiet::Nothing,
        };
        let expected = Expected {
            form: Form::Binary { opcode, opaque },
            quiet,
        };
        if self.view.store.is_none() {
            self.forward(request.bytes, non_quiet, key, expected);
            return Ok(());
        }
        let record = self.record(name_of(non_quiet).as_bytes(), key);
        self.pool.meter.check_size(key, request.bytes.len());
        if let Err(status) = self.send_binary_to_store(request, non_quiet, expected, record) {
            self.reply_packet(&packet(opcode, status, opaque, b"Invalid arguments"));
        }
        Ok(())
    }

    fn forward(&mut self, request: &[u8], non_quiet: u8, key: &[u8], expected: Expected) {
        let record = self.record(name_of(non_quiet).as_bytes(), key);
        self.pool.meter.check_size(key, request.len());
        let number = self.mailbox.expect(record);
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.expected = expected;
        let index = self.pool.find(&self.view, key);
        let Some(node) = self.view.nodes.get(usize::from(index)) else {
            return pending.fail("ERR no server is available for this key");
        };
        match node.shared(&self.pool, BINARY, self.mailbox.id) {
            Some(conn) => conn.send_with(
                || pending,
                |out| match request {
                    [magic, opcode, rest @ ..] if *opcode != non_quiet => {
                        out.push(&[*magic, non_quiet]);
                        out.push(rest);
                    }
                    _ => out.forward(request),
                },
            ),
            None => pending.fail(&node.unreachable_error()),
        }
    }

    /// Handles the opcodes that have no key.
    fn keyless(&mut self, request: &Packet<'_>) -> Result<(), End> {
        let (opcode, opaque) = (request.opcode, request.opaque);
        match opcode {
            // Quit and its quiet form.
            0x07 => {
                self.reply_packet(&packet(opcode, 0, opaque, b""));
                return Err(End::Quit);
            }
            0x17 => return Err(End::Quit),
            // Flush and its quiet form.
            0x08 | 0x18 if matches!(request.extras().len(), 0 | 4) && request.bytes.len() == HEAD + request.extras().len() => {
                self.flush(request.bytes, opcode, opaque);
            }
            0x08 | 0x18 => self.reply_packet(&packet(opcode, STATUS_INVALID, opaque, b"Invalid arguments")),
            // No-op.
            0x0a => self.reply_packet(&packet(opcode, 0, opaque, b"")),
            // Version.
            0x0b => self.reply_packet(&packet(opcode, 0, opaque, b"1.6.18-ferrite")),
            // Verbosity.
            0x1b => self.reply_packet(&packet(opcode, 0, opaque, b"")),
            stats::OPCODE if request.key.is_empty() => self.stats(&[b"stats"], Some(opaque)),
            _ => self.reply_packet(&packet(opcode, STATUS_UNKNOWN, opaque, b"Unknown command")),
        }
        Ok(())
    }

    fn flush(&mut self, request: &[u8], opcode: u8, opaque: u32) {
        if !self.view.config.admin {
            return self.reply_packet(&packet(
                opcode,
                STATUS_UNKNOWN,
                opaque,
                b"flush requires admin = true in the pool's configuration",
            ));
        }
        let mut request = request.to_vec();
        if let Some(place) = request.get_mut(1) {
            *place = 0x08;
        }
        let form = Form::Binary { opcode, opaque };
        let is_quiet = opcode == 0x18;
        let expected = Expected {
            form,
            quiet: if is_quiet { Quiet::Success } else { Quiet::Nothing },
        };
        let record = RequestRecord::new(super::counter(b"flush_all"));
        if self.view.store.is_some() {
            if request.get(HEAD..).is_some_and(|delay| delay.iter().any(|byte| *byte != 0)) {
                return self.reply_packet(&packet(opcode, STATUS_INVALID, opaque, super::NO_DELAY.as_bytes()));
            }
            return self.clear_store(expected, record);
        }
        let nodes = &self.view.nodes;
        let number = if is_quiet {
            None
        } else {
            Some(
                self.mailbox
                    .expect_join(Join::new(JoinKind::First, nodes.len() as u16), record),
            )
        };
        for (part, node) in nodes.iter().enumerate() {
            let (number, part) = match number {
                Some(number) => (number, part as u16),
                None => (self.mailbox.expect(record), 0),
            };
            let mut pending = Pending::new(Some(&self.mailbox), number, part);
            pending.expected = expected;
            self.pool.send(Some(node), BINARY, self.mailbox.id, &request, pending);
        }
    }

    fn reply_packet(&self, packet: &[u8]) {
        self.mailbox
            .reply_now(RequestRecord::new(u16::MAX), |out| out.extend_from_slice(packet));
    }
}

fn name_of(opcode: u8) -> &'static str {
    match opcode {
        0x00 | 0x0c => "get",
        0x01 => "set",
        0x02 => "add",
        0x03 => "replace",
        0x04 => "delete",
        0x05 => "incr",
        0x06 => "decr",
        0x0e => "append",
        0x0f => "prepend",
        0x1d | 0x23 => "gat",
        _ => "touch",
    }
}
