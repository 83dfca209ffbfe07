//! Two agents run a schedule on the primary while they are killed and paused. Every time that the cluster reports must be
//! restorable, the schedule must recover from each fault, and the agents' secrets must appear nowhere.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::World;
use super::crew::{Crew, SCHEDULE, runner};
use crate::chaos::recovery::step::{Step, Variant};
use crate::chaos::recovery::{pause, retry};

/// The backups' key, and the credential of a destination that no schedule uses.
const SECRET: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70000";
const OPTIONS: &str = "--to archive --every 15s --continuous --keep 20s";
/// Each poll starts a process.
const POLL_PAUSE: Duration = Duration::from_millis(300);

impl World {
    pub(super) fn manage_agents(&mut self, step: Step) -> Result<()> {
        let mut crew = self.agents.take().map_or_else(|| self.start_agents(), Ok)?;
        self.check_secrets(&crew)?;
        if step.variant == Variant::AgentWindows {
            self.restore_reported_windows(&mut crew, step.back)?;
        }
        crew.resume()?;
        let (task, manner) = (["continuous-backup", "backup"][step.back % 2], step.back / 2);
        if step.variant == Variant::AgentKill {
            crew.kill(self.busy_agent(task)?, manner)?;
        } else if step.variant == Variant::AgentPause {
            crew.pause(self.busy_agent(task)?, manner)?;
        }
        self.agents = Some(crew);
        Ok(())
    }

    pub(super) fn finish_agents(&mut self) -> Result<()> {
        let Some(mut crew) = self.agents.take() else { return Ok(()) };
        crew.resume()?;
        self.wait_for_protection()?;
        self.restore_reported_windows(&mut crew, 0)?;
        self.change_schedule("remove --yes")?;
        self.check_secrets(&crew)?;
        crew.stop()
    }

    fn start_agents(&mut self) -> Result<Crew> {
        let dir = self.new_path("agents");
        std::fs::create_dir_all(&dir)?;
        std::fs::write(format!("{dir}/key"), SECRET)?;
        let places = format!(
            "[[destinations]]\nname = 'archive'\nurl = '{dir}'\nencryption-key-file = '{dir}/key'\n\
             [[destinations]]\nname = 'unused'\nurl = 's3://b/?access-key=a&secret-access-key={SECRET}'\n"
        );
        let crew = Crew::start(&self.primary, dir, &places)?;
        self.change_schedule(&format!("create {OPTIONS}"))?;
        self.wait_for_protection()?;
        Ok(crew)
    }

    fn change_schedule(&self, command: &str) -> Result<()> {
        let line = format!("backup schedule {command} {SCHEDULE}");
        self.note(&format!("{}$ ctl {line}", self.primary.name));
        self.primary.run_until_success(&line)
    }

    /// Returns the agent that runs the log, or the one that has just started a backup.
    fn busy_agent(&self, task: &str) -> Result<usize> {
        retry(&format!("an agent runs a {task}"), || {
            runner(&self.primary, task).or_else(|error| self.change_schedule("run").and(Err(error)))
        })
    }

    /// Waits until a backup and the log reach the present. No step touches the keyspace `DEFAULT`, so nothing may prevent that.
    fn wait_for_protection(&self) -> Result<()> {
        let now = format!("{:.3}", jiff::Timestamp::now());
        self.change_schedule("run")?;
        let reached = retry("the schedule protects the present", || {
            pause(POLL_PAUSE);
            let windows = self.primary.rows("backup schedule windows --keyspace DEFAULT")?;
            let reaches = |kind: &str| {
                windows
                    .iter()
                    .any(|row| row["kind"] == kind && text(&row["to"]) > now.as_str())
            };
            ensure!(reaches("backup") && reaches("log"), "at {now}, it has {windows:?}");
            Ok(())
        });
        reached.with_context(|| {
            format!(
                "the runs are {:?}",
                self.primary.rows(&format!("backup schedule history {SCHEDULE}"))
            )
        })
    }

    /// Restores both ends of each window. A time of the whole cluster is restored at once, and for one keyspace on its own.
    fn restore_reported_windows(&mut self, crew: &mut Crew, choice: usize) -> Result<()> {
        // Otherwise the oldest times would age out meanwhile.
        self.change_schedule("pause")?;
        let keyspaces = self.primary.rows("keyspace")?;
        let scopes = keyspaces
            .iter()
            .map(|row| (Some(text(&row["name"]).to_owned()), format!(" --keyspace {}", row["id"])));
        let mut points = BTreeMap::<String, Vec<Option<String>>>::new();
        for (keyspace, flag) in [(None, String::new())].into_iter().chain(scopes) {
            for window in self.primary.rows(&format!("backup schedule windows{flag}"))? {
                let from = format!("{} --encryption-key-file {}/key", text(&window["location"]), crew.dir);
                let ends = ["from", "to"].map(|end| format!("{from} --to-time {}", text(&window[end])));
                for point in if window["kind"] == "log" { ends.into() } else { vec![from] } {
                    points.entry(point).or_default().push(keyspace.clone());
                }
            }
        }
        ensure!(!points.is_empty(), "the schedule reports no window");
        // The lost runs of a paused agent must not break what was reported.
        crew.resume()?;
        let count = points.len();
        for (number, (from, mut keyspaces)) in points.into_iter().enumerate() {
            if let [None, _, ..] = keyspaces[..] {
                keyspaces = vec![keyspaces[1 + (choice + number) % (keyspaces.len() - 1)].clone(), None];
            }
            self.check_restorable(&from, &keyspaces)
                .context("the cluster has reported this time")?;
        }
        println!("restored the {count} backups and ends of windows that a schedule has reported");
        self.change_schedule("resume")
    }

    fn check_secrets(&self, crew: &Crew) -> Result<()> {
        let (node, mut texts) = (&self.primary.cluster.nodes[0], Vec::new());
        for agent in &crew.agents {
            texts.extend(
                agent
                    .command_lines()
                    .into_iter()
                    .map(|line| ("a command line", line.into_bytes())),
            );
            texts.push(("an agent's log", agent.log().into_bytes()));
        }
        texts.push(("the node's log", node.log().into_bytes()));
        for file in ["pd/log", "pd/snapshot"] {
            texts.push((file, std::fs::read(node.data_dir().join(file))?));
        }
        let key = [0x5e, 0xc2, 0xe7].repeat(4);
        for (place, bytes) in texts {
            let is_secret = |part: &[u8]| part == key || SECRET.as_bytes().starts_with(part);
            ensure!(!bytes.windows(key.len()).any(is_secret), "{place} contains the secret");
        }
        Ok(())
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
