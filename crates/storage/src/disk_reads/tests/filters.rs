//! System calls that fail or kill. Each test installs its seccomp filter on a thread of its own.

use libc::SECCOMP_RET_KILL_PROCESS;
use platform::seccomp::is_survivable;

use super::seccomp::{failing_with, filter};
use super::*;

#[test]
fn no_ring_starts_under_a_filter_that_rejects_or_kills() {
    for number in [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter] {
        for action in [failing_with(libc::EPERM), SECCOMP_RET_KILL_PROCESS] {
            on_own_thread(|| async move {
                filter(number, action);
                assert!(DiskReader::with_io_uring(2).is_err());
            });
        }
    }
}

#[test]
fn only_a_call_that_kills_is_not_survivable() {
    on_own_thread(|| async {
        filter(libc::SYS_mincore, SECCOMP_RET_KILL_PROCESS);
        filter(libc::SYS_getuid, failing_with(libc::EPERM));
        let calls = [libc::SYS_mincore, libc::SYS_getuid, libc::SYS_getgid];
        assert_eq!(calls.map(is_survivable), [false, true, true]);
    });
}

#[test]
fn threads_take_the_reads_of_a_ring_that_cannot_submit() {
    on_own_thread(|| async {
        let Some(reader) = ring() else { return };
        let file = file_of(10);
        filter(libc::SYS_io_uring_enter, failing_with(libc::EAGAIN));
        for _ in 0..2 {
            let fetches = in_batch(|| [0..5, 5..10].map(|range| reader.fetch(miss(&file, range), NEVER).repeat(|| ())));
            assert_eq!(join_all(fetches).await, [Some(()); 2]);
        }
        assert_eq!(reader.0.memory.available_permits(), TOTAL_BYTES_MAX);
    });
}

/// A filter does not apply to the reads of a ring, so this tests the hand-off.
#[test]
fn an_io_error_is_reported_as_corruption() {
    let store = Store::new();
    on_own_thread(|| async {
        filter(libc::SYS_preadv2, failing_with(libc::EIO));
        filter(libc::SYS_pread64, failing_with(libc::EIO));
        let (snapshot, reader) = (store.engine.snapshot(), DiskReader::default());
        let found = offload::point(&reader, NEVER, move || snapshot.get(CF, &key(0))).await;
        let is_reported = matches!(&found, Ok(Err(Error::Corrupt { what })) if what.contains("is unreadable"));
        assert!(is_reported, "{found:?}");
    });
    assert!(!store.engine.corruptions().is_empty());
}
