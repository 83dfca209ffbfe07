//! [`Checkpoint`]: the position of a watch, and its text form.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use base::Ts;

use crate::Error;

/// A timestamp of one cluster. Store it as text, such as `462301749452701697@7412`, and parse that to resume.
///
/// A bare [`Ts`] converts to a checkpoint that any cluster accepts, and compares with one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    pub ts: Ts,
    /// Zero if it is not known.
    pub cluster_id: u64,
}

impl From<Ts> for Checkpoint {
    fn from(ts: Ts) -> Checkpoint {
        Checkpoint { ts, cluster_id: 0 }
    }
}

impl PartialEq<Ts> for Checkpoint {
    fn eq(&self, ts: &Ts) -> bool {
        self.ts == *ts
    }
}

impl PartialOrd<Ts> for Checkpoint {
    fn partial_cmp(&self, ts: &Ts) -> Option<Ordering> {
        self.ts.partial_cmp(ts)
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cluster_id {
            0 => write!(f, "{}", self.ts.0),
            cluster_id => write!(f, "{}@{cluster_id}", self.ts.0),
        }
    }
}

impl FromStr for Checkpoint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Checkpoint, Error> {
        let (ts, cluster_id) = text.split_once('@').unwrap_or((text, "0"));
        match (ts.parse(), cluster_id.parse()) {
            (Ok(ts), Ok(cluster_id)) => Ok(Checkpoint { ts: Ts(ts), cluster_id }),
            _ => Err(Error::invalid(
                "the checkpoint is malformed: expected the checkpoint of a watch, or a timestamp",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_survives_its_text_form() {
        for text in ["5@7", "5"] {
            let checkpoint: Checkpoint = text.parse().expect(text);
            assert_eq!((checkpoint.ts, checkpoint.to_string().as_str()), (Ts(5), text));
        }
        assert!(
            ["", "5@", "@7", "5@7@1", "-1"]
                .iter()
                .all(|text| text.parse::<Checkpoint>().is_err())
        );
    }
}
