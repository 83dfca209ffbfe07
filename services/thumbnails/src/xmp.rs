//! XMP packets (ISO 16684-1). A packet is XML, which is copied from source to result unchanged except for the orientation.

/// The signature of the JPEG segment.
pub const SEGMENT: &[u8] = b"http://ns.adobe.com/xap/1.0/\0";
/// The keyword of the PNG text chunk.
pub const KEYWORD: &str = "XML:com.adobe.xmp";

const ORIENTATION: &[u8] = b"tiff:Orientation";

/// Returns the packet in a PNG `iTXt` chunk, if the chunk holds uncompressed XMP.
pub fn of_itxt(chunk: &[u8]) -> Option<&[u8]> {
    let rest = chunk.strip_prefix(KEYWORD.as_bytes())?.strip_prefix(&[0, 0, 0])?;
    // Skip the language tag and the translated keyword.
    let mut parts = rest.splitn(3, |byte| *byte == 0);
    parts.nth(2)
}

/// Returns a copy of the packet with orientation 1, for a result that is already upright. The orientation is a single digit in
/// either an attribute or an element.
pub fn upright(xmp: &[u8]) -> Vec<u8> {
    let mut bytes = xmp.to_vec();
    for at in 0..bytes.len().saturating_sub(ORIENTATION.len()) {
        if bytes[at..].starts_with(ORIENTATION) {
            let value = &mut bytes[at + ORIENTATION.len()..];
            let digit = match value {
                [b'=', b'"' | b'\'', digit, ..] | [b'>', digit, ..] => digit,
                _ => continue,
            };
            if digit.is_ascii_digit() {
                *digit = b'1';
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orientation_is_reset_in_both_forms() {
        for (before, after) in [
            (
                &b"<a tiff:Orientation=\"6\" b='6'/>"[..],
                &b"<a tiff:Orientation=\"1\" b='6'/>"[..],
            ),
            (b"<a tiff:Orientation='8'/>", b"<a tiff:Orientation='1'/>"),
            (
                b"<tiff:Orientation>3</tiff:Orientation>",
                b"<tiff:Orientation>1</tiff:Orientation>",
            ),
            (b"tiff:Orientation", b"tiff:Orientation"),
            (b"tiff:Orientation='", b"tiff:Orientation='"),
            (b"tiff:Orientation=6", b"tiff:Orientation=6"),
            (b"", b""),
        ] {
            assert_eq!(upright(before), after, "{}", String::from_utf8_lossy(before));
        }
    }

    #[test]
    fn png_packet_is_found_after_its_keyword() {
        assert_eq!(of_itxt(b"XML:com.adobe.xmp\0\0\0en\0also\0<x/>"), Some(&b"<x/>"[..]));
        assert_eq!(of_itxt(b"XML:com.adobe.xmp\0\0\0\0\0<x\0>"), Some(&b"<x\0>"[..]));
        assert_eq!(of_itxt(b"XML:com.adobe.xmp\0\x01\0\0\0<x/>"), None, "compressed");
        assert_eq!(of_itxt(b"XML:com.adobe.xmp\0\0\0en"), None);
        assert_eq!(of_itxt(b"Comment\0\0\0\0\0<x/>"), None);
    }
}
