//! Commands without keys, for use in scripts and `MULTI`. A proxy answers them itself otherwise.

use bytes::Bytes;

use super::args::wrong_arity;
use crate::Reply;
use crate::context::{Context, Outcome};

pub fn ping(_cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    match args {
        [_] => Ok(Reply::status("PONG")),
        [_, message] => Ok(Reply::Bulk(message.clone())),
        _ => Err(wrong_arity(args)),
    }
}

pub fn time(cx: &mut Context<'_>, _args: &[Bytes]) -> Outcome {
    let parts = [cx.now_ms() / 1000, cx.now_ms() % 1000 * 1000];
    Ok(Reply::bulks(parts.map(|part| part.to_string().into())))
}
