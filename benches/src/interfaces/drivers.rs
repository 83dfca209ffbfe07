//! The drivers that are written in Rust. That includes those of both peers, so that no slow client counts against a peer.

mod commands;
mod etcd;
mod http;
pub mod postgresql;
mod rust;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use futures::future::try_join_all;

use super::job::Work;
use super::servers::System;

#[derive(clap::Args)]
pub struct Args {
    driver: Driver,
    address: String,
    pool: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Driver {
    Rust,
    Http,
    Ctl,
    Postgresql,
    Etcd,
    Psql,
    Etcdctl,
}

/// The size of the values that a caller has read, or `None` if the driver lacks the call.
type Read = Result<Option<usize>>;

impl Driver {
    pub fn system(self) -> System {
        match self {
            Driver::Rust | Driver::Http | Driver::Ctl => System::Ferrite,
            Driver::Postgresql | Driver::Psql => System::Postgresql,
            Driver::Etcd | Driver::Etcdctl => System::Etcd,
        }
    }

    pub fn is_command(self) -> bool {
        matches!(self, Driver::Ctl | Driver::Psql | Driver::Etcdctl)
    }
}

/// Executes the jobs of the standard input, on the runtime that `#[tokio::main]` builds.
pub fn run(args: &Args) -> Result<()> {
    let (runtime, address) = (tokio::runtime::Runtime::new()?, args.address.as_str());
    let _entered = runtime.enter();
    let start: Box<dyn Fn(Arc<Work>, u64) -> tokio::task::JoinHandle<Read>> = match args.driver {
        Driver::Rust => {
            let db = runtime.block_on(client::open(address))?;
            Box::new(move |work, caller| tokio::spawn(rust::run(db.clone(), work, caller)))
        }
        Driver::Http => {
            let port = http::Port::new(address);
            Box::new(move |work, caller| {
                let port = port.clone();
                tokio::task::spawn_blocking(move || port.run(&work, caller))
            })
        }
        Driver::Postgresql => {
            let pool = Arc::new(postgresql::Pool::new(address));
            Box::new(move |work, caller| tokio::spawn(pool.clone().run(work, caller)))
        }
        Driver::Etcd => {
            let member = runtime.block_on(etcd::Member::connect(address))?;
            Box::new(move |work, caller| tokio::spawn(member.clone().run(work, caller)))
        }
        driver => {
            let shell = Arc::new(commands::Shell::new(driver, address, args.pool.with_extension("csv")));
            Box::new(move |work, caller| {
                let shell = shell.clone();
                tokio::task::spawn_blocking(move || shell.run(&work, caller))
            })
        }
    };
    let pool = Bytes::from(std::fs::read(&args.pool)?);
    for line in std::io::stdin().lines() {
        let work = Arc::new(Work::parse(&line?, pool.clone())?);
        let callers = runtime.block_on(try_join_all((0..work.job.callers).map(|caller| start(work.clone(), caller))))?;
        let read: Option<usize> = callers.into_iter().sum::<Read>()?;
        println!("{}", read.map_or("-".to_owned(), |bytes| bytes.to_string()));
    }
    Ok(())
}
