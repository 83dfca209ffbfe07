//! Encodes stacks in the protobuf format of `go tool pprof`, which TiDB's profile tables read.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;

use super::stacks::{Frame, Stack};

/// What the weights of a profile measure.
pub struct Measure {
    pub name: &'static str,
    pub unit: &'static str,
    /// Units per weight.
    pub scale: f64,
}

/// The fields of `perftools.profiles.Profile` that are written. Strings are indexes into `strings`.
#[derive(Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    value_types: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
}

#[derive(Message)]
struct ValueType {
    #[prost(int64, tag = "1")]
    name: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Message)]
struct Sample {
    /// From the leaf to the root.
    #[prost(uint64, repeated, tag = "1")]
    location_ids: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    values: Vec<i64>,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
    #[prost(int64, tag = "2")]
    line: i64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "4")]
    file: i64,
}

pub fn encode(stacks: &[Stack], measure: &Measure, duration: Duration) -> Vec<u8> {
    let mut profile = Profile {
        // The format requires the empty string first.
        strings: vec![String::new()],
        duration_nanos: duration.as_nanos() as i64,
        ..Profile::default()
    };
    let (name, unit) = (profile.add_string(measure.name), profile.add_string(measure.unit));
    profile.value_types.push(ValueType { name, unit });
    let mut ids = BTreeMap::new();
    for stack in stacks {
        let frames = stack.frames.iter();
        let sample = Sample {
            location_ids: frames
                .map(|frame| *ids.entry(frame).or_insert_with(|| profile.add_location(frame)))
                .collect(),
            values: vec![(stack.weight * measure.scale) as i64],
        };
        profile.samples.push(sample);
    }
    profile.encode_to_vec()
}

impl Profile {
    fn add_string(&mut self, text: &str) -> i64 {
        self.strings.push(text.to_owned());
        self.strings.len() as i64 - 1
    }

    /// Adds a location and its function, which share the returned ID.
    fn add_location(&mut self, frame: &Frame) -> u64 {
        let id = self.locations.len() as u64 + 1;
        let (name, file) = (self.add_string(&frame.function), self.add_string(&frame.file));
        self.functions.push(Function { id, name, file });
        let lines = vec![Line {
            function_id: id,
            line: frame.line.into(),
        }];
        self.locations.push(Location { id, lines });
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stacks_share_their_locations() {
        let stack = |functions: &[&str], weight| {
            let frame = |function: &&str| Frame {
                function: (*function).to_owned(),
                ..Frame::default()
            };
            let frames = functions.iter().map(frame).collect();
            Stack { frames, weight }
        };
        let measure = Measure {
            name: "cpu",
            unit: "nanoseconds",
            scale: 10.0,
        };
        let stacks = [stack(&["read", "main"], 2.0), stack(&["write", "main"], 3.0)];
        let profile = Profile::decode(&encode(&stacks, &measure, Duration::ZERO)[..]).unwrap();
        let samples: Vec<_> = profile
            .samples
            .iter()
            .map(|one| (&one.location_ids[..], one.values[0]))
            .collect();
        assert_eq!(samples, [(&[1, 2][..], 20), (&[3, 2][..], 30)]);
        let names: Vec<_> = profile
            .functions
            .iter()
            .map(|one| &profile.strings[one.name as usize])
            .collect();
        assert_eq!(names, ["read", "main", "write"]);
        assert_eq!(profile.strings[0], "");
    }
}
