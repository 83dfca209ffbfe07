//! `standby`: the flags and output of [`recovery::standby`].

mod fields;
mod follow;
mod promote;
mod status;
mod switch_over;

use std::io::Write;

use anyhow::Result;
use proto::ferrite_agent::Spec;

use crate::Args;
use crate::backups::schedule::create_standby;
use crate::output::Output;

const EXAMPLES: &str = "\
Examples:
  export FERRITE_PROFILE=west/admin.profile
  ferrite ctl standby start primary
  ferrite ctl standby status
  ferrite ctl standby compare --from-profile east/admin.profile
  ferrite ctl standby switch-over --from-profile east/admin.profile --yes

--profile names the standby, and --from-profile its source. See docs/operate/standby.md.";

/// Keep this cluster a copy of another one, and switch over or fail over to it.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct StandbyArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show the role of the keys, and the lag of each standby (the default).
    #[command(alias = "list")]
    Status,
    /// Have this cluster's agents keep it a standby of a whole cluster, until a switchover or a promotion.
    Start {
        /// The name of a source in the agents' configuration. Bundles call it `primary`.
        source: String,
        /// The name of the standby in `ferrite ctl backup schedule`.
        #[arg(long, default_value = "standby")]
        name: String,
        /// Confirm that this cluster loses the data that the source lacks, as an old primary does after a failover.
        #[arg(long)]
        yes: bool,
        /// Do not copy the source's grants and quotas. In an open cluster, every client can then use the keys.
        #[arg(long)]
        skip_grants: bool,
        /// Start although the source encrypts its data, and this cluster does not.
        #[arg(long)]
        allow_unencrypted: bool,
    },
    Follow(follow::FollowArgs),
    Compare(follow::CompareArgs),
    SwitchOver(switch_over::SwitchOverArgs),
    Promote(promote::PromoteArgs),
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &StandbyArgs) -> Result<bool> {
    match args.action.as_ref().unwrap_or(&Action::Status) {
        Action::Status => Box::pin(status::run(global, out)).await,
        Action::Start {
            source,
            name,
            yes,
            skip_grants,
            allow_unencrypted,
        } => {
            let spec = Spec {
                may_overwrite: *yes,
                skips_grants: *skip_grants,
                allows_unencrypted: *allow_unencrypted,
                ..Spec::standby_of(source)
            };
            Box::pin(create_standby(global, name, spec)).await.map(|()| true)
        }
        Action::Follow(args) => Box::pin(args.run(global, out)).await,
        Action::Compare(args) => Box::pin(args.run(global, out)).await,
        Action::SwitchOver(args) => Box::pin(switch_over::run(global, out, args)).await,
        Action::Promote(args) => Box::pin(promote::run(global, out, args)).await,
    }
}
