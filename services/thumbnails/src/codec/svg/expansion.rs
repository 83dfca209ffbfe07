//! Counts the elements that an SVG expands to, before the SVG parser follows its references.
//!
//! `use` copies its target. Patterns, masks and clip paths are traversed once for each element that references them, and may
//! reference others in turn. For example, 30 groups that each `use` the next one twice expand to a billion elements. This module
//! caches the size of each element, so it computes the total without expanding anything.

use std::collections::HashMap;
use std::rc::Rc;

use resvg::usvg::roxmltree::{Document, Node};
use simplecss::{AttributeOperator, DeclarationTokenizer, PseudoClass, StyleSheet};

/// The limit on elements after expansion, which take about 250 ms on one core.
pub const ELEMENTS_MAX: f64 = 250e3;
/// The memory of that many parsed elements, at about 512 bytes each.
pub const TREE_BYTES_MAX: u64 = 125 << 20;
/// The number of attribute bytes that count as one extra element.
const TEXT: f64 = 32.0;
/// The same for a `data:` URL, which is only decoded.
const DATA: f64 = 512.0;
/// The limit on nesting depth, with references followed.
pub const DEPTH_MAX: usize = 500;
/// The limit on the element count multiplied by the number of CSS selectors, style sheets or reference cycles. The parser
/// compares each of these with every element, and restarts its search after each cycle that it breaks.
const MATCHES_MAX: usize = 20_000_000;
/// The limit on selectors in all rules. Parsing 30,000 takes five seconds.
const SELECTORS_MAX: usize = 5000;
/// The limit on grouped selectors multiplied by declarations.
const COPIES_MAX: usize = 5_000_000;
/// The limit on followed references. An inherited reference counts again for each element.
const FOLLOWED_MAX: usize = 2_000_000;

/// The size of the document with all references expanded, or `None` if it exceeds a limit.
pub fn measure(document: &Document<'_>) -> Option<Size> {
    let elements = document.descendants().count();
    let are_few = |count: usize| count.saturating_mul(elements) <= MATCHES_MAX;
    let sheets = document.descendants().filter(|node| node.has_tag_name("style"));
    // The parser sorts all rules again for each sheet.
    if !are_few(sheets.clone().count()) {
        return None;
    }
    let texts = sheets.filter_map(|node| node.text());
    // Each selector ends with `{` or `,`.
    let selectors = texts.clone().flat_map(str::bytes).filter(|byte| matches!(byte, b'{' | b','));
    let selectors = selectors.count();
    if selectors > SELECTORS_MAX || !are_few(selectors) {
        return None;
    }
    // The parser copies all declarations for each selector in a group.
    let number = |expected: u8| texts.clone().flat_map(str::bytes).filter(|byte| *byte == expected).count();
    if number(b',').saturating_mul(number(b':')) > COPIES_MAX {
        return None;
    }
    let mut styles = StyleSheet::new();
    texts.for_each(|text| styles.parse_more(text));
    // Only rules that can reference an element matter here.
    let counts = |value: &str| value.contains("url(") || value.contains("inherit");
    styles
        .rules
        .retain(|rule| rule.declarations.iter().any(|declaration| counts(declaration.value)));
    // If an ID is duplicated, or also given in a namespace, the parser may use either the first or the last element.
    let mut referenced: HashMap<&str, [Node<'_, '_>; 2]> = HashMap::new();
    for node in document.descendants() {
        for id in node.attributes().filter(|attribute| attribute.name() == "id") {
            referenced.entry(id.value()).or_insert([node; 2])[1] = node;
        }
    }
    let markers = document.descendants().filter(|node| node.has_tag_name("marker"));
    let mut expansion = Expansion {
        styles,
        referenced,
        has_few_markers: markers.take(FREE_MARKERS_MAX + 1).count() <= FREE_MARKERS_MAX,
        paints: HashMap::new(),
        known: HashMap::new(),
        path: Vec::new(),
        cycles: 0,
        followed: 0,
    };
    let size = expansion.of(document.root_element(), Edge::Child);
    size.filter(|size| size.count <= ELEMENTS_MAX && are_few(expansion.cycles))
}

struct Expansion<'a, 'input> {
    styles: StyleSheet<'a>,
    /// The first and last element with each ID.
    referenced: HashMap<&'a str, [Node<'a, 'input>; 2]>,
    has_few_markers: bool,
    /// The paint patterns of each element, by node ID.
    paints: HashMap<u32, Paints<'a, 'input>>,
    /// The size of each element, by node ID. It is zero while the element is being counted, because a self-reference is not
    /// expanded.
    known: HashMap<u32, Size>,
    /// The stack of elements being counted, each with the way it was reached from the previous one.
    path: Vec<(u32, Edge)>,
    /// The number of reference cycles found.
    cycles: usize,
    followed: usize,
}

/// The expanded size of an element.
#[derive(Clone, Copy, Default)]
pub struct Size {
    pub count: f64,
    /// An upper bound on the number of path vertices.
    vertices: f64,
    /// The nesting depth.
    pub height: usize,
}

/// How one element is reached from another.
#[derive(Clone, Copy, PartialEq)]
enum Edge {
    Child,
    Href,
    /// Through a marker. The parser tracks which markers it is inside.
    Marker,
    /// Through `url(#…)`.
    Url,
    /// Through a `url(#…)` that is inherited from an ancestor.
    Inherited,
}

/// The number of markers that may reference each other freely. The parser follows every path that visits no marker twice.
const FREE_MARKERS_MAX: usize = 4;

/// Returns true if the parser detects and breaks this cycle quickly. Other cycles overflow its stack or never terminate.
fn parser_breaks_cycle(cycle: &[Edge], has_few_markers: bool) -> bool {
    if !has_few_markers && cycle.iter().filter(|edge| **edge == Edge::Marker).count() > 1 {
        return false;
    }
    let urls = cycle.iter().filter(|edge| **edge == Edge::Url).count();
    // The parser detects a pattern, mask or clip path that is referenced from its own content.
    urls == 0 && !cycle.contains(&Edge::Inherited)
        || urls == 1
            && cycle
                .iter()
                .all(|edge| matches!(edge, Edge::Child | Edge::Marker | Edge::Url))
}

/// The expanded sizes of the elements that one element references.
#[derive(Default)]
struct ReferencedSizes {
    /// Patterns and markers. They are inherited, so they count for the element and for each descendant.
    paints: f64,
    /// Markers that are drawn at every vertex of the element and its descendants.
    marks: f64,
    /// Elements that are copied in place of this one.
    copies: f64,
    /// The vertices of those copies.
    vertices: f64,
    /// Other targets, which are traversed once.
    others: f64,
    height: usize,
}

impl<'a, 'input> Expansion<'a, 'input> {
    /// Returns the expanded size of `node`, or `None` if it is nested too deeply or is in a cycle that the parser cannot break.
    fn of(&mut self, node: Node<'a, 'input>, edge: Edge) -> Option<Size> {
        let id = node.id().get();
        if let Some(known) = self.known.get(&id).copied() {
            if known.height == 0 {
                let inside = self.path.iter().rev().take_while(|(other, _)| *other != id);
                let cycle: Vec<Edge> = inside.map(|(_, edge)| *edge).chain([edge]).collect();
                if !parser_breaks_cycle(&cycle, self.has_few_markers) {
                    return None;
                }
                self.cycles += 1;
            }
            return (self.path.len() + known.height <= DEPTH_MAX).then_some(known);
        }
        if self.path.len() > DEPTH_MAX {
            return None;
        }
        self.known.insert(id, Size::default());
        self.path.push((id, edge));
        let weights = node.attributes().map(|attribute| {
            let is_data = attribute.name() == "href" && attribute.value().starts_with("data:");
            attribute.value().len() as f64 / if is_data { DATA } else { TEXT }
        });
        let mut count = 1.0 + weights.sum::<f64>() + self.text_weight(node);
        // Each vertex takes at least two bytes.
        let lines = node
            .attributes()
            .filter(|attribute| matches!(attribute.name(), "d" | "points"));
        let mut vertices = lines.map(|line| line.value().len() as f64).sum::<f64>() / 2.0;
        let mut height = 0;
        for child in node.children().filter(Node::is_element) {
            let child = self.of(child, Edge::Child)?;
            count += child.count;
            vertices += child.vertices;
            height = height.max(child.height);
        }
        let referenced = self.referenced_by(node)?;
        self.path.pop();
        vertices += referenced.vertices;
        let size = Size {
            count: (count + referenced.copies) * (1.0 + referenced.paints) + vertices * referenced.marks + referenced.others,
            vertices,
            height: height.max(referenced.height) + 1,
        };
        self.known.insert(id, size);
        Some(size)
    }

    /// The cost of laying out a `text` element, in elements.
    fn text_weight(&self, node: Node<'a, 'input>) -> f64 {
        if !node.has_tag_name("text") {
            return 0.0;
        }
        let len = |text: Node<'_, '_>| if text.is_text() { text.text().map_or(0, str::len) } else { 0 };
        let (mut bytes, mut spans) = (0.0, 0.0);
        for part in node.descendants() {
            spans += 1.0;
            bytes += len(part) as f64;
            // `tref` copies the text of its target.
            if part.has_tag_name("tref") && bytes < ELEMENTS_MAX {
                let targets = self.names(part).targets.into_iter();
                bytes += targets
                    .flat_map(|(_, target)| target.descendants())
                    .map(|copied| 1 + len(copied))
                    .sum::<usize>() as f64;
            }
        }
        // Each glyph becomes an outline, the text is shaped again for each span, and some steps are quadratic in its length.
        bytes * (2.0 + spans / 50.0 + bytes / 2000.0)
    }

    fn referenced_by(&mut self, node: Node<'a, 'input>) -> Option<ReferencedSizes> {
        let mut referenced = ReferencedSizes::default();
        let References {
            targets,
            is_painted,
            is_unclear,
        } = self.names(node);
        let around = node
            .parent_element()
            .map_or_else(Paints::default, |parent| self.paints_within(parent));
        self.paints.insert(node.id().get(), paints(&targets, is_painted, &around));
        self.followed += targets.len() + around.iter().map(|patterns| patterns.len()).sum::<usize>();
        if is_unclear || self.followed > FOLLOWED_MAX {
            return None;
        }
        for (name, target) in targets {
            let edge = match (&name[..], target.tag_name().name()) {
                ("href", _) => Edge::Href,
                (_, "marker") => Edge::Marker,
                _ => Edge::Url,
            };
            let Size { count, vertices, height } = self.of(target, edge)?;
            referenced.height = referenced.height.max(height);
            match (edge, target.tag_name().name()) {
                (Edge::Href, _) => {
                    referenced.copies += count;
                    referenced.vertices += vertices;
                }
                // A gradient is shared by all elements that reference it.
                (_, "linearGradient" | "radialGradient") => (),
                (_, "marker") if matches!(&name[..], "marker" | "marker-mid") => referenced.marks += count,
                (_, "pattern" | "marker") => referenced.paints += count,
                _ => referenced.others += count,
            }
        }
        // Inherited patterns were already counted at the ancestor that references them.
        let is_drawn = DRAWN.contains(&node.tag_name().name());
        let inherited = around.iter().zip(is_painted).filter(|(_, is_own)| is_drawn && !is_own);
        for pattern in inherited.flat_map(|(patterns, _)| patterns.iter()) {
            referenced.height = referenced.height.max(self.of(*pattern, Edge::Inherited)?.height);
        }
        Some(referenced)
    }

    /// Returns the fill and stroke patterns that the children of `node` inherit.
    fn paints_within(&mut self, node: Node<'a, 'input>) -> Paints<'a, 'input> {
        // Iterate instead of recursing, because elements may be deeply nested.
        let (mut above, mut next) = (Vec::new(), Some(node));
        let mut found = Paints::default();
        while let Some(node) = next {
            if let Some(known) = self.paints.get(&node.id().get()) {
                found = known.clone();
                break;
            }
            above.push(node);
            next = node.parent_element();
        }
        for node in above.into_iter().rev() {
            let References { targets, is_painted, .. } = self.names(node);
            found = paints(&targets, is_painted, &found);
            self.paints.insert(node.id().get(), found.clone());
        }
        found
    }

    fn names(&self, node: Node<'a, 'input>) -> References<'a, 'input> {
        let mut values: Vec<(&str, &str)> = Vec::new();
        let mut is_painted = [false; 2];
        for attribute in node.attributes() {
            let is_own = attribute.namespace().is_none() && attribute.value().trim() != "inherit";
            for (paint, is_painted) in PAINTS.iter().zip(&mut is_painted) {
                *is_painted |= is_own && attribute.name() == *paint;
            }
            values.push((attribute.name(), attribute.value()));
            if attribute.name() == "style" {
                let declarations = DeclarationTokenizer::from(attribute.value());
                values.extend(declarations.map(|declaration| (declaration.name, declaration.value)));
            }
        }
        for rule in self.styles.rules.iter().filter(|rule| rule.selector.matches(&Styled(node))) {
            values.extend(
                rule.declarations
                    .iter()
                    .map(|declaration| (declaration.name, declaration.value)),
            );
        }
        let inherits = |property: &str| {
            values
                .iter()
                .any(|(name, value)| *name == property && value.trim() == "inherit")
        };
        for (paint, is_painted) in PAINTS.iter().zip(&mut is_painted) {
            *is_painted &= !inherits(paint);
        }
        let is_unclear = inherits("mask") || inherits("clip-path");
        let ids = values
            .into_iter()
            .flat_map(|(name, value)| references(name, value).map(move |id| (name, id)));
        let targets = ids.flat_map(|(name, id)| {
            let targets = self.referenced.get(id).into_iter();
            let targets = targets.flat_map(|[first, last]| std::iter::once(first).chain((first != last).then_some(last)));
            targets.map(move |target| (name.to_owned(), *target))
        });
        References {
            targets: targets.collect(),
            is_painted,
            is_unclear,
        }
    }
}

/// The references of an element.
struct References<'a, 'input> {
    /// Each target with the name of the referencing property.
    targets: Vec<(String, Node<'a, 'input>)>,
    /// Whether the element sets its own fill, and its own stroke.
    is_painted: [bool; 2],
    /// The element inherits its mask or clip path explicitly. Real files do not do this, so it is rejected.
    is_unclear: bool,
}

/// The paint properties, which children inherit.
const PAINTS: [&str; 2] = ["fill", "stroke"];

/// The elements that are themselves filled and stroked.
const DRAWN: [&str; 11] = [
    "path", "rect", "circle", "ellipse", "line", "polyline", "polygon", "text", "tspan", "textPath", "use",
];

/// The patterns that may apply to an element's fill, and to its stroke.
type Paints<'a, 'input> = [Rc<[Node<'a, 'input>]>; 2];

fn paints<'a, 'input>(
    targets: &[(String, Node<'a, 'input>)],
    is_own: [bool; 2],
    around: &Paints<'a, 'input>,
) -> Paints<'a, 'input> {
    std::array::from_fn(|at| {
        let referenced = targets
            .iter()
            .filter(|(name, _)| name == PAINTS[at])
            .map(|(_, target)| *target);
        let mut referenced: Vec<_> = referenced.filter(|target| target.has_tag_name("pattern")).collect();
        if referenced.is_empty() && !is_own[at] {
            return around[at].clone();
        }
        if !is_own[at] {
            referenced.extend(around[at].iter());
        }
        referenced.into()
    })
}

/// Returns the IDs that an attribute references, either as an `href` fragment or in `url(#…)`.
fn references<'v>(name: &str, value: &'v str) -> impl Iterator<Item = &'v str> + use<'v> {
    let link = (name == "href").then(|| value.trim().strip_prefix('#')).flatten();
    let within = value.split("url(").skip(1).filter_map(|rest| {
        let rest = rest
            .trim_start()
            .trim_start_matches(['"', '\''])
            .trim_start()
            .strip_prefix('#')?;
        let end = rest.find([')', '"', '\''])?;
        Some(rest[..end].trim_end())
    });
    link.into_iter().chain(within)
}

/// Adapts an element for CSS selector matching.
struct Styled<'a, 'input>(Node<'a, 'input>);

impl simplecss::Element for Styled<'_, '_> {
    fn parent_element(&self) -> Option<Self> {
        self.0.parent_element().map(Styled)
    }

    fn prev_sibling_element(&self) -> Option<Self> {
        self.0.prev_sibling_element().map(Styled)
    }

    fn has_local_name(&self, name: &str) -> bool {
        self.0.tag_name().name() == name
    }

    fn attribute_matches(&self, name: &str, operator: AttributeOperator<'_>) -> bool {
        self.0.attribute(name).is_some_and(|value| operator.matches(value))
    }

    fn pseudo_class_matches(&self, class: PseudoClass<'_>) -> bool {
        matches!(class, PseudoClass::FirstChild) && self.prev_sibling_element().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(inner: &str) -> bool {
        let svg = format!("<svg xmlns='http://www.w3.org/2000/svg' xmlns:xlink='http://www.w3.org/1999/xlink'>{inner}</svg>");
        measure(&Document::parse(&svg).expect("valid")).is_some()
    }

    /// Each of 30 levels references the next one twice, so a few kilobytes expand to billions of elements.
    #[test]
    fn exponential_and_cyclic_references_are_rejected() {
        let levels = |level: &dyn Fn(usize) -> String| (0..30).map(level).collect::<String>();
        let pattern = |attribute: &'static str| {
            move |level: usize| {
                let part = format!(
                    "<rect class='c{level}' {}/>",
                    attribute.replace('N', &(level + 1).to_string())
                )
                .repeat(2);
                format!("<pattern id='p{level}' width='9' height='9'>{part}</pattern>")
            }
        };
        let rules = levels(&|level| format!(".c{level}{{fill:url(#p{})}}", level + 1));
        for (name, inner) in [
            ("fill", levels(&pattern("fill='url(#pN)'"))),
            ("stroke", levels(&pattern("stroke='url( \"#pN\" )'"))),
            ("style", levels(&pattern("style='fill : url(#pN) none'"))),
            ("rules", format!("<style>{rules}</style>{}", levels(&pattern("")))),
            (
                "inherited",
                levels(&|level| {
                    format!(
                        "<pattern id='p{level}'><g fill='url(#p{})'><rect/><rect/></g></pattern>",
                        level + 1
                    )
                }),
            ),
            (
                "copies",
                levels(&|level| {
                    format!(
                        "<g id='p{level}'>{}</g>",
                        format!("<use xlink:href='#p{}'/>", level + 1).repeat(2)
                    )
                }),
            ),
            (
                "masks",
                levels(&|level| {
                    format!(
                        "<mask id='p{level}'>{}</mask>",
                        format!("<rect mask='url(#p{})'/>", level + 1).repeat(2)
                    )
                }),
            ),
            (
                "filters",
                levels(&|level| {
                    format!(
                        "<g id='p{level}' filter='url(#f{level})'/><filter id='f{level}'>{}</filter>",
                        format!("<feImage href='#p{}'/>", level + 1).repeat(2)
                    )
                }),
            ),
        ] {
            assert!(!check(&inner), "{name}");
        }
        let long = format!(
            "<path id='a' d='{}'/>{}",
            "M0 0L9 9".repeat(10_000),
            "<use href='#a'/>".repeat(1000)
        );
        assert!(!check(&long), "a long path copied often");
        let marker = "<marker id='m'><path/><path/></marker>";
        let line = format!("M0 0v1{}", " 1".repeat(100_000));
        for marked in [
            format!("<path marker-mid='url(#m)' d='{line}'/>"),
            format!("<g style='marker:url(#m)'><path d='{line}'/></g>"),
            format!("<path id='p' d='{line}'/><g marker-mid='url(#m)'><use href='#p'/></g>"),
        ] {
            assert!(!check(&format!("{marker}{marked}")), "a marker at each corner: {marked:.60}");
        }
        let arrow = format!("{marker}<path marker-end='url(#m)' d='{line}'/>");
        assert!(check(&arrow), "a marker only at the end");
        let cycles: String = (0..5000)
            .map(|number| format!("<pattern id='p{number}'><rect fill='url(#p{number})'/></pattern>"))
            .collect();
        assert!(!check(&cycles), "thousands of circles");
        let masks: String = ["ab", "bc", "ca"]
            .map(|pair| {
                let (id, next) = pair.split_at(1);
                format!("<mask id='{id}'><rect mask='url(#{next})'/></mask>")
            })
            .concat();
        assert!(!check(&masks), "a cycle of masks overflows the parser's stack");
        assert!(
            !check(&format!("{masks}<x id='a'/><x id='b'/><x id='c'/>")),
            "the same under names given twice"
        );
        let inherited = "<g fill='url(#p)'><pattern id='p'><rect/></pattern><rect/></g>";
        assert!(!check(inherited), "a pattern that inherits itself as its fill");
        assert!(
            !check(&format!("<rect id='p'/>{inherited}")),
            "the same under a name given twice"
        );
        let marks = |number: usize| {
            let path = |other: usize| format!("<path marker-start='url(#m{other})'/>");
            format!("<marker id='m{number}'>{}</marker>", (0..11).map(path).collect::<String>())
        };
        assert!(!check(&(0..11).map(marks).collect::<String>()), "markers in all orders");
        // Each mask follows the one that it references, so counting never recurses deeply.
        let chain: String = (0..800)
            .map(|number| format!("<mask id='m{}'><rect mask='url(#m{number})'/></mask>", number + 1))
            .collect();
        assert!(!check(&chain), "deep once references are followed");
        let rules: String = (0..3000).map(|number| format!(".c{number}{{fill:red}}")).collect();
        let elements = "<rect class='a'/>".repeat(10_000);
        assert!(
            !check(&format!("<style>{rules}</style>{elements}")),
            "every rule with every element"
        );
        let rules = ".c{fill:red}".repeat(6000);
        assert!(!check(&format!("<style>{rules}</style>")), "thousands of rules");
        assert!(!check(&"<style>a{fill:red}</style>".repeat(5000)), "thousands of sheets");
        assert!(
            !check(
                &"<g>"
                    .repeat(600)
                    .chars()
                    .chain("</g>".repeat(600).chars())
                    .collect::<String>()
            ),
            "deep"
        );
    }

    #[test]
    fn typical_drawings_are_within_the_limits() {
        let patterns: String = (0..50)
            .map(|number| format!("<pattern id='p{number}'><circle r='3'/><circle r='4'/></pattern>"))
            .collect();
        let shapes: String = (0..10_000)
            .map(|number| {
                format!(
                    "<path class='c' d='M1 2c3 4 5 6 7 8z' fill='url(#p{})' clip-path='url(#q)'/>",
                    number % 50
                )
            })
            .collect();
        let gradients = "<linearGradient id='l'><stop/><stop/></linearGradient><clipPath id='q'><rect/></clipPath>";
        assert!(check(&format!(
            "<style>.c{{stroke:url(#l)}}</style>{gradients}{patterns}<g fill='url(#l)'>{shapes}</g>"
        )));
        let marked = "<style>path{marker-end:url(#a)}</style><marker id='a'><path/></marker><path/>";
        assert!(check(marked), "the rule also matches the marker's own path");
        let gradient = "<g fill='url(#a)'><defs><linearGradient id='a'><stop/></linearGradient></defs><path/></g>";
        assert!(check(gradient), "a gradient inside the element that it fills");
        assert!(
            check("<g id='a'><use href='#a'/><rect fill='url(#none)'/></g>"),
            "an element that references itself is read once"
        );
    }
}
