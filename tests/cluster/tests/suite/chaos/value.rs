//! Self-verifying values, and the names that identify them in histories.

use bytes::Bytes;

/// Returns the name of write `number` to `key`.
pub fn name(key: &str, number: u64) -> String {
    format!("{key}={number}")
}

/// Builds a value from its name and pseudorandom bytes that are seeded by the name and length. This reveals a value that is torn,
/// truncated or from another key.
pub fn of(key: &str, number: u64, bytes: usize) -> Vec<u8> {
    build(key, number, bytes, |value, random| value.push(random as u8))
}

/// Like [`of`], with JSON that compresses to about a third.
pub fn json(key: &str, number: u64, bytes: usize) -> Vec<u8> {
    build(key, number, bytes, |value, random| {
        let (id, status) = (random >> 32, ["paid", "shipped", "pending"][(random % 3) as usize]);
        let order = format!(
            r#"{{"id":{id},"status":"{status}","currency":"EUR","amount":{}}},"#,
            random % 1000
        );
        value.extend_from_slice(order.as_bytes());
    })
}

/// Returns the name of a value that was read from `key`. A corrupt value gets a name that no write has.
pub fn name_of(key: &str, found: Option<&Bytes>) -> Option<String> {
    let value = found?;
    let number = || -> Option<u64> {
        let digits = value.strip_prefix(key.as_bytes())?.strip_prefix(b"=")?;
        let digits = digits.split(|byte| *byte == b' ').next()?;
        std::str::from_utf8(digits).ok()?.parse().ok()
    };
    let is_intact = |number: &u64| *value == json(key, *number, value.len()) || *value == of(key, *number, value.len());
    Some(match number().filter(is_intact) {
        Some(number) => name(key, number),
        None => format!("{} corrupt bytes", value.len()),
    })
}

fn build(key: &str, number: u64, bytes: usize, append: impl Fn(&mut Vec<u8>, u64)) -> Vec<u8> {
    let mut value = format!("{} ", name(key, number)).into_bytes();
    let mix = |state: u64, byte: &u8| (state ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let (mut state, length) = (value.iter().fold(bytes as u64, mix) | 1, bytes.max(value.len()));
    while value.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        append(&mut value, state);
    }
    value.truncate(length);
    value
}

#[test]
fn corrupt_value_gets_a_different_name() {
    let named = |value: &[u8]| name_of("k", Some(&Bytes::copy_from_slice(value))).expect("something was found");
    for build in [of, json] {
        let mut value = build("k", 2, 100);
        assert_eq!(named(&value), name("k", 2));
        assert_eq!(named(&value[..99]), "99 corrupt bytes");
        assert_eq!(named(&build("j", 2, 100)), "100 corrupt bytes");
        value[60] ^= 1;
        assert_eq!(named(&value), "100 corrupt bytes");
    }
}
