//! Checks that the target protects the data as the source does: with a fence, with grants and with encryption (RFC 51).

use super::FollowOptions;
use crate::Connections;
use crate::standby::Route;
use crate::tenants::{self, Tenants};
use crate::transfer::{Dataset, Error, Result};

/// The tenants of both clusters at the follower's start. A side has none if it is TiKV, or if the follower is no admin there.
pub(super) struct Sides {
    pub source: Option<Tenants>,
    pub target: Option<Tenants>,
}

impl Sides {
    /// Fails if the follower cannot fence the target or copy the grants, unless `options` allow that.
    pub async fn read(route: &Route, options: &FollowOptions) -> Result<Sides> {
        let read = async |side: &Dataset, cluster: &'static str| {
            if side.pd().is_tikv() {
                return Ok(None);
            }
            match Tenants::read(&Connections::new(side.pd())).await.map_err(Error::from) {
                Err(error) if error.is_denied() && !options.is_all() && options.allow_unprotected => Ok(None),
                Err(error) if error.is_denied() && !options.is_all() => Err(Error::NoAdminRole { cluster }),
                read => read.map(Some),
            }
        };
        if route.to.pd().is_tikv() && !options.allow_unprotected {
            return Err(Error::TikvTarget);
        }
        Ok(Sides {
            source: read(&route.from, "source").await?,
            target: read(&route.to, "target").await?,
        })
    }

    /// Fails if a new standby would expose keys that the source protects.
    pub async fn check_new(&self, route: &Route, options: &FollowOptions) -> Result<()> {
        let Some(source) = &self.source else { return Ok(()) };
        if source.policy.requires_encryption() && !options.allow_unencrypted {
            let node = match self.target {
                Some(_) => tenants::find_plain_node(&route.to.connections).await?,
                None => Some("the target".to_owned()),
            };
            node.map_or(Ok(()), |node| Err(Error::PlainTarget { node }))?;
        }
        if let Some(target) = &self.target
            && source.policy.enforces_grants()
            && !options.skip_grants
            && let Some(reason) = super::tenants::reason_to_stay_open(target, route, options).await?
        {
            return Err(Error::OpenTarget { reason });
        }
        Ok(())
    }
}
