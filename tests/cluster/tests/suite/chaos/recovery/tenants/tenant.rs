//! [`Tenant`]: an application with its keyspace, and what it must be able to read in the primary and in a copy.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base::Ts;
use client::KeyRange;
use rand::rngs::StdRng;
use recovery::Connections;
use recovery::tenants::Tenants;

use super::sessions::Sessions;
use crate::chaos::model::Kind;
use crate::chaos::recovery::site::{Clients, Site};
use crate::chaos::recovery::step::TIMED_ZONE;
use crate::chaos::recovery::term::{Change, Origin, Term};
use crate::chaos::recovery::writer::Writer;
use crate::chaos::recovery::{KINDS, retry, wait};
use history::timeline::{Visibility, Window};

/// The certificate whose grants come and go.
pub const AUDITOR: &str = "auditor";
/// Two of each kind.
const WRITES_PER_STEP: u64 = 4;

pub struct Tenant {
    /// Of its keyspace and of its certificate.
    pub name: String,
    pub id: u32,
    pub writer: Writer,
    pub term: Arc<Term>,
    pub sessions: Sessions,
    /// The primary has had the keyspace and its grant since this time.
    pub since: Ts,
    /// The log must restore all times from this one on.
    pub promised: Option<Ts>,
    pub is_audited: bool,
    /// Requests per second, or zero. The space quota is as many MiB.
    pub quota: u64,
}

impl Tenant {
    /// `number` makes its values unique.
    pub fn start(site: &Site, name: String, id: u32, number: u64) -> Result<Tenant> {
        let term = Term::start(retry("the tenant connects", || site.connect_as(&name, id))?, number)?;
        Ok(Tenant {
            name,
            id,
            writer: Writer::start(&term, number),
            since: term.now()?,
            term,
            sessions: Sessions::default(),
            promised: None,
            is_audited: false,
            quota: 0,
        })
    }

    /// Lets the writer continue, and adds keys that expire soon.
    pub fn write(&mut self, random: &mut StdRng) -> Result<()> {
        self.term.resume_writer();
        self.sessions.write(&self.term, random)?;
        self.writer.wait_for(WRITES_PER_STEP)?;
        self.term.mark()
    }

    pub fn check_present(&self) -> Result<()> {
        for kind in KINDS {
            let (found, view) = self.term.read(kind, "")?;
            self.term.check(view, &found)?;
            self.sessions.check(&self.term.clients, kind, view.window)?;
        }
        Ok(())
    }

    /// Checks that `clients` read a state of `origin`.
    pub fn check_copy(&self, clients: &Clients, kinds: &[Kind], origin: &Origin) -> Result<()> {
        for &kind in kinds {
            let read = || clients.scan(kind, KeyRange::from(..TIMED_ZONE), wait(clients.txn.timestamp())?);
            let (found, view) = (retry("the copy is readable", read)?, origin.view(kind, ""));
            let checked = origin
                .term
                .check(view, &found)
                .and_then(|()| self.sessions.check(clients, kind, view.window));
            checked.with_context(|| format!("a copy of keyspace {} has wrong data", self.name))?;
        }
        Ok(())
    }

    /// Checks that a command has replaced all keys with a state of `origin` since `from`, and adds that to the timeline.
    pub fn on_replaced(&mut self, author: &'static str, from: Ts, origin: &Origin) -> Result<()> {
        self.check_copy(&self.term.clients, &KINDS, origin)?;
        let window = Window::new(from, self.term.now()?);
        self.term.adopt(
            &KINDS,
            &Change {
                author,
                prefix: "",
                visibility: Visibility::Restore,
                window,
            },
            origin,
        )?;
        self.sessions.on_replaced();
        self.promised = None;
        Ok(())
    }

    pub fn check_isolation(&self, site: &Site, all: &[Tenant]) -> Result<()> {
        for Tenant { name, .. } in all.iter().filter(|other| other.id != self.id) {
            ensure!(
                !may_read(site, name, self.id)?,
                "tenant {name} can read keyspace {} in {}",
                self.name,
                site.name
            );
        }
        Ok(())
    }

    pub fn check_policy(&self, site: &Site) -> Result<()> {
        let Tenant {
            name,
            id,
            is_audited,
            quota,
            ..
        } = self;
        ensure!(
            may_read(site, name, *id)?,
            "tenant {name} cannot read its keyspace in {}",
            site.name
        );
        let found = may_read(site, AUDITOR, *id)?;
        ensure!(
            found == *is_audited,
            "the auditor's access to {name} in {} is {found}, expected {is_audited}",
            site.name
        );
        let limited = describe(site)?.policy.keyspaces.into_iter().find(|limited| limited.id == *id);
        let found = limited.and_then(|limited| limited.quota).unwrap_or_default();
        ensure!(
            (found.requests_per_second, found.space_bytes) == (*quota, quota << 20),
            "{name} has {found:?} in {}, expected {quota}",
            site.name
        );
        Ok(())
    }
}

pub fn describe(site: &Site) -> Result<Tenants> {
    Ok(wait(Tenants::read(&Connections::new(site.clients.txn.pd())))?)
}

pub fn keyspace_id(site: &Site, name: &str) -> Result<u32> {
    let found = describe(site)?.keyspaces.into_iter().find(|keyspace| keyspace.name == name);
    Ok(found.with_context(|| format!("{} has no keyspace {name}", site.name))?.id)
}

pub fn may_read(site: &Site, certificate: &str, keyspace: u32) -> Result<bool> {
    retry("a read is served or denied", || {
        match site
            .connect_as(certificate, keyspace)
            .and_then(|clients| Ok(wait(clients.raw.get("a0"))?))
        {
            Err(error) if format!("{error:#}").contains("permission denied") => Ok(false),
            read => read.map(|_| true),
        }
    })
}
