//! How a [`World`] runs its commands and kills.

use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use super::World;
use crate::chaos::recovery::command::Follower;
use crate::chaos::recovery::operator::crash;
pub use crate::chaos::recovery::operator::{Expect, Operator, timestamp};
use crate::chaos::recovery::pause;
use crate::chaos::recovery::site::Site;
use crate::chaos::recovery::step::{Kill, Victim};
use history::timeline::Window;

/// Long enough for a follower to store a new recovery point.
const TOOLS_KILL_PAUSE: Duration = Duration::from_secs(4);

#[derive(Clone, Copy)]
pub enum On {
    Primary,
    Spare,
}

impl World {
    /// Executes a command that changes the keys with a prefix, which the writer avoids for the rest of the step. Returns the
    /// command's last row, and when it ran.
    pub(super) fn change(&mut self, prefix: &str, line: &str, expect: Expect) -> Result<Option<(Value, Window)>> {
        let term = self.term();
        term.reserve(prefix)?;
        let from = term.now()?;
        let Some(mut rows) = self.execute(On::Primary, line, expect, None)? else {
            return Ok(None);
        };
        Ok(Some((rows.pop().unwrap_or_default(), Window::new(from, term.now()?))))
    }
}

impl Operator for World {
    type On = On;

    fn site(&self, on: On) -> &Site {
        match on {
            On::Primary => &self.primary,
            On::Spare => &self.spare,
        }
    }

    fn kill_others(&mut self, victim: Victim) -> Result<()> {
        match victim {
            Victim::Command => {}
            Victim::Tools => {
                pause(TOOLS_KILL_PAUSE);
                self.followers().into_iter().for_each(Follower::abandon);
            }
            Victim::Primary => crash(&mut self.primary)?,
            Victim::Spare => crash(&mut self.spare)?,
        }
        Ok(())
    }

    fn pending_kill(&mut self) -> &mut Option<Kill> {
        &mut self.kill
    }

    fn record_line(&self, text: &str) {
        self.note(text);
    }
}
