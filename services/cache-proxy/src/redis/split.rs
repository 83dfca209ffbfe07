//! Splits requests such as `MGET`, `MSET` and `DEL` across servers. The parts are written directly into the connections' buffers.

use std::rc::Rc;

use super::Request;
use crate::command::{Command, Handling};
use crate::conn::{ConnSettings, Pending};
use crate::join::{Join, JoinKind};
use crate::mailbox::Mailbox;
use crate::meter::RequestRecord;
use crate::pool::{Pool, View};
use crate::resp::write;
use crate::topology::NO_NODE;

/// Buffers for grouping keys, reused between requests.
#[derive(Default)]
pub struct Splitter {
    /// For each group (server or slot), 1 + its index in `parts`, or 0 if it has no keys.
    part_of_group: Vec<u16>,
    parts: Vec<Part>,
    /// For each key, the index of its part.
    order: Vec<u16>,
    /// The keys, sorted by part and then in request order.
    sorted: Vec<u32>,
}

struct Part {
    group: u16,
    node: u16,
    count: u32,
    /// Where its keys begin in `sorted`.
    start: u32,
}

impl Splitter {
    /// Groups the keys of a request. Returns false if a key has no server.
    fn group(&mut self, pool: &Pool, view: &View, request: Request<'_>, keys: &[u32]) -> bool {
        for part in self.parts.drain(..) {
            if let Some(entry) = self.part_of_group.get_mut(usize::from(part.group)) {
                *entry = 0;
            }
        }
        self.order.clear();
        for at in keys {
            let key = request.arg(*at as usize);
            let node = pool.find(view, key);
            if node == NO_NODE {
                return false;
            }
            let group = view.topology.group(key, node);
            if self.part_of_group.len() <= usize::from(group) {
                self.part_of_group.resize(usize::from(group) + 1, 0);
            }
            let Some(entry) = self.part_of_group.get_mut(usize::from(group)) else {
                return false;
            };
            if *entry == 0 {
                self.parts.push(Part {
                    group,
                    node,
                    count: 0,
                    start: 0,
                });
                *entry = self.parts.len() as u16;
            }
            let part = *entry - 1;
            self.order.push(part);
            if let Some(part) = self.parts.get_mut(usize::from(part)) {
                part.count += 1;
            }
        }
        true
    }

    /// Sorts the keys by part, keeping their order.
    fn sort(&mut self) {
        let mut start = 0;
        for part in &mut self.parts {
            part.start = start;
            start += part.count;
            part.count = 0;
        }
        self.sorted.clear();
        self.sorted.resize(self.order.len(), 0);
        for (key, part) in self.order.iter().enumerate() {
            if let Some(part) = self.parts.get_mut(usize::from(*part))
                && let Some(entry) = self.sorted.get_mut((part.start + part.count) as usize)
            {
                *entry = key as u32;
                part.count += 1;
            }
        }
    }

    fn shrink(&mut self) {
        if self.order.capacity() > 4096 {
            self.order = Vec::new();
            self.sorted = Vec::new();
        }
    }
}

/// Splits `request` and sends its parts. If one server owns all keys, it sends nothing and returns that server's index.
pub(super) fn send(
    pool: &Rc<Pool>,
    view: &View,
    request: Request<'_>,
    command: &Command,
    keys: &[u32],
    settings: ConnSettings,
    to: Option<(&Rc<Mailbox>, RequestRecord)>,
) -> Option<u16> {
    let mut splitter = pool.splitter.borrow_mut();
    if !splitter.group(pool, view, request, keys) {
        if let Some((mailbox, record)) = to {
            mailbox.reply_now(record, |out| {
                write::error(out, "ERR no server is available for a key of the request")
            });
        }
        return None;
    }
    if let [only] = splitter.parts.as_slice() {
        return Some(only.node);
    }
    splitter.sort();
    let kind = match command.handling {
        Handling::SplitList => JoinKind::List {
            order: splitter.order.clone(),
        },
        Handling::SplitOk => JoinKind::Ok,
        _ => JoinKind::Sum,
    };
    let count = splitter.parts.len() as u16;
    let number = to.map_or(0, |(mailbox, record)| mailbox.expect_join(Join::new(kind, count), record));
    let step = command.split_step();
    let lane = to.map_or(0, |(mailbox, _)| mailbox.id);
    let is_cluster = view.topology.is_cluster();
    for (at, part) in splitter.parts.iter().enumerate() {
        let mut pending = Pending::new(to.map(|(mailbox, _)| mailbox), number, at as u16);
        pending.is_read = command.is_readonly() && !settings.is_tracked;
        let chosen = splitter
            .sorted
            .get(part.start as usize..(part.start + part.count) as usize)
            .unwrap_or_default();
        let write_part = |out: &mut Vec<u8>| {
            write::array(out, 1 + chosen.len() * step);
            write::bulk(out, command.name.as_bytes());
            for key in chosen {
                let first = keys.get(*key as usize).copied().unwrap_or_default() as usize;
                for arg in request.args.iter().skip(first).take(step) {
                    out.extend_from_slice(arg.raw(request.bytes));
                }
            }
        };
        let node = pool.pick(view, part.node, pending.is_read);
        if is_cluster {
            let mut bytes = Vec::new();
            write_part(&mut bytes);
            pool.send(node, settings, lane, &bytes, pending);
        } else {
            match node.map(|node| pool.conn(node, settings, lane)) {
                Some(Ok(conn)) => conn.send_with(|| pending, |out| out.with(write_part)),
                Some(Err(text)) => pending.fail(&text),
                None => pending.fail("ERR no server is available for a key of the request"),
            }
        }
    }
    splitter.shrink();
    None
}
