//! Keeps the addresses in profiles at PD's current members.
//!
//! A list of all the old members becomes one of all the new members. Any other list was edited, for example to name a load
//! balancer, and only loses the hosts that have left.

use super::plan::{ENTRY_PORT, PD_PORT, Plan, address};

pub fn with_current_addresses(profile: &str, old: &Plan, new: &Plan) -> String {
    let lines = profile.split_inclusive('\n');
    String::from_iter(lines.map(|line| updated(line, old, new).unwrap_or_else(|| line.to_owned())))
}

/// Returns `None` if the line stays.
fn updated(line: &str, old: &Plan, new: &Plan) -> Option<String> {
    let (name, list) = line.split_once('=')?;
    let name = ["endpoints", "entry-endpoints"]
        .into_iter()
        .find(|known| *known == name.trim())?;
    let before = Vec::from_iter(list.split(',').map(|one| one.trim().to_owned()));
    let mut after = before.clone();
    for port in [PD_PORT, ENTRY_PORT] {
        for host in new.known_hosts.iter().filter(|host| !new.hosts.contains(host)) {
            after.retain(|one| *one != address(host, port));
        }
        if after.is_empty() || before == old.members(port) {
            after = new.members(port);
        }
    }
    (after != before).then(|| format!("{name} = {}\n", after.join(",")))
}
