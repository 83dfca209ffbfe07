//! Rehearses the latest point of a directory. A rehearsal of a cluster's own history must never report a difference.

use anyhow::{Result, ensure};
use backup::Error;
use recovery::rehearsal::{Node, Rehearsal, Stage};
use recovery::{Selection, Site};
use storage::ApiVersion;

use super::World;
use super::cluster::site;
use super::operator::Exit;
use crate::network::Network;
use crate::servers::{Image, Servers};
use crate::shape::Shape;
use crate::step::Step;

/// The throwaway nodes have the indexes from here on.
const FIRST_INDEX: usize = 1000;

#[derive(Clone)]
struct Simulated {
    network: Network,
    shape: Shape,
    disk_bytes: u64,
}

impl World {
    pub(super) async fn rehearse(&mut self, step: Step) -> Result<()> {
        self.observe().await?;
        let (from, restore) = (self.directories[step.dir].location(), self.restore_of_latest(step.dir));
        let stage = Simulated {
            network: self.network.clone(),
            shape: Shape { stores: 1, ..self.shape },
            // The first size makes a piece of each file.
            disk_bytes: [1, u64::MAX][step.pick % 2],
        };
        let command = async move |site: Site| {
            let rehearsal = Rehearsal {
                cluster: &site.connect().await?,
                stage: &stage,
                from: &from,
                target: None,
                selection: &Selection::default(),
                sample: None,
                report: &|_| {},
            };
            Ok(rehearsal.run().await?)
        };
        let exit = self.execute(step.on, command).await?;
        let directory = &self.directories[step.dir];
        let is_own = directory.users == [step.on].into() && self.clusters[step.on].fork.is_none();
        if let Exit::Failed(error) = &exit {
            let differs = matches!(error.downcast_ref(), Some(Error::RehearsalMismatch { .. }));
            ensure!(!(differs && is_own), "{error}");
        }
        // `latest` refuses while a log has no base yet, and a prune may be faster than the hold.
        let is_steady = directory.keep.is_none() && directory.horizon.0 == 0 && !directory.promises.is_empty();
        let must_succeed = is_own && is_steady && !self.turn.is_interrupted && !self.may_have_stopped_log;
        let done = self.judge(exit, must_succeed && self.must_restore(&restore, "", false))?;
        if done.is_some_and(|done| done.uncompared.is_none() && done.compared_pairs > 0) {
            self.count("compared");
        }
        Ok(())
    }
}

#[tonic::async_trait(?Send)]
impl Stage for Simulated {
    fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    async fn start(&self, _: ApiVersion) -> backup::Result<Node> {
        let index = FIRST_INDEX + base::runtime::now().0 as usize;
        let servers = Servers::start(&self.network, index, Image::empty(self.shape, Vec::new())).await;
        let owner = Box::new(servers.map_err(|error| Error::Rehearsal(error.to_string()))?);
        let site = site(index);
        Ok(Node { site, owner })
    }
}
