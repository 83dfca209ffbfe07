//! Reads a crate's module tree and the paths that each module names. The source must compile, and must not use `#[path]`.

/// A path, split at `::`. It starts with `crate` or with the name of another crate.
pub(super) type Segments = Vec<String>;

/// Returns the text of a file below `src`, or `None` if it does not exist.
pub(super) type Read<'a> = &'a dyn Fn(&str) -> Option<String>;

/// One module, without its `#[cfg(test)]` items.
#[derive(Default)]
pub(super) struct Module {
    pub path: Segments,
    pub file: String,
    pub children: Vec<String>,
    /// The names of the types, functions and constants that it defines.
    pub items: Vec<String>,
    /// Each name that a `use` declaration binds, with its origin. A glob binds `*` to the module.
    pub imports: Vec<(String, Segments)>,
    /// The paths in its other code.
    pub uses: Vec<Segments>,
}

/// Returns the modules that `lib.rs` reaches.
pub(super) fn parse_crate(read: Read<'_>) -> Vec<Module> {
    let mut modules = Vec::new();
    let text = read("lib.rs").expect("the crate has a src/lib.rs");
    parse_module(read, vec!["crate".into()], "lib.rs", &tokens(&text), &mut modules);
    modules
}

fn parse_module(read: Read<'_>, path: Segments, file: &str, mut rest: &[&str], modules: &mut Vec<Module>) {
    let mut module = Module {
        path,
        file: file.into(),
        ..Module::default()
    };
    while !rest.is_empty() {
        let mut leaves = Vec::new();
        let taken = match rest {
            ["#", "[", "cfg", "(", "test", ")", "]", item @ ..] => 7 + item_len(item),
            ["pub", "(", "crate" | "super" | "in", ..] => 1 + group_len(&rest[1..]),
            ["mod", name, body @ ..] => {
                let path = [module.path.as_slice(), &[(*name).into()]].concat();
                if body[0] == "{" {
                    parse_module(read, path, file, &body[1..group_len(body) - 1], modules);
                } else {
                    let stem = path[1..].join("/");
                    let files = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
                    let found = files.iter().find_map(|file| Some((file, read(file)?)));
                    let (file, text) = found.unwrap_or_else(|| panic!("neither of {files:?} exists"));
                    parse_module(read, path, file, &tokens(&text), modules);
                }
                module.children.push((*name).into());
                2 + item_len(body)
            }
            ["use", tree @ ..] if tree[0] != "<" => {
                let taken = parse_tree(tree, Vec::new(), &mut leaves);
                module.imports.append(&mut leaves);
                1 + taken
            }
            ["struct" | "enum" | "trait" | "type" | "fn" | "const" | "static", name, ..] => {
                module.items.push((*name).into());
                // The name is read again, because it is another keyword in `const fn`.
                1
            }
            [word, ..] if is_word(word) => parse_tree(rest, Vec::new(), &mut leaves),
            _ => 1,
        };
        module.uses.extend(leaves.into_iter().map(|(_, path)| path));
        rest = &rest[taken..];
    }
    modules.push(with_absolute_paths(module));
}

/// Appends each leaf of a path or a `use` tree, with the name that it binds. Returns the number of tokens read.
fn parse_tree(tokens: &[&str], mut path: Segments, leaves: &mut Vec<(String, Segments)>) -> usize {
    match tokens {
        ["{", ..] => {
            let mut at = 1;
            while tokens[at] != "}" {
                at += parse_tree(&tokens[at..], path.clone(), leaves);
                at += usize::from(tokens[at] == ",");
            }
            at + 1
        }
        ["::", rest @ ..] => 1 + parse_tree(rest, vec![String::new()], leaves),
        [word, rest @ ..] if is_word(word) => {
            if *word != "self" || path.is_empty() {
                path.push((*word).into());
            }
            let (name, taken) = match rest {
                ["::", next, ..] if *next != "<" => return 2 + parse_tree(&rest[1..], path, leaves),
                ["as", name, ..] if is_word(name) && !matches!(*name, "crate" | "super") => ((*name).into(), 3),
                _ => (path[path.len() - 1].clone(), 1),
            };
            leaves.push((name, path));
            taken
        }
        _ => {
            leaves.push(("*".into(), path));
            1
        }
    }
}

/// Makes the paths of `module` absolute, and drops the words of its code that name neither a module nor an import.
fn with_absolute_paths(mut module: Module) -> Module {
    let absolute = |path: &Segments| match path[0].as_str() {
        "crate" => Some(path.clone()),
        "self" | "super" => {
            let keywords = path
                .iter()
                .take_while(|segment| *segment == "self" || *segment == "super")
                .count();
            let up = path.iter().filter(|segment| *segment == "super").count();
            Some([&module.path[..module.path.len() - up], &path[keywords..]].concat())
        }
        _ if module.children.contains(&path[0]) && path.len() > 1 => Some([module.path.as_slice(), path].concat()),
        _ => None,
    };
    for (_, path) in &mut module.imports {
        *path = absolute(path).unwrap_or_else(|| path.clone());
    }
    let imported = |path: &Segments| {
        let (_, origin) = module.imports.iter().find(|(name, _)| *name == path[0])?;
        Some([origin, &path[1..]].concat())
    };
    let paths = module.uses.iter().filter(|path| **path != ["self"]);
    module.uses = paths.filter_map(|path| absolute(path).or_else(|| imported(path))).collect();
    module
}

/// Returns the number of tokens in the item, field or statement that `tokens` starts with.
fn item_len(tokens: &[&str]) -> usize {
    let mut at = 0;
    loop {
        match tokens.get(at).copied() {
            None | Some("}" | ")" | "]") => return at,
            Some(";" | ",") => return at + 1,
            Some("{") => return at + group_len(&tokens[at..]),
            Some("(" | "[") => at += group_len(&tokens[at..]),
            Some(_) => at += 1,
        }
    }
}

/// Returns the number of tokens up to and including the bracket that closes the first one.
fn group_len(tokens: &[&str]) -> usize {
    let mut depth = 0;
    let close = tokens.iter().position(|token| {
        depth += i32::from(matches!(*token, "{" | "(" | "[")) - i32::from(matches!(*token, "}" | ")" | "]"));
        depth == 0
    });
    close.expect("brackets are balanced") + 1
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_word_char)
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Splits source into words, `::` and single characters. Comments and literals are dropped, except for a string that holds a path,
/// as in `#[serde(with = "crate::hex")]`.
fn tokens(mut text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    while let Some(first) = text.chars().next() {
        let len = if first.is_whitespace() {
            first.len_utf8()
        } else if let Some(len) = comment_len(text).or_else(|| literal_len(text)) {
            if text.starts_with("\"crate::") || text.starts_with("\"super::") {
                let path = text[1..].split(|c| !is_word_char(c) && c != ':').next();
                found.extend(path.into_iter().flat_map(tokens));
            }
            len
        } else {
            let len = match first {
                ':' if text.starts_with("::") => 2,
                _ if is_word_char(first) => text.find(|c| !is_word_char(c)).unwrap_or(text.len()),
                _ => first.len_utf8(),
            };
            found.push(&text[..len]);
            len
        };
        text = &text[len..];
    }
    found
}

fn comment_len(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    text.strip_prefix("/*")?.find("*/").map(|end| end + 4)
}

/// Returns the length of the string or character literal that `text` starts with. A lifetime is not a literal.
fn literal_len(text: &str) -> Option<usize> {
    if let Some(raw) = ["r", "br", "cr"].iter().find_map(|prefix| text.strip_prefix(prefix)) {
        let hashes = &raw[..raw.len() - raw.trim_start_matches('#').len()];
        let body = raw[hashes.len()..].strip_prefix('"')?;
        return Some(text.len() - body.len() + body.find(&format!("\"{hashes}"))? + 1 + hashes.len());
    }
    let mut chars = text.char_indices();
    let (_, quote) = chars.next().filter(|(_, c)| matches!(c, '"' | '\''))?;
    if quote == '\'' && !text[1..].starts_with('\\') && text.chars().nth(2) != Some('\'') {
        return None;
    }
    while let Some((at, c)) = chars.next() {
        if c == quote {
            return Some(at + 1);
        } else if c == '\\' {
            chars.next();
        }
    }
    None
}
