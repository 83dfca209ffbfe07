//! Concurrent transactions and scripts through several proxies, checked by the `history` crate.

use base::MonoTime;
use history::check::{bank, lists, skew};
use history::{History, Kind, Op, Read, Record, Txn, Write};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::rig::{Rig, concurrently};
use crate::harness::*;
use cache_proxy::resp::reply::Value;

const CLIENTS: usize = 6;
const ROUNDS: usize = 40;
/// The second letter of a key selects its checker. The keys of each kind are in both regions.
const ACCOUNTS: [&str; 4] = ["am", "bm", "ym", "zm"];
const LISTS: [&str; 3] = ["at", "bt", "zt"];

/// Moves an amount if the source has it. It declares no keys, and returns what it read and wrote.
const TRANSFER: &str = "
    local old = redis.call('mget', ARGV[1], ARGV[2])
    local function balance(value) return value and tonumber(value:match('%d+')) or 10 end
    local from, to = balance(old[1]) - ARGV[3], balance(old[2]) + ARGV[3]
    if from < 0 then return {old, {}} end
    local new = {from .. ' from' .. ARGV[4], to .. ' to' .. ARGV[4]}
    redis.call('mset', ARGV[1], new[1], ARGV[2], new[2])
    return {old, new}";
/// Takes the first key if neither is taken. Snapshot isolation would let two scripts take one key each.
const TAKE: &str = "
    local old = redis.call('mget', KEYS[1], KEYS[2])
    if old[1] or old[2] then return {old, {}} end
    redis.call('set', KEYS[1], ARGV[1])
    return {old, {ARGV[1]}}";

struct Worker {
    client: Client,
    rng: SmallRng,
    process: u64,
    records: Vec<Record>,
}

fn text(value: &Value) -> Option<String> {
    value.text().map(str::to_owned)
}

/// Pairs keys with the values that were read and written.
fn txn(keys: &[&str], read: Vec<Option<String>>, written: Vec<Option<String>>) -> Txn {
    let keys = || keys.iter().map(|key| (*key).to_owned());
    Txn {
        reads: keys().zip(read).map(|(key, value)| Read { key, value, ts: None }).collect(),
        writes: keys().zip(written).map(|(key, value)| Write { key, value }).collect(),
        ..Txn::default()
    }
}

impl Worker {
    /// Sends a pipeline and returns its last reply. No fault is injected, so an error reply, such as a conflict, fails the test.
    fn call(&mut self, commands: &[&[&str]]) -> Value {
        let mut bytes = Vec::new();
        for command in commands {
            cache_proxy::resp::write::request(&mut bytes, &Vec::from_iter(command.iter().map(|arg| arg.as_bytes())));
        }
        self.client.send(&bytes);
        let mut last = Value::Null;
        for command in commands {
            last = Value::read(&self.client.reply().expect("a reply")).expect("is well-formed");
            assert!(!matches!(last, Value::Error(_)), "{command:?}: {last:?}");
        }
        last
    }

    fn record(&mut self, kind: Kind, txn: Txn) {
        self.records.push(Record {
            process: self.process,
            kind,
            time_ns: MonoTime::now().0,
            node: String::new(),
            op: Op::Txn(txn),
            reason: String::new(),
        });
    }

    /// Records an operation on `keys`, which returns whether it took effect.
    fn operation(&mut self, keys: &[&str], run: impl FnOnce(&mut Worker) -> (bool, Txn)) {
        self.record(Kind::Invoke, txn(keys, vec![None; keys.len()], Vec::new()));
        let (is_applied, txn) = run(self);
        self.record(if is_applied { Kind::Ok } else { Kind::Fail }, txn);
    }

    fn script(&mut self, keys: &[&str], command: &[&str]) {
        self.operation(keys, |worker| {
            let reply = worker.call(&[command]);
            let [read, written] = [0, 1].map(|at| reply.list()[at].list().iter().map(text).collect());
            (true, txn(keys, read, written))
        });
    }

    /// Watches and reads two keys, and writes what `decide` returns to the first of them, or to both.
    fn watched(&mut self, keys: [&str; 2], decide: impl FnOnce(&[Option<String>]) -> Vec<String>) {
        self.operation(&keys, |worker| {
            let read = worker.call(&[&["WATCH", keys[0], keys[1]], &["MGET", keys[0], keys[1]]]);
            let read: Vec<_> = read.list().iter().map(text).collect();
            let written = decide(&read);
            let sets: Vec<[&str; 3]> = keys.iter().zip(&written).map(|(key, value)| ["SET", key, value]).collect();
            let commands = [&["MULTI"][..]]
                .into_iter()
                .chain(sets.iter().map(|set| &set[..]))
                .chain([&["EXEC"][..]]);
            let is_applied = worker.call(&Vec::from_iter(commands)) != Value::Null;
            (is_applied, txn(&keys, read, written.into_iter().map(Some).collect()))
        });
    }

    fn pick<const N: usize>(&mut self, keys: [&'static str; N]) -> [&'static str; 2] {
        let first = self.rng.random_range(0..N);
        [keys[first], keys[(first + self.rng.random_range(1..N)) % N]]
    }

    fn round(&mut self, round: usize) {
        let (unique, uses_script) = (format!("{}.{round}", self.process), self.rng.random::<bool>());
        let (accounts, amount) = (self.pick(ACCOUNTS), self.rng.random_range(1..6i64));
        let mark = format!("taken{unique}");
        let [first, last] = ["a", "z"].map(|letter| format!("{letter}x{round}"));
        let slots = if self.process.is_multiple_of(2) {
            [&first[..], &last]
        } else {
            [&last[..], &first]
        };
        if uses_script {
            self.script(&slots, &["EVAL", TAKE, "2", slots[0], slots[1], &mark]);
            self.script(
                &accounts,
                &["EVAL", TRANSFER, "0", accounts[0], accounts[1], &amount.to_string(), &unique],
            );
        } else {
            self.watched(slots, |old| Vec::from_iter(old.iter().all(Option::is_none).then_some(mark)));
            self.watched(accounts, |old| {
                let [from, to] = [0, 1].map(|at| bank::balance(old[at].as_deref()).expect("is a balance"));
                let new = [
                    format!("{} from{unique}", from - amount),
                    format!("{} to{unique}", to + amount),
                ];
                if from >= amount { new.into() } else { Vec::new() }
            });
        }
        self.audit();

        // The transaction reads two lists, and appends to the first.
        let keys = self.pick(LISTS);
        self.operation(&keys, |worker| {
            let [first, second] = keys.map(|key| ["LRANGE", key, "0", "-1"]);
            let reply = worker.call(&[&["MULTI"], &first, &second, &["RPUSH", keys[0], &unique], &["EXEC"]]);
            let [mut appended, other] = [0, 1].map(|at| Vec::from_iter(reply.list()[at].list().iter().filter_map(text)));
            let joined = |elements: &[String]| (!elements.is_empty()).then(|| elements.join(","));
            let read = vec![joined(&appended), joined(&other)];
            appended.push(unique.clone());
            (true, txn(&keys, read, vec![joined(&appended)]))
        });
    }

    fn audit(&mut self) {
        self.operation(&ACCOUNTS, |worker| {
            let [a, b, c, d] = ACCOUNTS.map(|key| ["GET", key]);
            let reply = worker.call(&[&["MULTI"], &a, &b, &c, &d, &["EXEC"]]);
            (true, txn(&ACCOUNTS, reply.list().iter().map(text).collect(), Vec::new()))
        });
    }
}

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn transfers_through_three_proxies_are_serializable() {
    let rig = Rig::start();
    let proxies = [rig.proxy(), rig.proxy(), rig.proxy()];
    let mut records = concurrently(CLIENTS, |index| {
        let mut worker = Worker {
            client: proxies[index % proxies.len()].client(),
            rng: SmallRng::seed_from_u64(index as u64),
            process: index as u64,
            records: Vec::new(),
        };
        (0..ROUNDS).for_each(|round| worker.round(round));
        worker.records
    });
    records.sort_by_key(|record| record.time_ns);
    let has_transferred = |record: &&Record| {
        let is_transfer = |txn: &Txn| txn.writes.len() == 2;
        record.kind == Kind::Ok && matches!(&record.op, Op::Txn(txn) if is_transfer(txn))
    };
    assert!(records.iter().filter(has_transferred).count() > 0);
    let mut history = History::new();
    records.into_iter().for_each(|record| history.push(record));
    let operations = history.operations().expect("follows the rules");
    bank::check(&operations, ACCOUNTS.len()).expect("keeps the total");
    skew::check(&operations).expect("has no write skew");
    lists::check(&operations).expect("has no cycle");
}
