//! Enforces the limits of a running script.
//!
//! A limit that is exceeded raises a Lua error and *stops* the guard. Every function that could catch the error asks the guard
//! first and raises it again (`sandbox.lua`), so the script unwinds completely.
//!
//! Lua calls [`Guard::check`] every few instructions. Library functions that can run long call [`Guard::spend`] themselves. Lua's
//! allocator limits its own heap, and a [`Buffer`] counts the memory that library functions hold outside it.

use std::cell::{Cell, RefCell};

use base::{ByteSize, MonoTime, TimeSpan};

use super::{Limits, discard};
use crate::context::Failure;
use crate::storage::stalls::unstalled_now;

/// The units of work between two readings of the clock. A unit is roughly the time to process one byte.
const WORK_PER_CHECK: usize = 16 << 10;

/// The budget of the current run.
#[derive(Default)]
pub struct Guard {
    limits: RefCell<Limits>,
    deadline: Cell<MonoTime>,
    work: Cell<usize>,
    /// The bytes that library functions hold outside Lua's heap.
    held: Cell<usize>,
    stopped: RefCell<Option<Failure>>,
}

impl Guard {
    /// Starts a run.
    pub fn start(&self, limits: &Limits) {
        self.limits.replace(limits.clone());
        self.deadline.set(unstalled_now() + limits.time_max);
        self.stopped.take();
    }

    /// Ends a run, and returns why it was stopped.
    pub fn finish(&self) -> Option<Failure> {
        self.stopped.take()
    }

    /// Stops the run, and returns the error to raise. The first failure is kept.
    pub fn stop(&self, failure: Failure) -> mlua::Error {
        self.stopped.borrow_mut().get_or_insert(failure);
        stopped_error()
    }

    /// Stops the run because it needs too much memory.
    pub fn out_of_memory(&self) -> mlua::Error {
        let limit = ByteSize(self.limits.borrow().memory_max as u64);
        self.stop(discard(format_args!("the script needs more than {limit} of memory")))
    }

    /// Fails if the run is stopped or its time is over.
    pub fn check(&self) -> mlua::Result<()> {
        if self.stopped.borrow().is_some() {
            return Err(stopped_error());
        }
        if unstalled_now() > self.deadline.get() {
            let limit = TimeSpan(self.limits.borrow().time_max);
            return Err(self.stop(discard(format_args!("the script ran for more than {limit}"))));
        }
        Ok(())
    }

    /// Counts `work` units, and checks the time when enough have accumulated.
    pub fn spend(&self, work: usize) -> mlua::Result<()> {
        let total = self.work.get().saturating_add(work);
        if total < WORK_PER_CHECK {
            self.work.set(total);
            return Ok(());
        }
        self.work.set(0);
        self.check()
    }

    /// Returns an empty reservation.
    pub fn reservation(&self) -> Reservation<'_> {
        Reservation { guard: self, bytes: 0 }
    }

    /// Returns an empty buffer.
    pub fn buffer(&self) -> Buffer<'_> {
        Buffer {
            bytes: Vec::new(),
            reservation: self.reservation(),
        }
    }
}

fn stopped_error() -> mlua::Error {
    mlua::Error::runtime("the script was stopped")
}

/// Memory outside Lua's heap. It counts towards the limit until this is dropped.
pub struct Reservation<'a> {
    guard: &'a Guard,
    bytes: usize,
}

impl Reservation<'_> {
    /// Reserves more memory, and counts the work of filling it.
    pub fn grow(&mut self, bytes: usize) -> mlua::Result<()> {
        let held = self.guard.held.get().saturating_add(bytes);
        if held > self.guard.limits.borrow().memory_max {
            return Err(self.guard.out_of_memory());
        }
        self.guard.held.set(held);
        self.bytes += bytes;
        self.guard.spend(bytes + 1)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.guard.held.set(self.guard.held.get() - self.bytes);
    }
}

/// The output of a library function.
pub struct Buffer<'a> {
    bytes: Vec<u8>,
    reservation: Reservation<'a>,
}

impl Buffer<'_> {
    pub fn push(&mut self, bytes: impl AsRef<[u8]>) -> mlua::Result<()> {
        self.reservation.grow(bytes.as_ref().len())?;
        self.bytes.extend_from_slice(bytes.as_ref());
        Ok(())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}
