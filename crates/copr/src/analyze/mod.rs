//! `ANALYZE TABLE`: the statistics of one region, which TiDB merges.

mod columns;
mod histogram;
mod index;
mod rows;
mod sketch;

use crate::job::Consumer;
use crate::tipb::{self, AnalyzeType};
use crate::{Error, Options, Result};

pub fn new(request: &tipb::AnalyzeRequest, options: &Options) -> Result<Box<dyn Consumer>> {
    let unknown = |_| Error::unsupported(format!("analyze type {}", request.tp));
    Ok(
        match (
            AnalyzeType::try_from(request.tp).map_err(unknown)?,
            &request.idx_req,
            &request.col_req,
        ) {
            (AnalyzeType::FullSampling, _, Some(columns)) => Box::new(rows::Sampler::new(columns, options)?),
            (AnalyzeType::Column, _, Some(columns)) => Box::new(columns::Sampler::new(columns, None, options)?),
            (AnalyzeType::Mixed, Some(index), Some(columns)) => Box::new(columns::Sampler::new(columns, Some(index), options)?),
            (AnalyzeType::Index, Some(index), _) => Box::new(index::IndexStatistics::new(index, false)?),
            (AnalyzeType::CommonHandle, Some(index), _) => Box::new(index::IndexStatistics::new(index, true)?),
            _ => return Err(Error::malformed("analyze request: it lacks its parameters")),
        },
    )
}
