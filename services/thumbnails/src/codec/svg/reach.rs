//! How many elements a document comes to once every reference is followed, counted before that is done: `use` copies its target, patterns,
//! masks and clips are walked for each that names them, and may name others, so that a kilobyte stands for more than can ever be read.

use std::collections::HashMap;
use std::rc::Rc;

use resvg::usvg::roxmltree::{Document, Node};
use simplecss::{AttributeOperator, DeclarationTokenizer, PseudoClass, StyleSheet};

/// Elements beyond this are refused. About a quarter of a second of one core.
pub const ELEMENTS_MAX: f64 = 250e3;
/// Memory that they take once they are read, half a kilobyte each.
pub const TREE_BYTES_MAX: u64 = 125 << 20;
/// Bytes of attributes that count as one element more.
const TEXT: f64 = 32.0;
/// The same for a `data:` URL, which is only decoded.
const DATA: f64 = 512.0;
/// Elements within elements, references followed.
pub const DEPTH_MAX: usize = 500;
/// Elements times what is compared with each of them: rules of style, sheets of them, and references in a circle, after each of which that is cut
/// the reader begins anew.
const MATCHES_MAX: usize = 20_000_000;
/// Selectors of all rules: to read 30,000 of them takes five seconds.
const SELECTORS_MAX: usize = 5000;
/// Selectors in lists times declarations.
const COPIES_MAX: usize = 5_000_000;
/// References that are followed, inherited ones for each element anew.
const FOLLOWED_MAX: usize = 2_000_000;

/// The size of the document with all references expanded, or `None` if it exceeds a limit.
pub fn measure(document: &Document<'_>) -> Option<Size> {
    let elements = document.descendants().count();
    let are_few = |count: usize| count.saturating_mul(elements) <= MATCHES_MAX;
    let sheets = document.descendants().filter(|node| node.has_tag_name("style"));
    // All rules are sorted again for each sheet.
    if !are_few(sheets.clone().count()) {
        return None;
    }
    let texts = sheets.filter_map(|node| node.text());
    // Each selector ends with one of these.
    let selectors = texts.clone().flat_map(str::bytes).filter(|byte| matches!(byte, b'{' | b','));
    let selectors = selectors.count();
    if selectors > SELECTORS_MAX || !are_few(selectors) {
        return None;
    }
    // All declarations are copied for each selector of their list.
    let number = |wanted: u8| texts.clone().flat_map(str::bytes).filter(|byte| *byte == wanted).count();
    if number(b',').saturating_mul(number(b':')) > COPIES_MAX {
        return None;
    }
    let mut styles = StyleSheet::new();
    texts.for_each(|text| styles.parse_more(text));
    // Those that name something are all that counts here.
    let counts = |value: &str| value.contains("url(") || value.contains("inherit");
    styles
        .rules
        .retain(|rule| rule.declarations.iter().any(|declaration| counts(declaration.value)));
    // Of several with one name, or with one in a namespace, readers take the first or the last.
    let mut named: HashMap<&str, [Node<'_, '_>; 2]> = HashMap::new();
    for node in document.descendants() {
        for id in node.attributes().filter(|attribute| attribute.name() == "id") {
            named.entry(id.value()).or_insert([node; 2])[1] = node;
        }
    }
    let markers = document.descendants().filter(|node| node.has_tag_name("marker"));
    let mut reach = Reach {
        styles,
        named,
        has_few_markers: markers.take(MARKERS_FEW + 1).count() <= MARKERS_FEW,
        paints: HashMap::new(),
        known: HashMap::new(),
        path: Vec::new(),
        circles: 0,
        followed: 0,
    };
    let size = reach.of(document.root_element(), Way::Within);
    size.filter(|size| size.count <= ELEMENTS_MAX && are_few(reach.circles))
}

struct Reach<'a, 'input> {
    styles: StyleSheet<'a>,
    /// The first and the last of each name.
    named: HashMap<&'a str, [Node<'a, 'input>; 2]>,
    has_few_markers: bool,
    /// By number of an element.
    paints: HashMap<u32, Paints<'a, 'input>>,
    /// By number of the element; nothing while it is being counted, as what copies itself is read once.
    known: HashMap<u32, Size>,
    /// Numbers of the elements that are being counted, each with how the one before led there.
    path: Vec<(u32, Way)>,
    /// Copies of an element that is being counted.
    circles: usize,
    followed: usize,
}

/// What an element comes to.
#[derive(Clone, Copy, Default)]
pub struct Size {
    pub count: f64,
    /// Corners of lines, at most.
    corners: f64,
    /// Elements within elements.
    pub height: usize,
}

/// How one element leads to another.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Within,
    Copied,
    /// By a marker, of which the reader knows where it is.
    Marked,
    /// By `url(#…)`.
    Walked,
    /// The same, of an element around it.
    Inherited,
}

/// Markers that may name each other in all ways: the reader goes every way that meets none twice.
const MARKERS_FEW: usize = 4;

/// Whether a reader that follows such a circle finds out soon: else it goes round until it has no stack left, or for ever.
fn is_cut(circle: &[Way], has_few_markers: bool) -> bool {
    if !has_few_markers && circle.iter().filter(|way| **way == Way::Marked).count() > 1 {
        return false;
    }
    let walked = circle.iter().filter(|way| **way == Way::Walked).count();
    // It knows patterns, masks and clips that name themselves from within.
    walked == 0 && !circle.contains(&Way::Inherited)
        || walked == 1
            && circle
                .iter()
                .all(|way| matches!(way, Way::Within | Way::Marked | Way::Walked))
}

/// What the elements that an element names come to.
#[derive(Default)]
struct Named {
    /// Patterns and markers: for the element and, as that is inherited, for each within it.
    paints: f64,
    /// Markers at every corner of the lines of the element and of those within it.
    marks: f64,
    /// Copied in its place.
    copies: f64,
    /// Corners of these.
    corners: f64,
    /// Walked once.
    others: f64,
    height: usize,
}

impl<'a, 'input> Reach<'a, 'input> {
    /// `None` if it is nested too deeply, or names itself in a way that never ends.
    fn of(&mut self, node: Node<'a, 'input>, way: Way) -> Option<Size> {
        let id = node.id().get();
        if let Some(known) = self.known.get(&id).copied() {
            if known.height == 0 {
                let inside = self.path.iter().rev().take_while(|(other, _)| *other != id);
                let circle: Vec<Way> = inside.map(|(_, way)| *way).chain([way]).collect();
                if !is_cut(&circle, self.has_few_markers) {
                    return None;
                }
                self.circles += 1;
            }
            return (self.path.len() + known.height <= DEPTH_MAX).then_some(known);
        }
        if self.path.len() > DEPTH_MAX {
            return None;
        }
        self.known.insert(id, Size::default());
        self.path.push((id, way));
        let weights = node.attributes().map(|attribute| {
            let is_data = attribute.name() == "href" && attribute.value().starts_with("data:");
            attribute.value().len() as f64 / if is_data { DATA } else { TEXT }
        });
        let mut count = 1.0 + weights.sum::<f64>() + self.text_weight(node);
        // The shortest way to one more takes two bytes.
        let lines = node
            .attributes()
            .filter(|attribute| matches!(attribute.name(), "d" | "points"));
        let mut corners = lines.map(|line| line.value().len() as f64).sum::<f64>() / 2.0;
        let mut height = 0;
        for child in node.children().filter(Node::is_element) {
            let child = self.of(child, Way::Within)?;
            count += child.count;
            corners += child.corners;
            height = height.max(child.height);
        }
        let named = self.named_by(node)?;
        self.path.pop();
        corners += named.corners;
        let size = Size {
            count: (count + named.copies) * (1.0 + named.paints) + corners * named.marks + named.others,
            corners,
            height: height.max(named.height) + 1,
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

    fn named_by(&mut self, node: Node<'a, 'input>) -> Option<Named> {
        let mut named = Named::default();
        let Names {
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
            let way = match (&name[..], target.tag_name().name()) {
                ("href", _) => Way::Copied,
                (_, "marker") => Way::Marked,
                _ => Way::Walked,
            };
            let Size { count, corners, height } = self.of(target, way)?;
            named.height = named.height.max(height);
            match (way, target.tag_name().name()) {
                (Way::Copied, _) => {
                    named.copies += count;
                    named.corners += corners;
                }
                // One gradient is shared by all that name it.
                (_, "linearGradient" | "radialGradient") => (),
                (_, "marker") if matches!(&name[..], "marker" | "marker-mid") => named.marks += count,
                (_, "pattern" | "marker") => named.paints += count,
                _ => named.others += count,
            }
        }
        // They were counted where they are named.
        let is_drawn = DRAWN.contains(&node.tag_name().name());
        let inherited = around.iter().zip(is_painted).filter(|(_, is_own)| is_drawn && !is_own);
        for pattern in inherited.flat_map(|(patterns, _)| patterns.iter()) {
            named.height = named.height.max(self.of(*pattern, Way::Inherited)?.height);
        }
        Some(named)
    }

    /// What fills those within an element, and draws their lines.
    fn paints_within(&mut self, node: Node<'a, 'input>) -> Paints<'a, 'input> {
        // Not by recursion: elements may lie deep in each other.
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
            let Names { targets, is_painted, .. } = self.names(node);
            found = paints(&targets, is_painted, &found);
            self.paints.insert(node.id().get(), found.clone());
        }
        found
    }

    fn names(&self, node: Node<'a, 'input>) -> Names<'a, 'input> {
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
            let targets = self.named.get(id).into_iter();
            let targets = targets.flat_map(|[first, last]| std::iter::once(first).chain((first != last).then_some(last)));
            targets.map(move |target| (name.to_owned(), *target))
        });
        Names {
            targets: targets.collect(),
            is_painted,
            is_unclear,
        }
    }
}

/// What an element names.
struct Names<'a, 'input> {
    /// Each with the name of the property.
    targets: Vec<(String, Node<'a, 'input>)>,
    /// Whether it says itself what it is filled and drawn with.
    is_painted: [bool; 2],
    /// It has a mask or clip of what it lies in, which nobody draws so.
    is_unclear: bool,
}

/// Properties that those within an element have from it.
const PAINTS: [&str; 2] = ["fill", "stroke"];

/// Elements that are filled and drawn themselves.
const DRAWN: [&str; 11] = [
    "path", "rect", "circle", "ellipse", "line", "polyline", "polygon", "text", "tspan", "textPath", "use",
];

/// Patterns that an element may be filled and drawn with.
type Paints<'a, 'input> = [Rc<[Node<'a, 'input>]>; 2];

fn paints<'a, 'input>(
    targets: &[(String, Node<'a, 'input>)],
    is_own: [bool; 2],
    around: &Paints<'a, 'input>,
) -> Paints<'a, 'input> {
    std::array::from_fn(|at| {
        let named = targets
            .iter()
            .filter(|(name, _)| name == PAINTS[at])
            .map(|(_, target)| *target);
        let mut named: Vec<_> = named.filter(|target| target.has_tag_name("pattern")).collect();
        if named.is_empty() && !is_own[at] {
            return around[at].clone();
        }
        if !is_own[at] {
            named.extend(around[at].iter());
        }
        named.into()
    })
}

/// Names of elements in a value: all of a link, or those within `url(#…)`.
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

/// An element as rules of style look at it.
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
        measure(&Document::parse(&svg).expect("sound")).is_some()
    }

    /// Thirty levels, each of which names the next one twice: thousands of millions of elements of a few kilobytes.
    #[test]
    fn what_names_others_that_name_others_is_refused() {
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
        assert!(check(&arrow), "one at the end alone");
        let circles: String = (0..5000)
            .map(|number| format!("<pattern id='p{number}'><rect fill='url(#p{number})'/></pattern>"))
            .collect();
        assert!(!check(&circles), "thousands of circles");
        let masks: String = ["ab", "bc", "ca"]
            .map(|pair| {
                let (id, next) = pair.split_at(1);
                format!("<mask id='{id}'><rect mask='url(#{next})'/></mask>")
            })
            .concat();
        assert!(!check(&masks), "masks in a circle, which once ended the process");
        assert!(
            !check(&format!("{masks}<x id='a'/><x id='b'/><x id='c'/>")),
            "the same under names given twice"
        );
        let inherited = "<g fill='url(#p)'><pattern id='p'><rect/></pattern><rect/></g>";
        assert!(!check(inherited), "a pattern filled with itself, as what it lies in");
        assert!(
            !check(&format!("<rect id='p'/>{inherited}")),
            "the same under a name given twice"
        );
        let marks = |number: usize| {
            let path = |other: usize| format!("<path marker-start='url(#m{other})'/>");
            format!("<marker id='m{number}'>{}</marker>", (0..11).map(path).collect::<String>())
        };
        assert!(!check(&(0..11).map(marks).collect::<String>()), "markers in all orders");
        // Each stands behind the one that it names, so that none is deep when it is counted.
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
    fn what_people_draw_is_far_from_it() {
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
        assert!(check(marked), "the rule means the marker's own path too");
        let gradient = "<g fill='url(#a)'><defs><linearGradient id='a'><stop/></linearGradient></defs><path/></g>";
        assert!(check(gradient), "a gradient within what it fills");
        assert!(
            check("<g id='a'><use href='#a'/><rect fill='url(#none)'/></g>"),
            "what copies itself is read once"
        );
    }
}
