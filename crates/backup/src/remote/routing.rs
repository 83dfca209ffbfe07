//! Routes calls while regions split, move and change leaders.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::{RegionSpan, Span};
use proto::kvrpcpb::Context;
use proto::{metapb, pdpb};

use super::{Connections, retry};
use crate::{Error, Result, span};

const REGIONS_PER_PAGE: usize = 1024;

/// The part of a span that is in one region.
pub struct Route {
    pub region: metapb::Region,
    pub leader: metapb::Peer,
    pub span: Span,
}

/// Routing requires only PD, so it also works with TiKV.
impl Connections {
    pub fn id(&self) -> u64 {
        self.pd().cluster_id()
    }

    pub fn region_span(&self, route: &Route) -> RegionSpan {
        RegionSpan {
            cluster_id: self.id(),
            region_id: route.region.id,
            epoch: route.region.region_epoch,
            span: Some(route.span.clone()),
            ..RegionSpan::default()
        }
    }

    /// Addresses the route's leader in a request of TiKV's protocol.
    pub fn context(&self, route: &Route) -> Context {
        Context {
            cluster_id: self.id(),
            region_id: route.region.id,
            region_epoch: route.region.region_epoch,
            peer: Some(route.leader),
            ..Context::default()
        }
    }

    /// Passes the regions that overlap `span` to `visit`, in key order.
    pub async fn scan_regions(&self, span: &Span, mut visit: impl FnMut(pdpb::Region) -> Result<()>) -> Result<()> {
        let mut remaining = Some(span.clone());
        while let Some(span) = remaining {
            let (page, rest) = self.scan_page(&span).await?;
            page.into_iter().try_for_each(&mut visit)?;
            remaining = rest;
        }
        Ok(())
    }

    /// Cuts `spans` at the current region boundaries, so that the parts can run in parallel. Returns them in key order.
    pub async fn partition(&self, spans: &[Span]) -> Result<Vec<Span>> {
        // A new phase of a job must not use the routes from before the previous one.
        self.routes.forget();
        let (mut parts, mut remaining) = (Vec::new(), spans.to_vec());
        while !remaining.is_empty() {
            parts.extend(self.take_parts(&mut remaining).await?);
        }
        parts.sort_by(|a, b| a.start.cmp(&b.start));
        Ok(parts)
    }

    /// Runs `step` from the start of `span` to its end, with retries. Each step returns the end of the range that it has covered.
    pub async fn walk(&self, span: Span, mut step: impl AsyncFnMut(Route) -> Result<Bytes>) -> Result<()> {
        let mut remaining = Some(span);
        while let Some(rest) = remaining {
            let mut is_retry = false;
            let reached = retry(async || {
                let route = self.route(&rest, std::mem::replace(&mut is_retry, true)).await?;
                step(route).await
            })
            .await?;
            remaining = span::after(&rest, &reached);
        }
        Ok(())
    }

    /// Runs `visit` for each region's part of `spans`, with retries, for `concurrency` regions at a time.
    pub async fn visit_regions(
        &self,
        spans: &[Span],
        concurrency: usize,
        visit: impl AsyncFn(&Route) -> Result<()>,
    ) -> Result<()> {
        let step = async |route| visit(&route).await.map(|()| route.span.end);
        self.routes.forget();
        let mut remaining = spans.to_vec();
        while !remaining.is_empty() {
            let walks = stream::iter(self.take_parts(&mut remaining).await?).map(|part| self.walk(part, &step));
            walks.buffer_unordered(concurrency).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Removes one page of regions from the start of each span. Returns those parts in key order.
    async fn take_parts(&self, remaining: &mut Vec<Span>) -> Result<Vec<Span>> {
        let mut parts = Vec::new();
        for mut span in std::mem::take(remaining) {
            let (page, rest) = self.scan_page(&span).await?;
            if let Some(rest) = rest {
                span.end.clone_from(&rest.start);
                remaining.push(rest);
            }
            for found in page {
                let start = found.region.unwrap_or_default().start_key;
                if start > span.start && span::is_before(&start, &span.end) {
                    parts.push(Span {
                        end: start.clone(),
                        ..span.clone()
                    });
                    span.start = start;
                }
            }
            parts.push(span);
        }
        parts.sort_by(|a, b| a.start.cmp(&b.start));
        Ok(parts)
    }

    /// Returns the first regions of `span`, and what they leave of it.
    async fn scan_page(&self, span: &Span) -> Result<(Vec<pdpb::Region>, Option<Span>)> {
        let scan = async || {
            Ok(self
                .pd()
                .scan_regions(span.start.clone(), span.end.clone(), REGIONS_PER_PAGE)
                .await?)
        };
        let page = retry(scan).await?;
        let last = page.get(REGIONS_PER_PAGE - 1).and_then(|found| found.region.as_ref());
        let rest = last.and_then(|region| span::after(span, &region.end_key));
        Ok((page, rest))
    }

    async fn route(&self, span: &Span, is_retry: bool) -> Result<Route> {
        let found = if is_retry {
            self.pd().region(span.start.clone()).await?
        } else {
            self.routes.region(&span.start).await?
        };
        let region = found.region.unwrap_or_default();
        let part = span::clip(span, &region.start_key, &region.end_key).filter(|part| part.start == span.start);
        match part.zip(found.leader) {
            Some((span, leader)) => Ok(Route { region, leader, span }),
            None => Err(Error::Region {
                region: region.id,
                reason: "PD knows no leader for the key".into(),
            }),
        }
    }
}
