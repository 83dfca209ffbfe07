//! The Rust program of `tests/tuples/compare.py`, which describes its input and output.

use anyhow::Result;
use client::tuple::{self, Element, Tuple};

use crate::protocol::{hex, unhex};

pub fn run() -> Result<()> {
    for line in std::io::stdin().lines() {
        let Ok(unpacked) = tuple::unpack(&unhex(&line?)?) else {
            println!("invalid");
            continue;
        };
        let (key, range) = (tuple::pack(unpacked.clone()), tuple::range(unpacked.clone()));
        println!(
            "{} {} {} {}",
            describe(&unpacked.into()),
            hex(&key),
            hex(&range.start),
            hex(&range.end)
        );
    }
    Ok(())
}

fn describe(element: &Element) -> String {
    let sign = |is_negative| if is_negative { "-" } else { "" };
    match element {
        Element::Null => "null".into(),
        Element::Bytes(bytes) => format!("b{}", hex(bytes)),
        Element::Text(text) => format!("s{}", hex(text.as_bytes())),
        Element::Tuple(Tuple(elements)) => format!("({})", Vec::from_iter(elements.iter().map(describe)).join(",")),
        Element::Int(number) => format!("i{}{:x}", sign(*number < 0), number.unsigned_abs()),
        Element::BigInt(number) => format!(
            "i{}{}",
            sign(number.is_negative()),
            hex(number.magnitude()).trim_start_matches('0')
        ),
        Element::Float(number) => format!("f{}", hex(&number.to_be_bytes())),
        Element::Double(number) => format!("d{}", hex(&number.to_be_bytes())),
        Element::Bool(is_true) => is_true.to_string(),
        Element::Uuid(bytes) => format!("u{}", hex(bytes)),
    }
}
