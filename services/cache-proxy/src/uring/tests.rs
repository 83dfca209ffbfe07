//! Sockets by io_uring against plain ones.

use std::future::poll_fn;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream as Peer};

use super::buffers::COUNT;
use super::*;
use crate::net::{Patience, Socket as Wire, Stream};
use crate::spare::READ_SIZE as BUFFER;

/// Bytes of all buffers of a ring.
const BUFFERS: usize = BUFFER * COUNT as usize;

/// Runs `test` on a thread with a ring. Where the system forbids io_uring there is nothing to test.
fn on_ring<F: Future<Output = ()>>(test: impl FnOnce() -> F + Send + 'static) {
    if let Err(error) = probe() {
        return eprintln!("not tested, no io_uring here: {error}");
    }
    let thread = base::thread::spawn("peer", move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.on_thread_park(before_wait).on_thread_unpark(after_wait);
        let runtime = builder.enable_all().build_local(Default::default()).expect("starts");
        runtime.block_on(async {
            open().expect("has a ring");
            test().await;
        });
    });
    thread.join().expect("passes");
}

async fn pair(listener: &TcpListener) -> (UringStream, Peer) {
    let addr = listener.local_addr().expect("listens");
    let stream = TcpStream::connect(addr).await.expect("connects");
    let (peer, _) = listener.accept().expect("accepts");
    let Ok(Wire::Uring(stream)) = Wire::new(Stream::Tcp(stream)) else {
        panic!("the thread has a ring")
    };
    (stream, peer)
}

async fn read(stream: &mut UringStream) -> Vec<u8> {
    poll_fn(|cx| stream.poll_read(cx)).await.expect("reads").show(<[u8]>::to_vec)
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 7 + at / 251) as u8).collect()
}

#[test]
fn bytes_of_any_number_come_and_go_in_order() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        for len in [1, BUFFER - 1, BUFFER, BUFFER + 1, 3_000_000] {
            let (stream, mut peer) = pair(&listener).await;
            let echo = base::thread::spawn("peer", move || {
                let mut got = vec![0; len];
                peer.read_exact(&mut got).expect("reads");
                peer.write_all(&got).expect("writes");
            });
            let mut out = Out::default();
            out.push(&pattern(len));
            let mut socket = Wire::Uring(stream);
            while !out.is_empty() {
                poll_fn(|cx| socket.poll_write(cx, &mut out)).await.expect("writes");
            }
            let Wire::Uring(mut stream) = socket else {
                panic!("it was one")
            };
            let mut got = Vec::new();
            while got.len() < len {
                let came = read(&mut stream).await;
                assert!(!came.is_empty(), "ended after {} of {len}", got.len());
                got.extend_from_slice(&came);
            }
            assert!(got == pattern(len), "{len} bytes came back changed");
            echo.join().expect("echoes");
            assert!(read(&mut stream).await.is_empty(), "it ends");
        }
    });
}

#[test]
fn more_sockets_than_buffers_lose_nothing() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let mut pairs = Vec::new();
        for _ in 0..300 {
            pairs.push(pair(&listener).await);
        }
        // All wait, but nobody takes what comes before it has left the ring's buffers.
        for (stream, _) in &mut pairs {
            let polled = poll_fn(|cx| Poll::Ready(stream.poll_read(cx))).await;
            assert!(polled.is_pending());
        }
        for (number, (_, peer)) in pairs.iter_mut().enumerate() {
            peer.write_all(&pattern(number + 1)).expect("writes");
        }
        for _ in 0..20 {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
        for (number, (stream, _)) in pairs.iter_mut().enumerate() {
            let mut got = Vec::new();
            while got.len() <= number {
                got.extend_from_slice(&read(stream).await);
            }
            assert_eq!(got, pattern(number + 1));
        }
    });
}

/// Those who get the buffers wake nobody here, and no timer brings another turn in time.
#[test]
fn who_found_no_buffer_is_served_though_nothing_else_happens() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let mut pairs = Vec::new();
        for _ in 0..=COUNT {
            let (mut stream, peer) = pair(&listener).await;
            let polled = stream.poll_read(&mut Context::from_waker(Waker::noop()));
            assert!(polled.is_pending());
            stream.socket.state.borrow_mut().is_awaited = false;
            pairs.push((stream, peer));
        }
        for (_, peer) in &mut pairs {
            peer.write_all(b"x").expect("writes");
        }
        let (last, _) = pairs.last_mut().expect("there are some");
        let begun = MonoTime::now();
        let came = tokio::time::timeout(Duration::from_secs(30), read(last)).await;
        assert_eq!(&*came.expect("comes"), b"x");
        assert!(MonoTime::now().since(begun) < Duration::from_secs(20), "a timer brought it");
    });
}

#[test]
fn who_reads_nothing_is_given_no_more_and_later_misses_nothing() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut stream, mut peer) = pair(&listener).await;
        let polled = poll_fn(|cx| Poll::Ready(stream.poll_read(cx))).await;
        assert!(polled.is_pending());
        let len = 20_000_000;
        let writer = base::thread::spawn("peer", move || peer.write_all(&pattern(len)).expect("writes"));
        let kept = |stream: &UringStream| stream.socket.state.borrow().incoming.kept.len();
        let ended = |stream: &UringStream| matches!(stream.socket.state.borrow().incoming.source, Source::None);
        let held_back = tokio::time::timeout(std::time::Duration::from_secs(30), async {
            while kept(&stream) == 0 || !ended(&stream) {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        });
        held_back.await.expect("the rest stays with the sender");
        assert!(kept(&stream) <= 2 * BUFFERS, "{} bytes lie in memory", kept(&stream));
        let mut got = Vec::new();
        while got.len() < len {
            got.extend_from_slice(&read(&mut stream).await);
        }
        assert!(got == pattern(len));
        writer.join().expect("writes");
    });
}

#[test]
fn what_was_written_leaves_before_the_connection_ends() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        for len in [5, 2_000_000] {
            let (stream, mut peer) = pair(&listener).await;
            let reader = base::thread::spawn("peer", move || {
                let mut got = Vec::new();
                peer.read_to_end(&mut got).expect("ends well");
                got
            });
            let mut socket = Wire::Uring(stream);
            let mut out = Out::default();
            out.push(&pattern(len));
            while !out.is_empty() {
                poll_fn(|cx| socket.poll_write(cx, &mut out)).await.expect("writes");
            }
            poll_fn(|cx| socket.poll_sent(cx)).await;
            drop(socket);
            // The reader sees the end while the loop goes on.
            while !reader.is_finished() {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            assert!(reader.join().expect("reads") == pattern(len));
        }
    });
}

/// A task that never lets the loop wait.
fn be_busy() -> tokio::task::JoinHandle<()> {
    tokio::task::spawn_local(async {
        loop {
            tick();
            tokio::task::yield_now().await;
        }
    })
}

#[test]
fn a_loop_that_never_waits_serves_its_sockets() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut stream, mut peer) = pair(&listener).await;
        let busy = be_busy();
        peer.write_all(b"x").expect("writes");
        assert_eq!(read(&mut stream).await.len(), 1);
        busy.abort();
    });
}

#[test]
fn a_loop_that_never_waits_keeps_little_for_who_reads_nothing() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut stream, mut peer) = pair(&listener).await;
        let polled = poll_fn(|cx| Poll::Ready(stream.poll_read(cx))).await;
        assert!(polled.is_pending());
        let busy = be_busy();
        peer.set_nonblocking(true).expect("takes an option");
        let mut sent = 0;
        // Little at a time: if the ring's buffers ran out, that would hold it back too.
        while let Ok(count) = peer.write(&[7; 50_000]) {
            sent += count;
            assert!(sent < 100_000_000, "nothing stays with the sender");
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        let kept = stream.socket.state.borrow().incoming.kept.len();
        assert!(kept <= 2_000_000, "{kept} bytes lie in memory");
        while sent > 0 {
            sent -= read(&mut stream).await.len();
        }
        busy.abort();
    });
}

#[test]
fn who_sends_to_nobody_is_told() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (stream, peer) = pair(&listener).await;
        drop(peer);
        let mut socket = Wire::Uring(stream);
        let ended = tokio::time::timeout(std::time::Duration::from_secs(20), async {
            loop {
                let mut out = Out::default();
                out.push(b"lost");
                if poll_fn(|cx| socket.poll_write(cx, &mut out)).await.is_err() {
                    return;
                }
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        });
        ended.await.expect("the fault shows");
    });
}

#[test]
fn what_was_written_leaves_though_nothing_else_happens() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        for len in [5, 200_000] {
            let mut pairs = Vec::new();
            for _ in 0..2 * LOAD {
                pairs.push(pair(&listener).await);
            }
            // So many at once that the thread gathers before it waits.
            for (_, peer) in &mut pairs {
                peer.write_all(b"x").expect("writes");
            }
            for (stream, _) in &mut pairs {
                let polled = poll_fn(|cx| Poll::Ready(stream.poll_read(cx))).await;
                assert!(polled.is_pending());
            }
            for (stream, _) in &mut pairs {
                assert_eq!(read(stream).await.len(), 1);
            }
            let (stream, mut peer) = pairs.pop().expect("has pairs");
            let (arrived, arrives) = tokio::sync::oneshot::channel();
            let reader = base::thread::spawn("peer", move || {
                let mut got = vec![0; len];
                peer.read_exact(&mut got).expect("reads");
                arrived.send((got, peer)).expect("is awaited");
            });
            let mut socket = Wire::Uring(stream);
            let mut out = Out::default();
            out.push(&pattern(len));
            assert!(!poll_fn(|cx| Poll::Ready(Patience::default().waits(cx, &mut socket, 1, true))).await);
            poll_fn(|cx| socket.poll_write(cx, &mut out)).await.expect("writes");
            assert!(out.is_empty() && !is_idle());
            let arrived = tokio::time::timeout(std::time::Duration::from_secs(30), arrives).await;
            let (got, _peer) = arrived.expect("arrives").expect("reads");
            assert!(got == pattern(len));
            while !is_idle() {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            reader.join().expect("reads");
        }
    });
}

#[test]
fn who_was_sent_something_is_waited_for_until_it_answers_or_is_silent_for_long() {
    on_ring(|| async {
        let owing = || RING.get().expect("has a ring").borrow().owing();
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut asked, mut peer) = pair(&listener).await;
        let (mut silent, _peer) = pair(&listener).await;
        for stream in [&mut asked, &mut silent] {
            let mut question = Out::default();
            question.push(b"?");
            poll_fn(|cx| stream.poll_write(cx, &mut question)).await.expect("writes");
        }
        poll_fn(|cx| asked.poll_sent(cx)).await;
        assert_eq!(owing(), 2);
        peer.write_all(b"!").expect("writes");
        assert_eq!(read(&mut asked).await.len(), 1);
        assert_eq!(owing(), 1);
        for _ in 0..TURNS {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        assert_eq!(owing(), 0);
    });
}

/// With copies between them, more than one send can name, to a peer that takes little at a time.
#[test]
fn pieces_of_what_came_leave_whole_though_the_ring_reads_on() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut from, mut sender) = pair(&listener).await;
        let (mut to, mut receiver) = pair(&listener).await;
        // More than may be lent, so that the last ones are copied.
        let len = 12_000_000;
        let writer = base::thread::spawn("peer", move || sender.write_all(&pattern(len)).expect("writes"));
        let (mut out, mut wanted, mut lent) = (Out::default(), Vec::new(), 0);
        loop {
            let came = poll_fn(|cx| from.poll_read(cx)).await.expect("reads");
            let is_over = came.show(|bytes| {
                for frame in bytes.chunks(piece::PIECE_MIN) {
                    lent += usize::from(piece::Piece::lent(frame).is_some());
                    out.push(frame);
                    out.push(b"|");
                    wanted.extend_from_slice(frame);
                    wanted.push(b'|');
                }
                bytes.is_empty()
            });
            if is_over {
                break;
            }
        }
        writer.join().expect("writes");
        assert!(
            (1..=piece::LENT_MAX * BUFFER / piece::PIECE_MIN).contains(&lent),
            "{lent} were lent"
        );
        let total = wanted.len();
        let reader = base::thread::spawn("peer", move || {
            let mut got = vec![0; total];
            got.chunks_mut(1000)
                .for_each(|part| receiver.read_exact(part).expect("reads"));
            got
        });
        while !out.is_empty() {
            poll_fn(|cx| to.poll_write(cx, &mut out)).await.expect("writes");
        }
        poll_fn(|cx| to.poll_sent(cx)).await;
        let got = reader.join().expect("reads");
        assert!(got == wanted);
    });
}

/// No timer is set here: only the sockets end the loop's waits.
#[test]
fn a_loop_that_sleeps_misses_nothing() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut stream, mut peer) = pair(&listener).await;
        peer.set_nodelay(true).expect("takes an option");
        peer.set_read_timeout(Some(Duration::from_secs(30))).expect("takes an option");
        let asker = base::thread::spawn("peer", move || {
            for round in 0..5000 {
                // So that it comes at any moment of the loop's falling asleep.
                (0..round % 500).for_each(|_| std::hint::spin_loop());
                peer.write_all(b"?").expect("writes");
                peer.read_exact(&mut [0]).expect("is answered");
            }
        });
        while !read(&mut stream).await.is_empty() {
            let mut out = Out::default();
            out.push(b"!");
            poll_fn(|cx| stream.poll_write(cx, &mut out)).await.expect("writes");
        }
        asker.join().expect("was answered each time");
    });
}

/// So many that wait to read, more than the kernel serves in one call.
async fn many_readers(listener: &TcpListener) -> (Vec<UringStream>, Vec<Peer>) {
    let mut pairs = Vec::new();
    for _ in 0..35 {
        let (mut stream, peer) = pair(listener).await;
        assert!(poll_fn(|cx| Poll::Ready(stream.poll_read(cx))).await.is_pending());
        pairs.push((stream, peer));
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    pairs.into_iter().unzip()
}

#[test]
#[allow(clippy::disallowed_methods)] // the thread is to stand still
fn what_came_during_a_stall_is_there_before_a_timer_ends() {
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut streams, mut peers) = many_readers(&listener).await;
        let timer = tokio::time::sleep(TURN_MAX);
        peers.iter_mut().for_each(|peer| peer.write_all(b"x").expect("writes"));
        std::thread::sleep(10 * TURN_MAX);
        timer.await;
        for stream in &mut streams {
            assert!(poll_fn(|cx| Poll::Ready(stream.poll_read(cx))).await.is_ready());
        }
    });
}

/// What comes while the kernel works for the ring can leave it saying that there is more.
#[test]
fn timers_go_on_after_a_burst() {
    const ROUNDS: usize = 300;
    on_ring(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let (mut streams, mut peers) = many_readers(&listener).await;
        let mut last = peers.pop().expect("there are some");
        let (bursts, asked) = std::sync::mpsc::channel();
        // It keeps a processor of its own, to send within the moment. When it gives up, the end of its connection ends a loop that spins.
        let sender = base::thread::spawn("peer", move || {
            for round in 0..ROUNDS {
                let begun = MonoTime::now();
                while asked.try_recv().is_err() {
                    assert!(
                        MonoTime::now().since(begun) < Duration::from_secs(20),
                        "the loop stands still"
                    );
                }
                (0..20 * round).for_each(|_| std::hint::spin_loop());
                last.write_all(b"x").expect("writes");
            }
        });
        for _ in 0..ROUNDS {
            peers.iter_mut().for_each(|peer| peer.write_all(&[7; 8000]).expect("writes"));
            bursts.send(()).expect("is awaited");
            for stream in &mut streams {
                assert!(!read(stream).await.is_empty());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        sender.join().expect("sends");
    });
}
