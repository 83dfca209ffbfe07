//! Five Raft nodes in memory on one thread. The example forms a group, replicates entries, transfers the leadership and replaces
//! a failed member. Run it with `cargo run --example five_nodes [-- --seed 7]`, and read `docs/internals/raft.md` alongside it.
//!
//! The run is deterministic: time is a count of ticks, messages arrive in order, and election timeouts come from the seed. The
//! exit code is 0 if every check passes, and 1 otherwise.

mod cluster;
mod disk;
mod node;

use std::collections::BTreeMap;
use std::process::ExitCode;

use raft::eraftpb::ConfChangeType;

use cluster::{Cluster, check};
use disk::Disk;
use node::{Node, conf_change, new_node};

/// The first node starts from an empty snapshot at this position, so that every later member needs a snapshot too.
const START: (u64, u64) = (1, 1);

fn heading(text: &str, look_at: &str) {
    println!("\n{text}\n   source: {look_at}");
}

fn one_voter(cluster: &mut Cluster) -> Result<(), String> {
    heading(
        "1. One voter. Like every node, node 1 starts as a follower (Raft paper, section 5.2).",
        "node.rs: new_node, tick",
    );
    let mut disk = Disk {
        start: START,
        applied_index: START.0,
        ..Disk::default()
    };
    (disk.hard_state.term, disk.hard_state.commit) = (START.1, START.0);
    disk.members.set_voters(vec![1]);
    cluster.nodes.insert(1, new_node(1, disk));
    cluster.wait("node 1 to become the leader", |c| c.leader() == Some(1))?;
    let term = cluster.leading()?.raft.term;
    cluster.say(format!(
        "node 1 timed out and voted for itself, which is a majority of one. It is the leader in term {term}."
    ));
    check(term == START.1 + 1, "one election must increment the term once")
}

fn five_voters(cluster: &mut Cluster) -> Result<(), String> {
    heading(
        "2. Five voters. Each joins through a membership change, which is a log entry (section 6; thesis 4.1).",
        "node.rs: conf_change, apply; disk.rs: install",
    );
    for id in 2..=5 {
        cluster.start_empty(id);
        cluster.change_members(conf_change(&[(ConfChangeType::AddNode, id)]))?;
        let voters: Vec<_> = (1..=id).collect();
        cluster.wait("the new voter to learn the membership", |c| c.agrees(0, &voters))?;
        let start = cluster.nodes[&id].store().start.0;
        cluster.say(format!(
            "node {id} started empty and received a snapshot at index {start}, then the later entries. Voters: {voters:?}."
        ));
    }
    check(
        cluster.snapshots_sent == 4,
        format!("expected four snapshots, got {}", cluster.snapshots_sent),
    )
}

fn hundred_entries(cluster: &mut Cluster) -> Result<(), String> {
    heading(
        "3. Replication. The leader proposes 100 entries. Each commits once three of five nodes store it (section 5.3).",
        "node.rs: on_ready",
    );
    for n in 0..100 {
        cluster.propose(&format!("key{n:03}=value{n}"))?;
    }
    let (committed, term) = (cluster.leading()?.raft.raft_log.committed, cluster.leading()?.raft.term);
    cluster.say(format!(
        "the leader committed index {committed} without a tick: messages drive replication."
    ));
    cluster.wait("all nodes to apply 100 entries", |c| c.agrees(100, &[1, 2, 3, 4, 5]))?;
    cluster.say(format!(
        "all nodes applied key000 to key099. Index {committed} = 1 initial + 1 empty entry of term {term} + 4 changes + 100."
    ));
    check(
        committed == START.0 + 4 + 1 + 100,
        format!("the commit index {committed} does not match the number of proposals"),
    )
}

fn transfer_leader(cluster: &mut Cluster) -> Result<(), String> {
    heading(
        "4. Leader transfer. The leader brings node 3 up to date and makes it campaign immediately (thesis 3.10).",
        "main.rs: transfer_leader",
    );
    let term = cluster.leading()?.raft.term;
    cluster.leading()?.transfer_leader(3);
    cluster.settle();
    let (leader, now) = (cluster.leader(), cluster.leading()?.raft.term);
    cluster.say(format!(
        "node 3 is the leader in term {now}. No timeout elapsed, and the voters ignored their live leader."
    ));
    check(
        leader == Some(3) && now == term + 1,
        format!("expected leader 3 in term {}, got {leader:?} in term {now}", term + 1),
    )
}

fn replace_node(cluster: &mut Cluster) -> Result<(), String> {
    heading(
        "5. Leader failure. Node 3 is lost with its disk, and node 6 replaces it under a new ID (section 7).",
        "disk.rs: compact, snapshot; cluster.rs: deliver",
    );
    cluster.nodes.remove(&3);
    cluster.say("node 3 is gone. The others notice only that its heartbeats stop.");
    cluster.wait("a new leader", |c| c.leader().is_some())?;
    let (leader, term) = (cluster.leading()?.raft.id, cluster.leading()?.raft.term);
    cluster.say(format!(
        "node {leader} timed out and won the pre-vote and the vote. It is the leader in term {term}."
    ));

    for n in 100..105 {
        cluster.propose(&format!("key{n:03}=value{n}"))?;
    }
    cluster.wait("the four remaining nodes to apply 105 entries", |c| {
        c.nodes.values().all(|node| node.store().applied.len() == 105)
    })?;
    cluster.nodes.values_mut().for_each(|node| node.mut_store().compact());
    let start = cluster.leading()?.store().start.0;
    cluster.say(format!(
        "four of five are a majority and commit five more entries. They compact their logs up to index {start}."
    ));

    cluster.start_empty(6);
    cluster.change_members(conf_change(&[(ConfChangeType::RemoveNode, 3), (ConfChangeType::AddNode, 6)]))?;
    cluster.wait("node 6 to replace node 3", |c| c.agrees(105, &[1, 2, 4, 5, 6]))?;
    let disk = cluster.nodes[&6].store();
    cluster.say("two changes at once use joint consensus: they need majorities of the old and new members (section 6).");
    cluster.say(format!(
        "node 6 received a snapshot at index {} with {} commands, then the later entries.",
        disk.start.0,
        disk.applied.len()
    ));
    check(disk.start.0 >= start, "node 6 has entries that every other node compacted")
}

fn all_equal(cluster: &mut Cluster) -> Result<(), String> {
    heading(
        "6. Verification. The new group commits five more entries, and all logs are compared.",
        "main.rs: all_equal",
    );
    for n in 105..110 {
        cluster.propose(&format!("key{n:03}=value{n}"))?;
    }
    cluster.wait("all nodes to apply 110 entries", |c| c.agrees(110, &[1, 2, 4, 5, 6]))?;
    let expected: Vec<_> = (0..110).map(|n| format!("key{n:03}=value{n}")).collect();
    let entries = |node: &Node| {
        node.store()
            .entries
            .iter()
            .map(|e| (e.index, (e.term, e.data.clone())))
            .collect::<BTreeMap<_, _>>()
    };
    for (id, node) in &cluster.nodes {
        check(
            node.store().applied == expected,
            format!("node {id} applied different commands, or in a different order"),
        )?;
        let mine = entries(node);
        for (other_id, other) in &cluster.nodes {
            let theirs = entries(other);
            let differs = mine
                .iter()
                .find(|(index, entry)| theirs.get(index).is_some_and(|other| other != *entry));
            check(differs.is_none(), format!("logs of {id} and {other_id} differ: {differs:?}"))?;
        }
        let (start, last) = (node.store().start.0, node.raft.raft_log.last_index());
        cluster.say(format!(
            "node {id}: snapshot up to {start}, log up to {last}, all 110 commands applied in order."
        ));
    }
    Ok(())
}

/// Runs all steps. The error describes the check that failed.
fn run(seed: u64) -> Result<Cluster, String> {
    let mut cluster = Cluster::new(seed);
    for step in [
        one_voter,
        five_voters,
        hundred_entries,
        transfer_leader,
        replace_node,
        all_equal,
    ] {
        step(&mut cluster)?;
    }
    Ok(cluster)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let seed = match &arguments[..] {
        [] => Some(7),
        [flag, value] if flag == "--seed" => value.parse().ok(),
        _ => None,
    };
    let Some(seed) = seed else {
        eprintln!("usage: five_nodes [--seed NUMBER]");
        return ExitCode::from(2);
    };
    println!(
        "Five Raft nodes in memory, seed {seed}. A tick is the unit of time; docs/internals/raft.md walks through the code."
    );
    match run(seed) {
        Ok(cluster) => {
            println!(
                "\nAll checks passed after {} ticks and {} snapshots.",
                cluster.ticks, cluster.snapshots_sent
            );
            ExitCode::SUCCESS
        }
        Err(what) => {
            println!("\nCHECK FAILED: {what}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_checks_pass_for_any_seed() {
        for seed in 0..50 {
            let cluster = run(seed).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
            assert_eq!(cluster.nodes.keys().copied().collect::<Vec<_>>(), [1, 2, 4, 5, 6]);
        }
    }

    #[test]
    fn same_seed_gives_same_run() {
        assert_eq!(run(7).map(|c| (c.ticks, c.leader())), run(7).map(|c| (c.ticks, c.leader())));
    }
}
