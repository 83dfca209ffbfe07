//! [`Agent`]: `ferrite agent`, with a simulated process for each worker.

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
use crate::process::{Process, Program};

/// Dropping it kills the agent and its workers, as the loss of their machine would.
pub type Agent = Program<()>;

/// The one destination, and each cluster as the source whose name is its index.
struct Config;

struct Machine(Journal);

struct Child {
    program: Program<()>,
    stop: Rc<Stop>,
}

pub fn start(cluster: usize, journal: Journal) -> Agent {
    let sources = (0..CLUSTERS_MAX).map(|source| agent::source_place(&source.to_string()));
    let agent = ferrite_agent::Agent {
        runs_helpers: true,
        id: 0,
        name: "agent".to_owned(),
        places: sources
            .chain([agent::destination_place(DESTINATION, &location(DESTINATION))])
            .collect(),
        max_jobs: 2,
        max_followers: 4,
    };
    Process::new(cluster).start(async move {
        let supervisor = Supervisor {
            site: &site(cluster),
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
