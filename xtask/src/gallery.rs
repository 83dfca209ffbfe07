//! `gallery`: sample output for visual review.

use anyhow::{Result, bail};

use crate::stage::Report;
use crate::workspace;

/// Write an HTML page that shows the input and output of every thumbnail operation.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// The gallery to write: thumbnails.
    of: String,
    /// The output directory [default: target/gallery].
    #[arg(long)]
    out: Option<std::path::PathBuf>,
}

pub fn run(args: &Args) -> Result<bool> {
    if args.of != "thumbnails" {
        bail!("unknown gallery {:?}: expected thumbnails", args.of);
    }
    let out = args.out.clone().unwrap_or_else(|| workspace::target().join("gallery"));
    let mut command = workspace::cargo(&[
        "run",
        "--quiet",
        "--locked",
        "--package",
        "ferrite-thumbnails",
        "--package",
        workspace::FEATURES,
        "--example",
        "gallery",
        "--",
    ]);
    command.arg(out);
    let mut report = Report::new("gallery");
    report.command("gallery", &mut command);
    Ok(report.finish())
}
