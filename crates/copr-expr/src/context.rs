//! The settings of one request, its warnings, and the resources that its expressions have used.

use crate::error::code;
use crate::{Error, Result, TimeZone, Value, limits};

/// Steps between two calls of [`Context::should_stop`].
const POLL_INTERVAL: usize = 1 << 20;

/// The state that all expressions of a request share.
pub struct Context {
    pub zone: TimeZone,
    /// Digits that a decimal division adds to the scale of its dividend.
    pub div_precision_increment: u8,
    /// Warnings beyond this number are only counted.
    pub max_warnings: usize,
    /// Size limit of a computed string. It cannot raise [`limits::VALUE_BYTES`].
    pub max_allowed_packet: usize,
    /// Size limit of all prepared arguments and the intermediate results of one expression together.
    pub memory_max: usize,
    /// Replaces the system clock, in microseconds since the Unix epoch.
    pub fixed_clock: Option<i64>,
    /// Polled during expensive batches. If it returns true, evaluation fails with error 1317.
    pub should_stop: Option<Box<dyn Fn() -> bool + Send + Sync>>,
    flags: u64,
    warnings: Vec<Error>,
    warning_count: u64,
    row_steps: usize,
    unpolled_steps: usize,
    /// Size of the intermediate results that the enclosing function calls hold.
    pub(crate) held_bytes: usize,
    retained_bytes: usize,
}

impl Default for Context {
    fn default() -> Context {
        Context::new(0, TimeZone::utc())
    }
}

impl Context {
    pub const IGNORE_TRUNCATION: u64 = 1;
    pub const TRUNCATION_WARNS: u64 = 1 << 1;
    pub const IN_INSERT: u64 = 1 << 3;
    pub const IGNORE_ZERO_IN_DATE: u64 = 1 << 7;
    pub const DIVISION_BY_ZERO_WARNS: u64 = 1 << 8;

    /// Creates a context from the `flags` field of a request.
    pub fn new(flags: u64, zone: TimeZone) -> Context {
        Context {
            zone,
            div_precision_increment: 4,
            max_warnings: 64,
            max_allowed_packet: limits::VALUE_BYTES,
            memory_max: usize::MAX,
            fixed_clock: None,
            should_stop: None,
            flags,
            warnings: Vec::new(),
            warning_count: 0,
            row_steps: 0,
            unpolled_steps: 0,
            held_bytes: 0,
            retained_bytes: 0,
        }
    }

    pub fn warn(&mut self, warning: Error) {
        self.warning_count += 1;
        if self.warnings.len() < self.max_warnings {
            self.warnings.push(warning);
        }
    }

    /// Counts all warnings so far, including those that were dropped or taken.
    pub fn warning_count(&self) -> u64 {
        self.warning_count
    }

    pub fn take_warnings(&mut self) -> Vec<Error> {
        std::mem::take(&mut self.warnings)
    }

    /// Counts memory that stays allocated until the request ends, such as a compiled pattern.
    #[inline]
    pub(crate) fn retain(&mut self, bytes: usize) -> Result<()> {
        self.retained_bytes += bytes;
        self.check_memory(0)
    }

    pub fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Fails if the request cannot allocate `bytes` more.
    #[inline]
    pub(crate) fn check_memory(&self, bytes: usize) -> Result<()> {
        limits::check_memory(bytes.saturating_add(self.retained_bytes + self.held_bytes), self.memory_max)
    }

    pub(crate) fn has_flag(&self, flag: u64) -> bool {
        self.flags & flag != 0
    }

    /// Returns true if a lossy conversion fails the statement.
    pub(crate) fn is_strict(&self) -> bool {
        !self.has_flag(Self::IGNORE_TRUNCATION | Self::TRUNCATION_WARNS)
    }

    /// Reports a lossy conversion. The flags decide whether it is an error, a warning or ignored.
    pub(crate) fn report(&mut self, problem: Error) -> Result<()> {
        if self.is_strict() {
            return Err(problem);
        }
        if !self.has_flag(Self::IGNORE_TRUNCATION) {
            self.warn(problem);
        }
        Ok(())
    }

    /// Reports a failed conversion, whose result is NULL.
    pub(crate) fn report_null(&mut self, problem: Error) -> Result<Value> {
        self.report(problem).map(|()| Value::Null)
    }

    pub(crate) fn division_by_zero(&mut self) -> Result<Value> {
        let problem = Error::new(code::DIVISION_BY_ZERO, "Division by 0");
        if !self.has_flag(Self::DIVISION_BY_ZERO_WARNS) {
            return Err(problem);
        }
        self.warn(problem);
        Ok(Value::Null)
    }

    /// Checks the size of a string before `function` builds it. If this returns false, the result is NULL.
    pub(crate) fn allows_string(&mut self, function: &str, bytes: usize) -> Result<bool> {
        let limit = self.max_allowed_packet.min(limits::VALUE_BYTES);
        if bytes > limit {
            let message = format!("Result of {function}() was larger than max_allowed_packet ({limit}) - truncated");
            self.report(Error::new(code::PACKET_OVERFLOW, message))?;
        }
        Ok(bytes <= limit)
    }

    /// Returns the time in microseconds since the Unix epoch.
    pub(crate) fn now(&self) -> i64 {
        self.fixed_clock.unwrap_or_else(|| jiff::Timestamp::now().as_microsecond())
    }

    pub(crate) fn start_row(&mut self) {
        self.row_steps = 0;
    }

    /// Counts work against [`limits::STEPS`].
    #[inline]
    pub(crate) fn spend(&mut self, steps: usize) -> Result<()> {
        self.row_steps = self.row_steps.saturating_add(steps);
        if self.row_steps > limits::STEPS {
            return Err(too_many_steps());
        }
        self.poll(steps)
    }

    /// Counts work towards the next check for cancellation.
    #[inline]
    pub(crate) fn poll(&mut self, steps: usize) -> Result<()> {
        self.unpolled_steps = self.unpolled_steps.saturating_add(steps);
        if self.unpolled_steps >= POLL_INTERVAL {
            self.unpolled_steps = 0;
            if self.should_stop.as_ref().is_some_and(|should_stop| should_stop()) {
                return Err(Error::new(code::INTERRUPTED, "Query execution was interrupted"));
            }
        }
        Ok(())
    }

    /// Counts an intermediate result against [`limits::BATCH_BYTES`] and [`Context::memory_max`].
    #[inline]
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<()> {
        self.held_bytes += bytes;
        if self.held_bytes > limits::BATCH_BYTES {
            return Err(Error::limit(
                "the memory of an expression",
                limits::BATCH_BYTES,
                "bytes per batch",
            ));
        }
        self.check_memory(0)?;
        self.poll(bytes)
    }
}

pub(crate) fn too_many_steps() -> Error {
    Error::limit("a pattern or JSON function", limits::STEPS, "steps per row")
}
