//! `standby switch-over`.

use std::io::Write;

use anyhow::{Result, ensure};
use recovery::standby::{Switched, Switchover};

use super::fields::standby_fields;
use crate::Args;
use crate::output::Output;
use crate::transfer::{SourceArgs, print_notices};

/// Fence the source, wait for its last write, and promote its standby; exit code 1 if there is no standby.
///
/// Leave the standby running: it stops by itself. The source must be a Ferrite cluster. Without --yes, the command only checks
/// that it can finish. It is safe to repeat. See docs/operate/switch-over.md.
#[derive(Debug, clap::Args)]
pub struct SwitchOverArgs {
    /// Switch over only these jobs of `ferrite ctl job` [default: every standby of the source].
    #[arg(value_name = "JOB")]
    ids: Vec<String>,
    /// How long to wait for the standby to catch up, before and after the source is fenced.
    #[arg(long, value_name = "SPAN", default_value = "60s", value_parser = str::parse::<base::TimeSpan>)]
    wait: base::TimeSpan,
    /// Confirm that the source rejects all writes to these keys from now on.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    source: SourceArgs,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &SwitchOverArgs) -> Result<bool> {
    let switchover = Switchover {
        source: &args.source.site(global, None)?,
        target: &crate::site(global),
        ids: &args.ids,
        allow_partial: !args.ids.is_empty(),
        wait: args.wait.0,
        notify: &print_notices(),
    };
    let outcome = if args.yes {
        switchover.run().await?
    } else {
        switchover.check().await?
    };
    let (standbys, is_done) = match outcome {
        Switched::NoStandby => {
            eprintln!("this cluster has no standby of that source; see `ferrite ctl job`");
            return Ok(false);
        }
        Switched::Ready(standbys) => (standbys, false),
        Switched::Done(standbys) => (standbys, true),
        Switched::AlreadyDone(standbys) => {
            eprintln!("these keys are already switched over");
            (standbys, true)
        }
    };
    out.table(standbys.iter().map(standby_fields).collect())?;
    out.flush()?;
    ensure!(
        is_done,
        "nothing was changed: pass --yes to fence these keys in the source, and to promote them here"
    );
    Ok(true)
}
