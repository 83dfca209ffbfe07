//! Confines a panic in a read to that request.
//!
//! A panic normally aborts the process, because it can leave shared state half-updated. A read only looks at an immutable
//! snapshot, so unwinding from it loses nothing but its own result.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::sync::LazyLock;

use base::runtime;
use prometheus::IntCounter;

static PANICS: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_read_panics_total",
        "Reads and coprocessor requests that failed because they panicked. Each is a bug; the log has its location.",
    )
});

thread_local!(static IS_CONTAINED: Cell<bool> = const { Cell::new(false) });

/// A read panicked inside [`contain`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request failed because of a bug in Ferrite; see the store's log for the location")]
pub struct Panicked;

/// Makes a panic abort the process, unless it happens inside [`contain`]. A binary calls this once at start.
pub fn install_hook() {
    LazyLock::force(&PANICS);
    base::thread::abort_on_panic();
    let abort = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| if IS_CONTAINED.get() { log(info) } else { abort(info) }));
}

/// Runs `read`, and turns a panic into an error. The caller must then discard whatever `read` has changed, such as cursors.
///
/// `read` must not change state that other requests use. In particular it must not take a snapshot or run a command, because
/// those can step a peer or the scheduler on the calling thread. The simulator contains nothing, so that a panic fails the seed.
#[inline]
pub fn contain<T>(read: impl FnOnce() -> T) -> Result<T, Panicked> {
    if runtime::is_simulated() {
        return Ok(read());
    }
    let outer = IS_CONTAINED.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(read));
    IS_CONTAINED.set(outer);
    outcome.map_err(|_| {
        PANICS.inc();
        Panicked
    })
}

fn log(info: &PanicHookInfo) {
    // A formatted message can quote keys and values, so only a literal one is logged.
    let reason = info.payload().downcast_ref::<&str>().copied();
    let location = info.location().map(tracing::field::display);
    tracing::error!(
        location,
        reason,
        "a read panicked and its request failed; please report this bug"
    );
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    const SIGABRT: i32 = 6;

    /// The hook is global and aborts, so the test runs itself in a child process.
    #[test]
    fn only_a_panic_outside_a_read_aborts_the_process() {
        let Some(output) = testkit::rerun_alone() else {
            return panic_inside_and_outside();
        };
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.signal(), Some(SIGABRT), "{log}");
        assert!(log.contains("2 reads failed"), "{log}");
        assert_eq!(log.matches("a read panicked").count(), 2, "{log}");
        assert!(log.contains("a literal message") && !log.contains("secret"), "{log}");
    }

    fn panic_inside_and_outside() {
        base::log::init_queued("error", base::log::LogFormat::Text).unwrap();
        install_hook();
        assert_eq!(contain(|| 1), Ok(1));
        let value = String::from("secret");
        assert_eq!(contain::<()>(|| panic!("cannot decode {value}")), Err(Panicked));
        let nested = contain::<()>(|| {
            assert_eq!(contain(|| 2), Ok(2));
            panic!("a literal message");
        });
        assert_eq!(nested, Err(Panicked));
        panic!("{} reads failed", PANICS.get());
    }
}
