//! Runs the booking services of `examples/` as competing workers, and compares their replies with the stored data.
//!
//! A service counts a show's seats with a scan, and then writes a new key. No two customers write the same key, so a service
//! without serializable transactions oversells. Each language therefore competes against itself, and then against all others.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{Entry, TxnClient, tuple};
use futures::TryStreamExt;
use test_cluster::Playground;
use tokio::runtime::Runtime;

use crate::examples::Process;

/// Allows for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const WORKERS_PER_LANGUAGE: usize = 2;
/// The rounds in one region. As many follow in two, where a commit takes another path.
const ROUNDS: usize = 3;

/// The key and the value of each seat that is taken, and whether it expires.
type Seats = BTreeSet<(Bytes, Bytes, bool)>;

struct Worker {
    /// Also the name of its customer.
    name: String,
    /// Its standard input and output. Unlike a pipe, a socket has a read timeout.
    socket: BufReader<UnixStream>,
    process: Process,
}

/// Runs the languages and commands of `services`, and those of `http_services`, which connect to the entry port.
pub fn run(runtime: &Runtime, ferrite: &Path, services: &[(String, String)], http_services: &[(String, String)]) -> Result<()> {
    let entry_port = test_cluster::free_ports(1)[0].to_string();
    let database = Playground::start(ferrite, &["--entry-addr", &entry_port])?;
    let client = runtime.block_on(TxnClient::connect(&database.pds, Default::default()))?;
    let mut workers = Vec::new();
    for (services, endpoint) in [(services, database.pd()), (http_services, entry_port.as_str())] {
        for (language, command) in services {
            for number in 0..WORKERS_PER_LANGUAGE {
                workers.push(Worker::start(format!("{language}-{number}"), command, endpoint)?);
            }
        }
    }
    ensure!(!workers.is_empty(), "no service was given: pass --runner");

    workers.iter_mut().try_for_each(Worker::abandon_a_hold)?;
    let mut promised = Seats::new();
    for round in 0..2 * ROUNDS {
        if round == ROUNDS {
            let boundary = client.border(tuple::pack(("show",)));
            runtime.block_on(client.pd().split_regions(vec![boundary]))?;
        }
        for language in workers.chunks_mut(WORKERS_PER_LANGUAGE) {
            let show = format!("{}-round-{round}", language[0].name);
            promised.extend(compete(language, &show, 1)?);
        }
        promised.extend(compete(&mut workers, &format!("round-{round}"), 2)?);
    }
    workers.iter_mut().try_for_each(Worker::wait_for_expiry)?;

    let stored = runtime.block_on(stored_seats(&client))?;
    let (missing, surplus) = (&promised - &stored, &stored - &promised);
    ensure!(
        stored == promised,
        "the data lacks {missing:?}, and should not have {surplus:?}"
    );
    println!("{} workers took {} seats, and oversold no show", workers.len(), stored.len());
    workers.into_iter().try_for_each(Worker::stop)
}

/// Lets all `workers` create a show at once, and then hold a seat at once. Returns the seats that their replies have promised.
fn compete(workers: &mut [Worker], show: &str, seats: usize) -> Result<Seats> {
    let creators = race(workers, |_| format!("create {show} {seats}"), ["created", "exists"])?;
    ensure!(creators.len() == 1, "{show} was created by {creators:?}");
    let holders = race(workers, |name| format!("hold {show} {name} 3600"), ["held", "sold out"])?;
    ensure!(holders.len() == seats, "{show} has {seats} seats, which went to {holders:?}");

    // Only the first customer confirms.
    let (mut promised, mut list) = (Seats::new(), Vec::new());
    for (at, name) in holders.iter().enumerate() {
        let state = if at == 0 { "booked" } else { "held" };
        if at == 0 {
            workers[0].check(&format!("confirm {show} {name}"), state)?;
        }
        workers[1].check(&format!("hold {show} {name} 3600"), state)?;
        promised.insert((tuple::pack(("seat", show, name.as_str())), Bytes::from(state), at > 0));
        list.push(format!("{name}={state}"));
    }
    for worker in workers {
        worker.check(&format!("list {show}"), &list.join(" "))?;
    }
    Ok(promised)
}

/// Sends all requests before it reads any reply. Returns the names of the workers that replied `won`.
fn race(workers: &mut [Worker], request: impl Fn(&str) -> String, [won, lost]: [&str; 2]) -> Result<BTreeSet<String>> {
    for worker in workers.iter() {
        worker.send(&request(&worker.name))?;
    }
    let mut winners = BTreeSet::new();
    for worker in workers {
        let reply = worker.reply()?;
        if reply == won {
            winners.insert(worker.name.clone());
        } else {
            ensure!(
                reply == lost,
                "{} replied {reply:?}: expected {won:?} or {lost:?}",
                worker.name
            );
        }
    }
    Ok(winners)
}

async fn stored_seats(client: &TxnClient) -> Result<Seats> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let entries = snapshot.scan_entries(tuple::range(("seat",)), Default::default());
    let seats = entries.map_ok(|entry: Entry| (entry.key, entry.value, entry.expires_at.is_some()));
    Ok(seats.try_collect().await?)
}

impl Worker {
    /// Starts `command`, which is split at spaces.
    fn start(name: String, command: &str, endpoint: &str) -> Result<Worker> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(TIMEOUT))?;
        let theirs = OwnedFd::from(theirs);
        let mut words = command.split_whitespace();
        let mut program = Command::new(words.next().with_context(|| format!("the command of {name} is empty"))?);
        program.args(words).arg(endpoint).stdin(theirs.try_clone()?).stdout(theirs);
        let process = Process(program.spawn().with_context(|| format!("start {command}"))?);
        let socket = BufReader::new(ours);
        Ok(Worker { name, socket, process })
    }

    /// Sends bad requests, and then holds the seat of this worker's own show for a second.
    fn abandon_a_hold(&mut self) -> Result<()> {
        let show = self.name.clone();
        self.check("hold", "bad request")?;
        self.check("sing along", "bad request")?;
        self.check(&format!("hold {show} ann 1"), "no such show")?;
        self.check(&format!("create {show} 1"), "created")?;
        self.check(&format!("hold {show} ann 1"), "held")
    }

    fn wait_for_expiry(&mut self) -> Result<()> {
        let (show, deadline) = (self.name.clone(), MonoTime::now() + TIMEOUT);
        loop {
            self.send(&format!("list {show}"))?;
            if self.reply()?.is_empty() {
                return self.check(&format!("confirm {show} ann"), "no hold");
            }
            ensure!(MonoTime::now() < deadline, "the hold of {show} has not expired");
            std::thread::park_timeout(Duration::from_millis(100));
        }
    }

    fn check(&mut self, request: &str, expected: &str) -> Result<()> {
        self.send(request)?;
        let reply = self.reply()?;
        ensure!(
            reply == expected,
            "{} replied {reply:?} to {request:?}: expected {expected:?}",
            self.name
        );
        Ok(())
    }

    fn send(&self, request: &str) -> Result<()> {
        writeln!(self.socket.get_ref(), "{request}").with_context(|| format!("send {request:?} to {}", self.name))
    }

    fn reply(&mut self) -> Result<String> {
        let mut line = String::new();
        let read = self.socket.read_line(&mut line);
        read.with_context(|| format!("wait up to {TIMEOUT:?} for the reply of {}", self.name))?;
        ensure!(line.pop() == Some('\n'), "{} has ended without a reply", self.name);
        Ok(line)
    }

    /// Ends the worker's input, and fails unless it then exits successfully.
    fn stop(mut self) -> Result<()> {
        self.socket.get_ref().shutdown(Shutdown::Write)?;
        let status = self.process.wait(TIMEOUT)?;
        let status = status.with_context(|| format!("{} continues after the end of its input", self.name))?;
        ensure!(status.success(), "{} ended with {status}", self.name);
        Ok(())
    }
}
