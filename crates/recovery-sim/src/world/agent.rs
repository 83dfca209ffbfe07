//! [`Agents`]: the `ferrite agent`s of a cluster, with a simulated process for each worker.

use std::io;
use std::rc::Rc;

use backup::Location;
use proto::ferrite_agent::{self, Assignment};
use recovery::Site;
use recovery::agent::{self, Launcher, Places, Supervisor, Worker};
use recovery::follower::Stop;

use super::cluster::site;
use super::copies::CLUSTERS_MAX;
use super::directory::{DESTINATION, location};
use super::journal::Journal;
use crate::process::{Process, Program, below};

/// A killed agent takes its workers along, as the loss of their machine would.
pub struct Agents {
    /// The ancestor of all agents and workers. It has no tasks.
    pub root: Process,
    running: Vec<Program<()>>,
}

/// The one destination, and each cluster as the source whose name is its index.
struct Config;

struct Machine(Journal);

struct Child {
    program: Program<()>,
    stop: Rc<Stop>,
}

impl Agents {
    pub fn new(cluster: usize) -> Agents {
        Agents {
            root: Process::new(cluster),
            running: Vec::new(),
        }
    }

    /// Starts agents until this many run.
    pub fn supervise(&mut self, count: usize, journal: &Journal) {
        self.running.retain(|agent| agent.process.is_alive());
        self.running.resize_with(count, || start(self.root.child(), journal.clone()));
    }

    pub fn kill_one(&mut self) {
        if !self.running.is_empty() {
            self.running.remove(below(self.running.len()));
        }
    }
}

fn start(process: Process, journal: Journal) -> Program<()> {
    let sources = (0..CLUSTERS_MAX).map(|source| agent::source_place(&source.to_string()));
    let agent = ferrite_agent::Agent {
        runs_helpers: true,
        // The operator rehearses with the same code.
        runs_rehearsals: false,
        config_file: String::new(),
        id: 0,
        name: format!("agent-{:x}", base::runtime::random() as u32),
        places: sources
            .chain([agent::destination_place(DESTINATION, &location(DESTINATION))])
            .collect(),
        max_jobs: 2,
        max_followers: 4,
    };
    process.start(async move {
        let supervisor = Supervisor {
            site: &site(process.cluster()),
            agent,
            launcher: &Machine(journal),
            stop: &Stop::default(),
        };
        supervisor.run().await;
    })
}

impl Places for Config {
    fn destination(&self, name: &str) -> agent::Result<Location> {
        Ok(location(name))
    }

    fn source(&self, name: &str) -> agent::Result<Site> {
        Ok(site(name.parse().expect("the name of a source is an index")))
    }

    fn stage(&self) -> agent::Result<Box<dyn recovery::rehearsal::Stage>> {
        unreachable!("these agents claim no rehearsal")
    }
}

impl Launcher for Machine {
    type Process = Child;

    fn launch(&self, run_id: u64, _: &Assignment) -> io::Result<Child> {
        let (process, journal, stop) = (Process::current().child(), self.0.clone(), Rc::new(Stop::default()));
        let (cluster, shared) = (process.cluster(), stop.clone());
        let program = process.start(Box::pin(async move {
            let worker = Worker {
                site: &site(cluster),
                places: &Config,
                run_id,
                stop: &shared,
                notify: &|notice| journal.note(format_args!("run {run_id} of cluster {cluster}: {notice}")),
            };
            if let Err(error) = worker.run(std::future::pending()).await {
                (worker.notify)(agent::Notice::Failed(error));
            }
        }));
        Ok(Child { program, stop })
    }
}

impl agent::Process for Child {
    fn exit(&mut self) -> Option<String> {
        (!self.program.process.is_alive()).then(|| "an exit".to_owned())
    }

    fn stop(&mut self) {
        self.stop.request();
    }

    fn kill(&mut self) {
        self.program.process.kill();
    }
}
