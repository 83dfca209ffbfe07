//! Sessions of memcached clients, in the text, meta and binary protocols. The first byte of a request identifies its protocol.

pub mod binary;
pub mod frame;
pub mod gets;
pub mod scan;
pub mod stats;
mod text;

use std::rc::Rc;

use crate::mailbox::Mailbox;
use crate::meter::RequestRecord;
use crate::net::Step;
use crate::pool::{Pool, View};
use crate::session::End;
use scan::{Expected, Form, HEAD, Quiet};

/// The error for a delayed flush on a Ferrite pool.
const NO_DELAY: &str = "a delayed flush is not supported on a Ferrite pool";

/// The error for an `ms` to an old server.
pub const NO_MS: &str = "it is too old for ms, which requires memcached 1.6.10";

/// The longest key.
const KEY_MAX: usize = 250;

/// Returns true if a reply line is an error.
pub fn is_error(reply: &[u8]) -> bool {
    [&b"ERROR"[..], b"CLIENT_ERROR", b"SERVER_ERROR"]
        .iter()
        .any(|word| reply.starts_with(word))
}

/// The state of a memcached client. The protocol itself is stateless.
pub struct Session {
    pool: Rc<Pool>,
    pub(crate) view: Rc<View>,
    pub(crate) mailbox: Rc<Mailbox>,
    /// Bytes of an incomplete line that are known to contain no line end.
    searched: usize,
    pub(crate) ferrite: crate::ferrite::Lane,
}

impl Session {
    /// Creates the session of a new client.
    pub fn new(pool: &Rc<Pool>, mailbox: &Rc<Mailbox>) -> Session {
        Session {
            pool: Rc::clone(pool),
            view: pool.view(),
            mailbox: Rc::clone(mailbox),
            searched: 0,
            ferrite: crate::ferrite::Lane::default(),
        }
    }

    /// Picks up the pool's current view. Called at the start of each poll.
    pub fn refresh_view(&mut self) {
        let view = self.pool.view();
        if !Rc::ptr_eq(&view, &self.view) {
            self.view = view;
        }
    }

    /// Answers the request at the front of `bytes` with an error in that request's protocol.
    pub fn reject(&self, bytes: &[u8], text: &str) {
        let form = match bytes.first_chunk::<HEAD>() {
            Some(&[binary::REQUEST, opcode, .., a, b, c, d, _, _, _, _, _, _, _, _]) => Form::Binary {
                opcode,
                opaque: u32::from_be_bytes([a, b, c, d]),
            },
            _ => Form::Line,
        };
        let error = Expected {
            form,
            quiet: Quiet::Nothing,
        }
        .error(text);
        self.mailbox
            .reply_now(RequestRecord::new(u16::MAX), |out| out.extend_from_slice(&error));
    }

    /// Parses and handles the request at the start of `bytes`.
    pub fn step(&mut self, bytes: &[u8]) -> Result<Step, End> {
        match bytes.first() {
            Some(&binary::REQUEST) => self.binary(bytes),
            _ => self.text(bytes),
        }
    }
}

/// The command names in metrics. All other commands count as the last one.
pub const COUNTED: &[&str] = &[
    "get",
    "gets",
    "gat",
    "gats",
    "set",
    "add",
    "replace",
    "append",
    "prepend",
    "cas",
    "delete",
    "incr",
    "decr",
    "touch",
    "mg",
    "ms",
    "md",
    "ma",
    "me",
    "flush_all",
    "stats",
    "other",
];

fn counter(name: &[u8]) -> u16 {
    let found = COUNTED.iter().position(|known| known.as_bytes() == name);
    found.unwrap_or(COUNTED.len() - 1) as u16
}
