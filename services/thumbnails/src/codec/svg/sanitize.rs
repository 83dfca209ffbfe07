//! Removes active content from an SVG that is served as SVG. The response also has a content security policy, but that does not
//! protect a page that inlines the file.

use resvg::usvg::roxmltree::{Attribute, Node};

use super::{decode_error, xml};
use crate::codec::CodecError;

const ACTIVE_ELEMENTS: [&str; 9] = [
    "script", "handler", "iframe", "frame", "form", "embed", "object", "meta", "base",
];
const URL_ATTRIBUTES: [&str; 5] = ["href", "src", "action", "formaction", "base"];

/// Returns the file without scripts, event handlers and script URLs. A file that has none is returned unchanged.
pub fn sanitize(bytes: &[u8]) -> Result<Vec<u8>, CodecError> {
    let text = xml::decode(bytes)?;
    let document = xml::parse(&text)?;
    // A browser adds the default attributes that these declare, and our parser does not.
    if text[..document.root_element().range().start].contains("<!ATTLIST") {
        return Err(decode_error(
            "a document type with attribute declarations cannot be sanitized",
        ));
    }
    let mut removed = Vec::new();
    for node in document.descendants() {
        if is_active(node) {
            removed.push(node.range());
        }
        let attributes = node.attributes().filter(|attribute| is_active_attribute(node, attribute));
        removed.extend(attributes.map(|attribute| attribute.range()));
    }
    if removed.is_empty() {
        return Ok(bytes.to_vec());
    }
    // The result is UTF-8, so the declaration of the original encoding is dropped.
    let mut at = xml::declaration(text.as_bytes()).map_or(0, str::len);
    let mut clean = String::with_capacity(text.len());
    for range in removed {
        clean += &text[at..range.start.max(at)];
        at = range.end.max(at);
    }
    Ok((clean + &text[at..]).into_bytes())
}

fn is_active(node: Node<'_, '_>) -> bool {
    let animated = node
        .attribute("attributeName")
        .and_then(|name| name.trim().rsplit(':').next());
    is_one_of(node.tag_name().name(), &ACTIVE_ELEMENTS)
        || node.pi().is_some_and(|instruction| instruction.target == "xml-stylesheet")
        || animated.is_some_and(|name| is_event_handler(name) || is_one_of(name, &URL_ATTRIBUTES))
}

fn is_active_attribute(node: Node<'_, '_>, attribute: &Attribute<'_, '_>) -> bool {
    if !is_one_of(attribute.name(), &URL_ATTRIBUTES) {
        return is_event_handler(attribute.name());
    }
    let url = attribute.value().trim();
    let scheme = url
        .split_once(':')
        .map(|(scheme, _)| scheme)
        .filter(|scheme| !scheme.contains(['/', '?', '#']));
    match (node.tag_name().name(), scheme) {
        ("use", _) => !url.starts_with('#'),
        (_, None) => false,
        ("image" | "feImage" | "img", Some(scheme)) => !is_one_of(scheme, &["http", "https", "data"]),
        (_, Some(scheme)) => !is_one_of(scheme, &["http", "https", "mailto"]),
    }
}

fn is_event_handler(name: &str) -> bool {
    name.get(..2).is_some_and(|start| start.eq_ignore_ascii_case("on"))
}

fn is_one_of(name: &str, names: &[&str]) -> bool {
    names.iter().any(|other| name.eq_ignore_ascii_case(other))
}
