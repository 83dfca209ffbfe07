//! The text protocol with its meta commands.

use super::frame::{self, Command, Kind, Meta, Text, is_key};
use super::scan::{Expected, Form, Quiet};
use super::{NO_MS, Session, stats};
use crate::conn::Pending;
use crate::join::{Join, JoinKind};
use crate::meter::Tally;
use crate::net::Step;
use crate::pool::TEXT;
use crate::session::{End, is_http};

/// The reply to `get` and its like.
const ITEMS: Expected = Expected {
    form: Form::Items,
    quiet: Quiet::Nothing,
};

fn first_word(line: &[u8]) -> Option<&[u8]> {
    line.split(|byte| *byte == b' ').next()
}

impl Session {
    pub(super) fn text(&mut self, bytes: &[u8]) -> Result<Step, End> {
        if self.view.store.is_none()
            && let Some((key, line)) = frame::lone_get(bytes)
        {
            self.searched = 0;
            self.get_one(key, line);
            return Ok(Step::Took(line.len()));
        }
        let bytes_max = self.view.config.request_max.as_usize();
        // A long line arrives in many reads. Searching it from the start each time would take quadratic time.
        let unsearched = bytes.get(std::mem::take(&mut self.searched)..).unwrap_or_default();
        if bytes.len() < frame::line_max(bytes, bytes_max) && memchr::memchr(b'\n', unsearched).is_none() {
            self.searched = bytes.len();
            return Ok(Step::More(bytes.len() + 1));
        }
        match frame::text(bytes, bytes_max) {
            Text::More(wanted) => Ok(Step::More(wanted)),
            Text::Command(command) => self.command(&command).map(|()| Step::Took(command.len)),
            Text::Wrong(_, len) if first_word(bytes.get(..len).unwrap_or_default()).is_some_and(is_http) => Err(End::Quit),
            Text::Wrong(answer, len) => {
                self.line(answer);
                Ok(Step::Took(len))
            }
            Text::Lost(answer) => {
                self.line(answer);
                Err(End::Malformed)
            }
        }
    }

    fn command(&mut self, command: &Command<'_>) -> Result<(), End> {
        let (words, block) = (&command.words, command.block);
        match command.kind {
            Kind::Get(first) => self.get(words, first),
            Kind::Meta | Kind::MetaStore => self.meta(command),
            Kind::Local => return self.local(words),
            Kind::Plain | Kind::Store(_) => self.single(words, block),
        }
        Ok(())
    }

    pub(crate) fn line(&self, text: &str) {
        self.mailbox.say(Tally::new(u16::MAX), |out| {
            out.extend_from_slice(text.as_bytes());
            out.extend_from_slice(b"\r\n");
        });
    }

    pub(super) fn tally(&self, name: &[u8], key: &[u8]) -> Tally {
        self.pool.meter.touch(key);
        Tally::new(super::counter(name)).with_key(key)
    }

    /// A command with one key and one line in reply.
    fn single(&mut self, words: &[&[u8]], block: &[u8]) {
        let is_silent = words.last() == Some(&&b"noreply"[..]);
        let words = if is_silent {
            words.get(..words.len() - 1).unwrap_or_default()
        } else {
            words
        };
        // The second word is the key, whatever it is.
        if words.len() > 2 && asks_twice(words) {
            return;
        }
        let Some(key) = words.get(1).filter(|key| is_key(key)) else {
            if !is_silent {
                self.line("CLIENT_ERROR bad command line format");
            }
            return;
        };
        let expected = Expected {
            form: Form::Line,
            quiet: if is_silent { Quiet::Everything } else { Quiet::Nothing },
        };
        self.send(words, key, block, expected);
    }

    fn send(&mut self, words: &[&[u8]], key: &[u8], block: &[u8], expected: Expected) {
        let mut request = Vec::with_capacity(block.len() + 64);
        join(&mut request, words);
        request.extend_from_slice(block);
        let tally = self.tally(words.first().copied().unwrap_or_default(), key);
        self.pool.meter.weigh(key, request.len());
        if self.view.store.is_some() {
            return self.ask_store(words, key, block, expected, tally);
        }
        let index = self.pool.find(&self.view, key);
        let number = self.mailbox.expect(tally);
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.expected = expected;
        let node = self.view.nodes.get(usize::from(index));
        if let Some(node) = node.filter(|node| expected.form == Form::MetaStore && node.lacks_ms.get()) {
            // It may be newer when it answers again: each connection asks anew.
            let _asked = node.shared(&self.pool, TEXT, self.mailbox.id);
            return pending.fail(&format!("ERR server {} failed: {NO_MS}", node.addr));
        }
        self.pool.send(node, TEXT, self.mailbox.id, &request, pending);
    }

    /// `line` asks for `key` alone.
    fn get_one(&self, key: &[u8], line: &[u8]) {
        let node = self.view.nodes.get(usize::from(self.pool.find(&self.view, key)));
        let number = self.mailbox.expect_with(|| self.tally(b"get", key));
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.expected = ITEMS;
        match node.and_then(|node| node.shared(&self.pool, TEXT, self.mailbox.id)) {
            Some(conn) => conn.send_get(key, pending),
            None => self.pool.send(node, TEXT, self.mailbox.id, line, pending),
        }
    }

    /// Keys are split by server, and the items are joined. The keys of a server that fails are misses.
    fn get(&mut self, words: &[&[u8]], first: usize) {
        let keys = words.get(first..).unwrap_or_default();
        if keys.is_empty() {
            return self.line("ERROR");
        }
        if !keys.iter().all(|key| is_key(key)) {
            return self.line("CLIENT_ERROR bad command line format");
        }
        if self.view.store.is_some() {
            let tally = self.tally(
                words.first().copied().unwrap_or_default(),
                keys.first().copied().unwrap_or_default(),
            );
            return self.ask_store(words, b"", b"", ITEMS, tally);
        }
        if let [key] = keys {
            return self.send(words, key, b"", ITEMS);
        }
        let mut parts: Vec<(u16, Vec<&[u8]>)> = Vec::new();
        for key in keys {
            let index = self.pool.find(&self.view, key);
            match parts.iter_mut().find(|(known, _)| *known == index) {
                Some((_, list)) => list.push(key),
                None => parts.push((index, vec![key])),
            }
        }
        let tally = self.tally(
            words.first().copied().unwrap_or_default(),
            keys.first().copied().unwrap_or_default(),
        );
        let join_all = Join::new(JoinKind::Items, parts.len() as u16);
        let number = self.mailbox.expect_join(join_all, tally);
        for (part, (index, keys)) in parts.iter().enumerate() {
            let mut request = Vec::new();
            let mut line: Vec<&[u8]> = words.get(..first).unwrap_or_default().to_vec();
            line.extend_from_slice(keys);
            join(&mut request, &line);
            let mut pending = Pending::new(Some(&self.mailbox), number, part as u16);
            pending.expected = ITEMS;
            let node = self.view.nodes.get(usize::from(*index));
            self.pool.send(node, TEXT, self.mailbox.id, &request, pending);
        }
    }

    /// Quiet meta commands are sent without their `q`, so that every request has a reply; what the client did not want is dropped here.
    fn meta(&mut self, command: &Command<'_>) {
        let Meta { key, loud, quiet } = match frame::meta(command) {
            Ok(meta) => meta,
            Err(answer) => return self.line(answer),
        };
        let form = match command.kind {
            Kind::MetaStore => Form::MetaStore,
            _ => Form::Meta,
        };
        self.send(&loud, &key, command.block, Expected { form, quiet });
    }

    fn local(&mut self, words: &[&[u8]]) -> Result<(), End> {
        let is_silent = words.last() == Some(&&b"noreply"[..]);
        match words.first().copied().unwrap_or_default() {
            b"mn" => self.line("MN"),
            b"version" => self.line(&format!("VERSION 1.6.18-ferrite-{}", env!("CARGO_PKG_VERSION"))),
            b"verbosity" if !(2..=3).contains(&words.len()) => self.line("ERROR"),
            b"verbosity" if is_silent => {}
            b"verbosity" => self.line("OK"),
            b"quit" => return Err(End::Quit),
            b"flush_all" => self.flush_all(words, is_silent),
            b"stats" if is_silent => self.line("ERROR"),
            _ => self.stats(words, None),
        }
        Ok(())
    }

    fn flush_all(&mut self, words: &[&[u8]], is_silent: bool) {
        if !self.view.config.admin && is_silent {
            return;
        }
        if !self.view.config.admin {
            return self.line("CLIENT_ERROR flush_all runs on all servers: set admin = true in the pool's configuration");
        }
        let words = if is_silent {
            words.get(..words.len() - 1).unwrap_or_default()
        } else {
            words
        };
        if asks_twice(words) {
            return;
        }
        let quiet = if is_silent { Quiet::Everything } else { Quiet::Nothing };
        if self.view.store.is_some() {
            if words.get(1).is_some_and(|delay| delay.iter().any(|byte| *byte != b'0')) {
                if !is_silent {
                    self.line(&format!("CLIENT_ERROR {}", super::NO_DELAY));
                }
                return;
            }
            let expected = Expected { form: Form::Line, quiet };
            return self.clear_store(expected, Tally::new(super::counter(b"flush_all")));
        }
        let mut request = Vec::new();
        join(&mut request, words);
        if is_silent {
            // Nothing is joined where nothing is wanted.
            for node in &self.view.nodes {
                let number = self.mailbox.expect(Tally::new(super::counter(b"flush_all")));
                let mut pending = Pending::new(Some(&self.mailbox), number, 0);
                pending.expected = Expected { form: Form::Line, quiet };
                self.pool.send(Some(node), TEXT, self.mailbox.id, &request, pending);
            }
            return;
        }
        self.fan_out(words, Form::Line, JoinKind::Line);
    }

    /// Sends a line to every server; the answers, of this form, become one.
    fn fan_out(&self, words: &[&[u8]], form: Form, kind: JoinKind) {
        let mut request = Vec::new();
        join(&mut request, words);
        let nodes = &self.view.nodes;
        let tally = Tally::new(super::counter(words.first().copied().unwrap_or_default()));
        let number = self.mailbox.expect_join(Join::new(kind, nodes.len() as u16), tally);
        for (part, node) in nodes.iter().enumerate() {
            let mut pending = Pending::new(Some(&self.mailbox), number, part as u16);
            pending.expected.form = form;
            if form == Form::Stats && self.view.topology.is_out(&node.addr) {
                // Its figures are not worth a wait.
                pending.fail(&node.down_text());
            } else {
                self.pool.send(Some(node), TEXT, self.mailbox.id, &request, pending);
            }
        }
    }

    /// The proxy's own figures; in admin mode those of all servers, added up. To `stats` with further words their answers follow one another.
    /// `opaque`: of a request in binary.
    pub(super) fn stats(&self, words: &[&[u8]], opaque: Option<u32>) {
        if !self.view.config.admin || self.view.store.is_some() {
            let own = stats::answer(&stats::own(&self.pool, &self.view), opaque);
            let tally = Tally::new(super::counter(b"stats"));
            return self.mailbox.say(tally, |out| out.extend_from_slice(&own));
        }
        match words.get(1).copied() {
            None => self.fan_out(words, Form::Stats, JoinKind::Stats(opaque)),
            Some(b"reset") => self.fan_out(words, Form::Line, JoinKind::Line),
            Some(_) => self.fan_out(words, Form::Stats, JoinKind::StatsLists),
        }
    }
}

/// Whether `noreply` is left at the end, where one was taken off already: a server would obey it, and the reply that is waited for never comes.
fn asks_twice(words: &[&[u8]]) -> bool {
    words.len() > 1 && words.last() == Some(&&b"noreply"[..])
}

/// A line of words.
pub(super) fn join(out: &mut Vec<u8>, words: &[&[u8]]) {
    for (at, word) in words.iter().enumerate() {
        if at > 0 {
            out.push(b' ');
        }
        out.extend_from_slice(word);
    }
    out.extend_from_slice(b"\r\n");
}
