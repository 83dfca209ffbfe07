//! What both paths must do.

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Signal, getrlimit};

use super::events::{EventSet, Events};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Each thread ends after its first event, so every later event must wake another one.
#[test]
fn every_event_wakes_one_of_the_waiting_threads() {
    for _ in 0..100 {
        let (set, (sender, woken)) = (Arc::new(EventSet::new().unwrap()), mpsc::channel());
        for _ in 0..4 {
            let (set, sender) = (set.clone(), sender.clone());
            thread::spawn(move || {
                let mut events = Events::default();
                while events.tokens().count() == 0 {
                    set.wait(&mut events, true);
                }
                sender.send(Vec::from_iter(events.tokens())).unwrap();
            });
        }
        let must_report = |token| assert_eq!(woken.recv_timeout(TIMEOUT), Ok(vec![token]));
        let (mut near, far) = UnixStream::pair().unwrap();
        set.add(far.as_fd(), FIRST_SOCKET).unwrap();
        near.write_all(&[1]).unwrap();
        must_report(FIRST_SOCKET);
        set.ring();
        must_report(BELL);
        let (delay, started) = (Duration::from_micros(500), Instant::now());
        set.set_alarm(Some(delay));
        must_report(ALARM);
        assert!(started.elapsed() >= delay);
        set.rearm(far.as_fd(), FIRST_SOCKET).unwrap();
        must_report(FIRST_SOCKET);
    }
}

#[test]
fn a_socket_closes_while_a_thread_waits_for_it() {
    let (set, (mut near, far)) = (EventSet::new().unwrap(), UnixStream::pair().unwrap());
    near.set_read_timeout(Some(TIMEOUT)).unwrap();
    set.add(far.as_fd(), FIRST_SOCKET).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| set.wait(&mut Events::default(), true));
        // The result must be the same if the thread is slower than this.
        thread::sleep(Duration::from_millis(20));
        set.forget(FIRST_SOCKET);
        drop(far);
        let read = near.read(&mut [0]);
        set.ring();
        assert_eq!(read.unwrap(), 0);
    });
}

#[test]
fn the_list_has_a_child_with_its_group_and_a_constant_start() {
    let mut child = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
    let id = child.id() as i32;
    let [first, second] = [(); 2].map(|()| process::list().unwrap().into_iter().find(|process| process.id == id));
    child.kill().unwrap();
    child.wait().unwrap();
    let first = first.unwrap();
    assert_eq!((first.parent, first.group), (std::process::id() as i32, id));
    assert!(first.state != 'Z' && !first.started.is_empty(), "{first:?}");
    assert_eq!(first.started, second.unwrap().started);
}

#[test]
fn the_descriptor_limit_never_falls() {
    let before = getrlimit(Resource::Nofile);
    process::raise_descriptor_limit().unwrap();
    let least = before.current.max(before.maximum.map(|maximum| maximum.min(10_240)));
    assert!(getrlimit(Resource::Nofile).current >= least);
}

#[test]
fn the_host_name_is_that_of_uname() {
    let output = Command::new("uname").arg("-n").output().unwrap();
    assert_eq!(host_name(), String::from_utf8_lossy(&output.stdout).trim());
}

/// Rust's runtime ignores SIGPIPE, and handles SIGSEGV.
#[test]
fn only_an_ignored_signal_is_reported() {
    assert_eq!([Signal::PIPE, Signal::SEGV].map(is_ignored), [true, false]);
}
