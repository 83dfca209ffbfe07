//! Tests which PD member gets the requests while the leader does not respond.

use std::net::{Ipv4Addr, TcpListener};

use axum::Router;
use base::ClusterId;
use net::listen::Served;
use proto::pdpb::pd_server::{Pd, PdServer};
use proto::pdpb::{GetMembersRequest, GetMembersResponse, Member, ResponseHeader};
use tls::Dialer;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::serve;
use crate::directory::View;
use crate::{Entry, Options};

struct Follower {
    leader: String,
}

#[tonic::async_trait]
impl Pd for Follower {
    async fn get_members(&self, _: Request<GetMembersRequest>) -> Result<Response<GetMembersResponse>, Status> {
        Ok(Response::new(GetMembersResponse {
            header: Some(ResponseHeader {
                cluster_id: test_pd::CLUSTER,
                ..Default::default()
            }),
            leader: Some(Member {
                client_urls: vec![format!("http://{}", self.leader)],
                ..Default::default()
            }),
            ..Default::default()
        }))
    }
}

#[tokio::test]
async fn a_slow_leader_keeps_its_requests_until_it_is_down() {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let leader = silent.local_addr().unwrap().to_string();
    let follower = serve(Served {
        routes: Routes::new(PdServer::new(Follower { leader: leader.clone() })).into_axum_router(),
        ..Served::default()
    });
    let entry = Entry::start(Options {
        cluster: ClusterId(test_pd::CLUSTER),
        members: vec![follower.address.to_string(), leader.clone()],
        dialer: Dialer::plain(),
        local: None,
        own_routes: Router::new(),
        memory_bytes: 1 << 20,
    });
    let directory = &entry.shared.directory;
    let wait_for = async |address: String| {
        let is_chosen = |view: &View| view.pd.address == address;
        for _ in 0..15 {
            let view = directory.refreshed(is_chosen).await;
            if is_chosen(&view) {
                return view;
            }
        }
        panic!("the requests for PD do not go to {address}");
    };

    let view = wait_for(leader).await;
    drop(silent);
    assert!(view.pd.connect().await.is_err());
    wait_for(follower.address.to_string()).await;
}
