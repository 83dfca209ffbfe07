//! The columns that describe a standby.

use backup::Coverage;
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
    let (ts, time) = (
        Some(checkpoint.source_ts).filter(|ts| *ts > 0),
        recovery::migrate::source_time(checkpoint),
    );
    vec![
        ("source_cluster_id", checkpoint.source_cluster_id.into()),
        ("source_time", time.map(precise_time).into()),
        ("source_ts", ts.into()),
    ]
}
