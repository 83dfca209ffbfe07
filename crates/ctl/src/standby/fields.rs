//! The columns that describe a standby.

use backup::Coverage;
use base::{Ts, WallTime};
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint};
use recovery::standby::Standby;

use crate::output::{Field, precise_time};

pub fn standby_fields(Standby { span, keys, state }: &Standby) -> Vec<Field> {
    let is_compared = state.compared_ts > 0 && state.compared_ts == state.source_ts;
    [
        key_fields(keys, span),
        point_fields(state),
        vec![("compared", is_compared.into())],
    ]
    .concat()
}

pub fn key_fields(keys: &Coverage, span: &Span) -> Vec<Field> {
    vec![("keys", keys.to_string().into()), data_field(span)]
}

pub fn data_field(span: &Span) -> Field {
    ("data", if span.family() == Family::Txn { "txn" } else { "raw" }.into())
}

pub fn point_fields(checkpoint: &StandbyCheckpoint) -> Vec<Field> {
    let ts = Some(Ts(checkpoint.source_ts)).filter(|ts| *ts > Ts(0));
    let time = match checkpoint.source_time_ms {
        // Release 0.3.0 records no time.
        0 => ts.map(Ts::physical_ms),
        time_ms => Some(time_ms),
    };
    vec![
        ("source_cluster_id", checkpoint.source_cluster_id.into()),
        ("source_time", time.map(WallTime).map(precise_time).into()),
        ("source_ts", ts.map(|ts| ts.0).into()),
    ]
}
