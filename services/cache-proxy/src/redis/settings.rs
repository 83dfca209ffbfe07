//! `CONFIG`, `ROLE` and `WAIT` on a Ferrite pool, which presents itself as a primary without replicas.

use std::rc::Rc;

use bytes::Bytes;
use redis_model::Reply;

use super::{Flow, Request, Session};
use crate::ferrite::{KEYSPACE_EVENTS, Store, Work};
use crate::meter::RequestRecord;

/// The settings that libraries check, with the values that describe a Ferrite pool.
const FIXED: [(&str, &str); 5] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("save", ""),
];

impl Session {
    pub(super) fn server_command(&self, store: &Rc<Store>, request: Request<'_>, name: &str, record: RequestRecord) -> Flow {
        let reply = match name {
            "config|get" => return self.get_config(store, request, record),
            "config|set" if request.args.len() == 4 && request.is(2, KEYSPACE_EVENTS) => {
                return self.enqueue(store, Work::SetKeyspaceEvents(Bytes::copy_from_slice(request.arg(3))), record);
            }
            "config|set" => Reply::error(format!(
                "ERR CONFIG SET on a Ferrite pool accepts only {KEYSPACE_EVENTS}: set other options in the proxy's configuration"
            )),
            "role" => Reply::Array(vec![Reply::bulk("master"), Reply::Integer(0), Reply::Array(Vec::new())]),
            "wait" if (1..3).all(|at| redis_model::parse_integer(request.arg(at)).is_some()) => Reply::Integer(0),
            _ => Reply::error("ERR value is not an integer or out of range"),
        };
        self.reply_now(record, |out| reply.encode(self.protocol(), out))
    }

    fn get_config(&self, store: &Rc<Store>, request: Request<'_>, record: RequestRecord) -> Flow {
        let own = [
            ("databases", self.databases().to_string()),
            ("timeout", self.view.config.timeout_client.0.as_secs().to_string()),
        ];
        let settings = FIXED.map(|(name, value)| (name, value.to_owned())).into_iter().chain(own);
        let patterns: Vec<_> = (2..request.args.len())
            .map(|at| request.arg(at).to_ascii_lowercase())
            .collect();
        let is_asked = |name: &str| {
            patterns
                .iter()
                .any(|pattern| redis_model::glob_matches(pattern, name.as_bytes()))
        };
        let asked = settings.filter(|(name, _)| is_asked(name));
        let others: Vec<_> = asked.map(|(name, value)| (Reply::bulk(name), Reply::bulk(value))).collect();
        let protocol = self.protocol();
        if is_asked(KEYSPACE_EVENTS) {
            return self.enqueue(store, Work::GetKeyspaceEvents { others, protocol }, record);
        }
        self.reply_now(record, |out| Reply::Map(others).encode(protocol, out))
    }
}
