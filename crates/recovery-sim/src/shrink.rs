//! Shortens a failing sequence. It is pure: the caller replays the candidates.

use crate::step::{Sequence, Step};

/// Returns a sequence that `fails`, and from which no step, interruption or argument can be removed.
pub fn shrink(mut sequence: Sequence, mut fails: impl FnMut(&Sequence) -> bool) -> Sequence {
    let mut is_stable = false;
    while !std::mem::replace(&mut is_stable, true) {
        for simplify in SIMPLIFICATIONS {
            for index in (0..sequence.0.len()).rev() {
                let mut candidate = sequence.clone();
                candidate.0.splice(index..=index, simplify(sequence.0[index]));
                if candidate != sequence && !candidate.0.is_empty() && fails(&candidate) {
                    (sequence, is_stable) = (candidate, false);
                }
            }
        }
    }
    sequence
}

const SIMPLIFICATIONS: [fn(Step) -> Option<Step>; 5] = [
    |_| None,
    |step| {
        Some(Step {
            interruption: None,
            ..step
        })
    },
    |step| Some(Step { on: 0, dir: 0, ..step }),
    |step| Some(Step { keys: "", ..step }),
    |step| Some(Step { pick: 0, ..step }),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_matters_remains() {
        let noise = "gc:on=1,prune:lose@3,backup:keys=a";
        let text = format!("follow:pick=2:stall@9,{noise},restore:keys=b:kill@100,{noise}");
        let shrunk = shrink(text.parse().unwrap(), |sequence| {
            let text = sequence.to_string();
            text.starts_with("follow") && text.contains("kill@100")
        });
        assert_eq!(shrunk.to_string(), "follow,restore:kill@100");
    }
}
