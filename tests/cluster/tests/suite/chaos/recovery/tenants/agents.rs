//! Two agents run a schedule on the primary while they are killed and paused. Every time that the cluster reports must be
//! restorable, the schedule must recover from each fault, and the agents' secrets must appear nowhere.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use test_cluster::Agent;

use super::World;
use crate::chaos::recovery::retry;
use crate::chaos::recovery::step::{Step, Variant};

/// The backups' key, and the credential of a destination that no schedule uses.
const SECRET: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70000";
const CREATE: &str = "backup schedule create model --to archive --every 15s --continuous --keep 20s";
/// Each poll starts a process.
const POLL_PAUSE: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct Agents {
    /// None or two, each with its index as its name.
    running: Vec<Agent>,
    /// It has their configurations, their logs, the key and the archive.
    dir: String,
    /// The arguments of `--from` and `--keyspace` that were restored already.
    checked: BTreeSet<(String, Option<String>)>,
}

impl World {
    pub(super) fn manage_agents(&mut self, step: Step) -> Result<()> {
        if self.agents.running.is_empty() {
            self.start_agents()?;
        }
        self.check_secrets()?;
        let choice = step.back;
        match step.variant {
            Variant::AgentKill => self.kill_agent(choice),
            Variant::AgentPause => self.pause_agent(choice),
            Variant::AgentWindows => self.restore_reported_windows(choice),
            _ => self.resume_agents(),
        }
    }

    pub(super) fn finish_agents(&mut self) -> Result<()> {
        if self.agents.running.is_empty() {
            return Ok(());
        }
        self.resume_agents()?;
        self.wait_for_protection()?;
        self.restore_reported_windows(0)?;
        self.primary.run_until_success("backup schedule remove model --yes")?;
        self.check_secrets()?;
        std::mem::take(&mut self.agents).running.into_iter().try_for_each(Agent::stop)
    }

    fn start_agents(&mut self) -> Result<()> {
        self.agents.dir = self.new_path("agents");
        std::fs::create_dir_all(&self.agents.dir)?;
        std::fs::write(format!("{}/key", self.agents.dir), SECRET)?;
        self.agents.running = vec![self.start_agent(0)?, self.start_agent(1)?];
        self.primary.run_until_success(CREATE)?;
        self.wait_for_protection()
    }

    fn start_agent(&self, index: usize) -> Result<Agent> {
        let (dir, admin, mut config) = (&self.agents.dir, self.primary.ferrite(), String::new());
        for (option, variable) in [
            ("ca", "FERRITE_CA_PATH"),
            ("cert", "FERRITE_CERT_PATH"),
            ("key", "FERRITE_KEY_PATH"),
        ] {
            let path = admin
                .get_envs()
                .find(|(name, _)| *name == variable)
                .and_then(|(_, path)| path);
            config += &format!("{option}-path = {:?}\n", path.context("the primary has no TLS")?);
        }
        config += &format!("[[destinations]]\nname = 'archive'\nurl = '{dir}'\nencryption-key-file = '{dir}/key'\n");
        config += &format!("[[destinations]]\nname = 'unused'\nurl = 's3://b/?access-key=a&secret-access-key={SECRET}'\n");
        Agent::start(
            &index.to_string(),
            Path::new(dir),
            std::slice::from_ref(&self.primary.endpoint),
            &config,
        )
    }

    /// Kills an agent's workers, the agent alone, or both, or stops it.
    fn kill_agent(&mut self, choice: usize) -> Result<()> {
        self.resume_agents()?;
        let victim = self.busy_agent(choice)?;
        if choice / 2 == 0 {
            self.agents.running[victim].signal_workers(Signal::KILL);
            return Ok(());
        }
        let mut agent = self.agents.running.remove(victim);
        match choice / 2 {
            1 => agent.process.kill(),
            2 => drop(agent),
            _ => agent.stop()?,
        }
        let restarted = self.start_agent(victim)?;
        self.agents.running.insert(victim, restarted);
        Ok(())
    }

    /// Pauses an agent's workers, the agent alone, or both, until a later step. The other agent must take over.
    fn pause_agent(&mut self, choice: usize) -> Result<()> {
        self.resume_agents()?;
        let agent = &self.agents.running[self.busy_agent(choice)?];
        if choice / 2 != 0 {
            agent.process.pause()?;
        }
        if choice / 2 != 1 {
            agent.signal_workers(Signal::STOP);
        }
        if choice / 2 == 3 { self.wait_for_protection() } else { Ok(()) }
    }

    fn resume_agents(&mut self) -> Result<()> {
        self.agents.running.iter_mut().try_for_each(|agent| {
            agent.process.check_alive()?;
            agent.signal_workers(Signal::CONT);
            agent.process.resume()
        })
    }

    /// Returns the agent that runs the log or, for an odd `choice`, the one that has just started a backup.
    fn busy_agent(&self, choice: usize) -> Result<usize> {
        let task = ["continuous-backup", "backup"][choice % 2];
        retry(&format!("an agent runs a {task}"), || {
            let runs = self.rows("backup schedule history model")?;
            let run = runs.iter().find(|run| run["task"] == task && run["state"] == "running");
            if run.is_none() {
                self.rows("backup schedule run model")?;
            }
            Ok(text(&run.context("none does")?["agent"]).parse()?)
        })
    }

    /// Waits until a backup and the log reach the present. No step touches the keyspace `DEFAULT`, so nothing may prevent that.
    fn wait_for_protection(&self) -> Result<()> {
        let now = format!("{:.3}", jiff::Timestamp::now());
        self.primary.run_until_success("backup schedule run model")?;
        let reached = retry("the schedule protects the present", || {
            std::thread::park_timeout(POLL_PAUSE);
            let windows = self.rows("backup schedule windows --keyspace DEFAULT")?;
            let reaches = |kind: &str| {
                windows
                    .iter()
                    .any(|row| row["kind"] == kind && text(&row["to"]) > now.as_str())
            };
            ensure!(reaches("backup") && reaches("log"), "at {now}, it has {windows:?}");
            Ok(())
        });
        reached.with_context(|| format!("the runs are {:?}", self.rows("backup schedule history model")))
    }

    /// Restores both ends of each window. A time of the whole cluster is restored at once, and for one keyspace on its own.
    fn restore_reported_windows(&mut self, choice: usize) -> Result<()> {
        // Otherwise the oldest times would age out meanwhile.
        self.primary.run_until_success("backup schedule pause model")?;
        let keyspaces = self.rows("keyspace")?;
        let scopes = keyspaces
            .iter()
            .map(|row| (Some(text(&row["name"]).to_owned()), format!(" --keyspace {}", row["id"])));
        let mut points = BTreeMap::<String, Vec<Option<String>>>::new();
        for (keyspace, flag) in [(None, String::new())].into_iter().chain(scopes) {
            for window in self.rows(&format!("backup schedule windows{flag}"))? {
                let from = format!("{} --encryption-key-file {}/key", text(&window["location"]), self.agents.dir);
                let ends = ["from", "to"].map(|end| format!("{from} --to-time {}", text(&window[end])));
                for point in if window["kind"] == "log" { ends.into() } else { vec![from] } {
                    points.entry(point).or_default().push(keyspace.clone());
                }
            }
        }
        ensure!(!points.is_empty(), "the schedule reports no window");
        // The lost runs of a paused agent must not break what was reported.
        self.resume_agents()?;
        for (number, (from, mut keyspaces)) in points.into_iter().enumerate() {
            if let [None, _, ..] = keyspaces[..] {
                keyspaces = vec![None, keyspaces[1 + (choice + number) % (keyspaces.len() - 1)].clone()];
            }
            for keyspace in keyspaces {
                if self.agents.checked.insert((from.clone(), keyspace.clone())) {
                    self.check_restorable(&from, keyspace.as_deref())
                        .context("the cluster has reported this time")?;
                }
            }
        }
        self.primary.run_until_success("backup schedule resume model")
    }

    fn check_secrets(&self) -> Result<()> {
        let (node, mut texts) = (&self.primary.cluster.nodes[0], Vec::new());
        for agent in &self.agents.running {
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

    /// Exit code 1 means that there are no rows.
    fn rows(&self, line: &str) -> Result<Vec<Value>> {
        retry(&format!("`ctl {line}` gets a response"), || {
            let outcome = self.primary.run(line)?;
            ensure!(outcome.status.code() != Some(2), "{outcome}");
            Ok(outcome.rows)
        })
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
