//! The packets that each network fault drops.
//!
//! A *directed link* consists of the connections that one node opens to another. It breaks as it would behind a firewall, so the
//! connections in the other direction keep working.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::plan::{Fault, Shape};
use crate::chaos::network::host;
use crate::chaos::network::lan::address;

/// Returns the `nft` expressions for a fault that begins on the store `node`, while the node `pd_leader` leads PD.
pub fn lost_packets(shape: Shape, node: usize, fault: Fault, pd_leader: usize, random: &mut StdRng) -> Vec<String> {
    let own = address(node);
    match fault {
        Fault::Isolation => vec![format!("ip saddr {own}"), format!("ip daddr {own}")],
        Fault::Partition => shape.store_nodes().flat_map(|other| between(node, other)).collect(),
        Fault::Firewall => {
            let [_, store, _] = host(node).listens;
            vec![format!("ip daddr {own} tcp dport {}", store.port())]
        }
        Fault::BrokenLinks => {
            let others = shape.store_nodes().chain(shape.pd_nodes()).filter(|other| *other != node);
            let mut links: Vec<String> = others.flat_map(|other| [link(node, other), link(other, node)]).collect();
            links.shuffle(random);
            links.truncate(random.random_range(1..=links.len() * 2 / 3));
            links
        }
        Fault::PdLeaderLink => {
            // Another member stands for the one that would run on the store's machine.
            let member = shape.pd_nodes().find(|member| *member != pd_leader);
            let machine = member.into_iter().chain([node]);
            machine.flat_map(|process| between(process, pd_leader)).collect()
        }
        _ => Vec::new(),
    }
}

fn between(a: usize, b: usize) -> [String; 2] {
    [(a, b), (b, a)].map(|(from, to)| format!("ip saddr {} ip daddr {}", address(from), address(to)))
}

fn link(from: usize, to: usize) -> String {
    let ports = host(to).listens.map(|listens| listens.port().to_string()).join(", ");
    format!("ip saddr {} ip daddr {} tcp dport {{ {ports} }}", address(from), address(to))
}
