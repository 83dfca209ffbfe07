//! Turns templates into requests, and breaks some of them.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::Args;
use super::templates::GROUPS;

const TYPES: [&str; 6] = ["string", "hash", "set", "list", "zset", "stream"];
/// What replaces an argument, or is added, to break a request.
const JUNK: &str = "|x|0|1|-1|2|1.5|007|+1| 1|1 |nan|inf|(|[|-|+|$|9223372036854775807|9223372036854775808|-9223372036854775807|\
                    4294967296|1e400|nx|count|limit|withscores|0-0|1-|k:missing";
/// Runs its arguments as a command, whose keys are then undeclared.
pub const SCRIPT: &str = "return redis.pcall(unpack(ARGV))";

pub struct Generator {
    random: SmallRng,
    /// The groups of templates that this seed favors, so that their collections grow and shrink a lot.
    focus: [usize; 2],
    /// The time part of the next stream ID.
    clock: u64,
    /// The number of distinct members.
    members: u32,
    /// The number of the event whose score was drawn last.
    event: u32,
}

pub fn words(line: &str) -> Args {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        let mut random = SmallRng::seed_from_u64(seed);
        Generator {
            focus: [seed as usize % GROUPS.len(), random.random_range(0..GROUPS.len())],
            members: [8, 40, 400][random.random_range(0..3)],
            clock: 1,
            event: 0,
            random,
        }
    }

    /// Returns one request, several, or a transaction.
    pub fn pipeline(&mut self) -> Vec<Args> {
        let count = if self.random.random_bool(0.5) {
            1
        } else {
            self.random.random_range(2..12)
        };
        let mut requests: Vec<Args> = (0..count).map(|_| self.request()).collect();
        if self.random.random_bool(0.2) {
            let start = self.random.random_range(0..requests.len());
            let mut queued = requests.split_off(start);
            queued.retain(|args| args[0] != b"select");
            if self.random.random_bool(0.6) {
                requests.retain(|args| !is_unwatched(args));
                let used: Args = requests
                    .iter()
                    .flatten()
                    .filter(|arg| arg.starts_with(b"k:"))
                    .cloned()
                    .collect();
                let key = used.choose(&mut self.random).cloned().unwrap_or_else(|| self.expand("KEY"));
                requests.insert(0, vec![b"watch".to_vec(), key]);
            }
            requests.extend([words("multi")].into_iter().chain(queued).chain([words("exec")]));
        }
        requests.into_iter().flat_map(without_expired_keys).collect()
    }

    fn request(&mut self) -> Args {
        loop {
            let group = if self.random.random_bool(0.75) {
                self.focus[self.random.random_range(0..2)]
            } else {
                self.random.random_range(0..GROUPS.len())
            };
            let templates: Vec<&str> = GROUPS[group].lines().collect();
            let template = templates
                .choose(&mut self.random)
                .expect("a group has templates")
                .trim_start();
            let mut args = self.fill(template.trim_start_matches('!'));
            if !template.starts_with('!') && self.random.random_bool(0.15) {
                self.damage(&mut args);
            }
            if !is_comparable(&args) {
                continue;
            }
            let suits_a_script = !template.starts_with('!') && args[0] != b"unwatch" && !is_unwatched(&args);
            if suits_a_script && self.random.random_bool(0.05) {
                let eval = self.pick("eval|eval|eval|eval_ro");
                args.splice(..0, [eval.into_bytes(), SCRIPT.into(), b"0".to_vec()]);
            }
            return args;
        }
    }

    fn fill(&mut self, template: &str) -> Args {
        let mut args = Vec::new();
        for part in template.split(' ') {
            let times = match (part.as_bytes()[0], self.random.random_range(0..20)) {
                (b'[', chance) => usize::from(chance < 8),
                (b'{', 0) => self.random.random_range(50..300),
                (b'{', 1..10) => self.random.random_range(2..6),
                _ => 1,
            };
            let group = part.trim_matches(['[', ']', '{', '}']).split(',');
            for choices in std::iter::repeat_n(group, times).flatten() {
                let word = self.pick(choices);
                args.push(self.expand(&word));
            }
        }
        args
    }

    fn damage(&mut self, args: &mut Args) {
        let (at, junk) = (self.random.random_range(1..=args.len()), self.pick(JUNK).into_bytes());
        match self.random.random_range(0..6) {
            0 => args.truncate(at),
            1 if at < args.len() => drop(args.remove(at)),
            2..5 if at < args.len() => args[at] = junk,
            _ => args.insert(at, junk),
        }
    }

    fn pick(&mut self, choices: &str) -> String {
        let choices: Vec<&str> = choices.split('|').collect();
        choices
            .choose(&mut self.random)
            .expect("splitting yields an item")
            .to_string()
    }

    /// Returns mostly a number from `usual`, and sometimes one of `rare`.
    fn number(&mut self, usual: std::ops::Range<i64>, rare: &str) -> String {
        if self.random.random_bool(0.8) {
            self.random.random_range(usual).to_string()
        } else {
            self.pick(rare)
        }
    }

    /// Returns a coordinate within a degree of one of `centers`.
    fn near(&mut self, centers: &[f64]) -> String {
        (centers[self.random.random_range(0..centers.len())] + self.random.random_range(-1.0..1.0)).to_string()
    }

    fn expand(&mut self, word: &str) -> Vec<u8> {
        let text = match word {
            "KEY" => format!("k:{}{}", self.pick(&TYPES.join("|")), self.pick("0|0|1|2")),
            "STRING" | "HASH" | "SET" | "LIST" | "ZSET" | "STREAM" => match self.random.random_range(0..100) {
                0..3 => return self.expand("KEY"),
                3 => format!("k:{}{}", word.to_lowercase(), "long".repeat(2500)),
                _ => format!("k:{}{}", word.to_lowercase(), self.pick("0|0|0|1|1|2")),
            },
            "MEMBER" => match self.random.random_range(0..self.members) {
                0 => self.pick("|a|b\0c|\u{ff}|1"),
                7 if self.random.random_bool(0.3) => format!("{}{}", self.pick("x|y"), "-".repeat(5000)),
                number => format!("m{number}"),
            },
            "VALUE" if self.random.random_bool(0.05) => "v".repeat(self.random.random_range(100..3000)),
            "VALUE" => return self.expand("MEMBER"),
            "INT" => self.number(
                -20..20,
                "255|-129|70000|9223372036854775807|-9223372036854775808|4611686018427387904",
            ),
            "FLOAT" => self.number(-10..30, "0.1|-2.5|1e3|1.0e-7|3.0|inf|-inf|+inf|1e308|123456789.123456789|.5"),
            "SCORE" => self.pick("||(") + &self.number(-12..32, "-inf|-inf|+inf|+inf|0.1|2.5"),
            "EVENT_SCORE" => {
                self.event = self.random.random_range(100..1000);
                (self.event / 30).to_string()
            }
            "EVENT" => format!("m{}", self.event),
            "NAME" => self.pick("-|+|[m1|(m1|[m3|(m25|[m7|[|(|[z|m"),
            "INDEX" => self.number(-6..8, "-1|-1|0|100|-100|30|-30|1000"),
            "COUNT" => self.number(0..6, "10|40|150"),
            "OFFSET" => self.number(0..40, "32767|32768|65530|70000|100000"),
            "BIT" => self.number(0..100, "262140|262144|524290|900000"),
            "FIELD" => self.pick("u1|i1|u4|i5|u8|i8|i16|u31|i63|u63|i64|u64"),
            "TIME" => self.pick("0|-1|20000000|4000000000|4000000000000|9223372036854775807"),
            "TIMEOUT" => self.pick("0.001|0.001|0.001|-1|x"),
            "IDLE" => self.pick("0|0|0|1000000000000"),
            "DB" => self.pick("0|0|0|0|1|16"),
            "PATTERN" => self.pick("*|k:s*|k:?ash[01]|m1*|*1|[^m]*|k:list\\0|k:set0"),
            // The string `10`, as Redis dumps it.
            "PAYLOAD" => return b"\0\xc0\n\n\0n\x9fWE\x0e\xaec\xbb".to_vec(),
            "PLACES" => self.pick("k:places0|k:places0|k:places0|k:places0|k:places1|k:places1|k:nowhere|k:sketch0"),
            "LONGITUDE" => self.near(&[0.0, 13.0, 179.0, -179.0]),
            "LATITUDE" => self.near(&[0.0, 52.0, -70.0]),
            "DISTANCE" => self.number(0..300, "0|0.5|900|-1"),
            "UNIT" => self.pick("km|km|KM|mi|m|ft"),
            "GROUP" => self.pick("g|g|g|h"),
            "CONSUMER" => self.pick("alice|bob|carol"),
            "NEW" => {
                self.clock += self.random.random_range(0..2);
                self.clock.to_string() + &self.pick("-*|-*|-1|")
            }
            "ID" => format!(
                "{}{}",
                self.clock.saturating_sub(self.random.random_range(0..25)),
                self.pick("|-0|-1")
            ),
            "BOUND" if self.random.random_bool(0.5) => self.pick("-|+"),
            "BOUND" => return [self.pick("||(").into_bytes(), self.expand("ID")].concat(),
            literal => literal.to_owned(),
        };
        text.into_bytes()
    }
}

/// Redis counts an expired key until something reads it, so `DBSIZE` follows a scan.
fn without_expired_keys(request: Args) -> impl Iterator<Item = Args> {
    let counts = request.last().is_some_and(|arg| arg == b"dbsize");
    counts.then(|| words("scan 0 count 100000")).into_iter().chain([request])
}

/// Returns true for a command that only a Ferrite pool counts as a change of a watched stream.
fn is_unwatched(args: &Args) -> bool {
    ["xack", "xautoclaim", "xclaim", "xgroup", "xreadgroup", "xsetid"]
        .iter()
        .any(|name| args[0] == name.as_bytes())
}

/// Returns false if the effect of a request depends on the time or on chance, or if it would take a lot of memory.
fn is_comparable(args: &Args) -> bool {
    let number = |at: usize| args.get(at).and_then(|arg| String::from_utf8_lossy(arg).parse::<i64>().ok());
    let is_small = |at: usize| number(at).is_some_and(|number| (1..10_000_000).contains(&number));
    let is_small_after =
        |words: &[&str]| (1..args.len()).any(|at| words.iter().any(|word| args[at] == word.as_bytes()) && is_small(at + 1));
    match &*String::from_utf8_lossy(&args[0]) {
        "expire" | "pexpire" | "setex" | "psetex" => !is_small(2),
        "set" | "getex" => !is_small_after(&["ex", "px"]),
        "xclaim" | "xautoclaim" => !is_small(4),
        // Redis saturates a number near the lowest to the highest value of the field.
        "bitfield" => {
            !args.iter().any(|arg| arg == b"sat")
                || !(1..args.len()).any(|at| number(at).is_some_and(|number| number < i64::MIN / 2))
        }
        // Redis lets a group's count of read entries overflow to a negative number.
        "xgroup" => !(1..args.len())
            .any(|at| args[at].eq_ignore_ascii_case(b"entriesread") && number(at + 1).is_some_and(|count| count > i64::MAX / 2)),
        "xpending" => !is_small_after(&["idle"]),
        "spop" => args.len() != 2 && !is_small(2),
        "srandmember" | "hrandfield" | "zrandmember" => number(2).is_none_or(|count| count > -10_000),
        "scan" => number(1).is_none_or(|cursor| cursor == 0) && args.get(1).is_none_or(|cursor| cursor != b"9223372036854775808"),
        "hscan" | "sscan" | "zscan" => {
            number(2).is_none_or(|cursor| cursor == 0) && args.get(2).is_none_or(|cursor| cursor != b"9223372036854775808")
        }
        _ => true,
    }
}
