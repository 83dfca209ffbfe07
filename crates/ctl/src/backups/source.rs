//! Finds the location and the key of the backups that a command reads.
//!
//! PD knows a schedule's location and the fingerprint of its key, but no secret. Those come from the files that hold them anyway:
//! the configuration of an agent on this machine, or the directory of bundles that has the admin's profile.

use std::path::Path;

use anyhow::{Context, Result, bail};
use backup::{Location, ReadOptions};
use crypto::{KeySource, MasterKey};
use proto::ferrite_agent::{Backups, Place};
use recovery::agent::{Config, Places, destination_place};
use recovery::schedules::Link;

use crate::Args;
use crate::backup_key::KeyArgs;

/// The files of `ferrite bundle create`.
const BUNDLE_PLAN: &str = "cluster.toml";
const BUNDLE_KEY: &str = "backup.key";

/// `text` is a URL, a path, or the name of a schedule. A directory of that name comes first.
pub async fn resolve(global: &Args, text: &str, key: &KeyArgs) -> Result<(Location, ReadOptions)> {
    let (given, br_key) = key.location_to_read(text)?;
    let options = ReadOptions {
        key: br_key,
        api_version: None,
    };
    if pd::backups::check_name("", text).is_err() || Path::new(text).exists() {
        return Ok((given, options));
    }
    let listed = async { Link::connect(&crate::site(global)).await?.list().await };
    let (backups, _) = listed
        .await
        .with_context(|| format!("there is no directory {text}, and PD cannot say if it is a schedule"))?;
    let Some(schedule) = backups.schedules.iter().find(|it| it.name == text && !it.spec().is_standby) else {
        bail!("there is no directory and no backup schedule {text}; see `ferrite ctl backup schedule`");
    };
    let offered = backups.agents.iter().find_map(|agent| agent.place_of(schedule));
    let place = schedule.place.as_ref().or(offered);
    let place =
        place.with_context(|| format!("no agent has had the destination of schedule {text}; pass its location instead"))?;
    let has_key = |location: &Location| destination_place(&place.name, location) == *place;
    let bundles = global.profile.as_deref().and_then(Path::parent);
    let mut known = of_agents(&backups, place).chain(bundles.and_then(|directory| of_bundles(directory, place)));
    let destination = match known.find(|location| location.to_string() == place.location) {
        Some(found) if has_key(&found) => found,
        found => found
            .map_or_else(|| Location::parse(&place.location), Ok)?
            .with_key(given.key().cloned()),
    };
    if !has_key(&destination) {
        let agents = Vec::from_iter(backups.agents.iter().map(|agent| agent.name.as_str())).join(", ");
        bail!(
            "schedule {text} uses {place}, which this command lacks; pass --encryption-key-file, or use the admin's profile in the \
             directory of the bundles, or run it as the user of an agent on its machine ({agents})"
        );
    }
    Ok((destination.join(text), options))
}

/// The files of other machines and users cannot be read.
fn of_agents<'a>(backups: &'a Backups, place: &'a Place) -> impl Iterator<Item = Location> + 'a {
    let paths = backups.agents.iter().map(|agent| Path::new(&agent.config_file));
    paths
        .filter(|path| path.is_file())
        .filter_map(|path| Config::load(path).ok()?.destination(&place.name).ok())
}

fn of_bundles(directory: &Path, place: &Place) -> Option<Location> {
    let plan: toml::Table = std::fs::read_to_string(directory.join(BUNDLE_PLAN)).ok()?.parse().ok()?;
    // Only the plan has the URL's parameters.
    let planned = plan.get("backup-to").and_then(|url| Location::parse(url.as_str()?).ok());
    let planned = planned.filter(|location| location.to_string() == place.location);
    let path = directory.join(BUNDLE_KEY);
    let key = MasterKey::load_repeatable(&KeySource::File { path }).ok();
    Some(planned.or_else(|| Location::parse(&place.location).ok())?.with_key(key))
}
