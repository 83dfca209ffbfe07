//! Reads what older releases have stored: their files, and the commands and fields that are still in a log or a snapshot.
//!
//! A command must give the result that it gave when it was first applied, even if that was a rejection. The members of a stopped
//! cluster replay different parts of the log, and would otherwise diverge. This module therefore keeps the rules that only old
//! commands can meet. It adds them as methods to the types that apply those commands.

mod gc;
mod log;
mod role;
mod state;
