//! [`Servers`]: the PD and the stores of one cluster, in one process.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use base::{ClusterLevel, Timings, runtime};
use bytes::Bytes;
use futures::FutureExt as _;
use net::tenants::Registry;
use pd::log::Stored;
use pd::shell::InlinePd;
use pd::{Handle, MemberId};
use pd_server::peers::Peers;
use proto::ferrite_pd::Member;
use tls::Dialer;
use tonic::service::Routes;

use crate::network::Network;
use crate::process::Process;
use crate::shape::Shape;
use crate::store::{self, Disks};

/// Short waits and few heartbeats, because the followers' calls in each virtual second are most of a run's cost.
pub const TIMINGS: Timings = {
    let mut timings = Timings::DEFAULT;
    timings.job_lease = Timings::SHORT.job_lease;
    timings.job_wait = Timings::SHORT.job_wait;
    timings.job_renewal = Duration::from_secs(1);
    timings.scheduled_log = Duration::from_secs(2);
    timings
};
const MEMBER: MemberId = MemberId(1);
/// PD expires leases and runs this often.
const TICK: Duration = Duration::from_millis(500);

/// The contents of all disks of a cluster at one instant.
pub struct Image {
    pd: Stored,
    disks: Disks,
    shape: Shape,
}

/// Dropping it kills them.
pub struct Servers {
    process: Process,
    pd: Rc<RefCell<InlinePd>>,
    image: Rc<Image>,
}

impl Image {
    pub fn empty(shape: Shape, boundaries: Vec<Bytes>) -> Image {
        Image {
            pd: Stored::founding(MEMBER, vec![member(0)]),
            disks: Disks::new(shape.api, shape.stores, boundaries),
            shape,
        }
    }

    /// Does what PD does when it finds itself at a new address.
    pub fn moved(self, cluster: usize) -> Result<Image> {
        let pd = pd::recovery::moved(&self.pd, member(cluster), net::random_id())?;
        Ok(Image { pd, ..self })
    }
}

impl Servers {
    /// Starts the cluster with this index. If the image is another cluster's, its PD does not notice the new addresses, as if it
    /// had the old ones in another network.
    pub async fn start(network: &Network, cluster: usize, mut image: Image) -> Result<Servers> {
        let me = member(cluster);
        image.pd.snapshot.state.members = vec![me.clone()];
        let options = pd::Options {
            member: MEMBER,
            name: me.name,
            client_urls: me.client_urls,
            peer_urls: me.peer_urls,
            cluster_id_if_new: net::random_id(),
            max_peer_count_if_new: image.shape.stores as u32,
            settings_if_new: None,
            split_keys_if_new: Default::default(),
            level_if_new: image.shape.level,
            requires_grants_if_new: false,
            merge_after: Duration::ZERO,
            timings: TIMINGS,
        };
        let servers = Servers {
            process: Process::new(cluster),
            pd: Rc::new(RefCell::new(InlinePd::start(options, image.pd.snapshot.state.clone()))),
            image: Rc::new(image),
        };
        let (pd, weak) = (servers.pd.clone(), Rc::downgrade(&servers.pd));
        servers
            .process
            .after_poll(move || weak.upgrade().iter().for_each(|pd| pd.borrow_mut().run()));
        servers.process.spawn(async move {
            loop {
                runtime::sleep(TICK).await;
                pd.borrow_mut().tick();
            }
        });
        let (network, image) = (network.clone(), servers.image.clone());
        servers
            .with_pd(async move |pd| serve(&network, cluster, &image, pd).await)
            .await?;
        Ok(servers)
    }

    pub fn pd_address(cluster: usize) -> String {
        format!("cluster-{cluster}:2379")
    }

    pub fn image(&self) -> Image {
        let mut pd = self.image.pd.clone();
        pd.snapshot.state = self.pd.borrow().state();
        Image {
            pd,
            disks: self.image.disks.copy(),
            shape: self.image.shape,
        }
    }

    pub async fn raise_level(&self, level: ClusterLevel) -> Result<()> {
        let request = pd::Request::RaiseClusterLevel {
            level,
            members: [MEMBER].into(),
        };
        self.with_pd(async |pd| pd_server::service::ask(&pd, request).await).await?;
        Ok(())
    }

    pub fn kill(&self) {
        self.process.kill();
    }

    pub fn is_running(&self) -> bool {
        self.process.is_alive()
    }

    /// Runs `work` within the servers, as a page of the status does.
    pub async fn with_pd<T: 'static>(&self, work: impl AsyncFnOnce(Handle) -> T + 'static) -> T {
        let handle = self.pd.borrow().handle().clone();
        let (task, output) = async move { work(handle).await }.remote_handle();
        self.process.spawn(task);
        output.await
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.kill();
    }
}

async fn serve(network: &Network, cluster: usize, image: &Image, pd: Handle) -> Result<()> {
    let addresses = Vec::from_iter((0..image.shape.stores).map(|store| format!("cluster-{cluster}:{}", 20160 + store)));
    for served in store::start(&image.disks, pd.clone(), &addresses).await? {
        network.listen(&served.address, served.routes);
    }
    let peers = Peers::new(pd.clone(), member(cluster), image.pd.identity.clone());
    network.listen(&Servers::pd_address(cluster), pd_routes(pd).add_service(peers.into_server()));
    Ok(())
}

fn pd_routes(pd: Handle) -> Routes {
    let tenants = Registry::default();
    tenants.install(&pd.status().tenants);
    pd_server::tenants::follow(&pd, tenants.clone());
    pd_server::etcd::add(pd_server::service::services(pd.clone()), pd.clone())
        .add_service(pd_server::backups::server(pd.clone()))
        .add_service(pd_server::restore::server(pd.clone()))
        .add_service(pd_server::tenants::server(pd, Dialer::plain()))
        .add_service(net::tenants::confirm_server(tenants))
}

fn member(cluster: usize) -> Member {
    let urls = vec![format!("http://{}", Servers::pd_address(cluster))];
    Member {
        id: MEMBER.0,
        name: "pd".to_owned(),
        peer_urls: urls.clone(),
        client_urls: urls,
        is_learner: false,
    }
}
