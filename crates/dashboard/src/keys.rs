//! Keys as text, with the escapes of `ferrite ctl`.

use base::codec;

/// Sampled keys are truncated to this length, a whole number of memcomparable groups.
pub const SAMPLE_BYTES_MAX: usize = 108;

pub fn user_key(key: &[u8]) -> String {
    let mut text = String::new();
    for &byte in key {
        match byte {
            b'"' | b'\'' => text.push(byte.into()),
            _ => text.extend(byte.escape_ascii().map(char::from)),
        }
    }
    text
}

/// Removes the memcomparable encoding, if the key has it.
pub fn region_key(key: &[u8]) -> String {
    match codec::decode_bytes(key) {
        Ok((decoded, length)) if length == key.len() => user_key(&decoded),
        _ => user_key(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_and_transactional_keys_print_alike() {
        let key = b"a\"\\\n\xff";
        assert_eq!(region_key(key), r#"a"\\\n\xff"#);
        assert_eq!(region_key(&codec::encode_bytes(key)), region_key(key));
    }
}
