//! Parses the subset of YAML that twemproxy accepts: a map of pools, each a map of scalars and one list. Anything else is an
//! error.

/// A pool's name and its settings, in file order.
pub type Pool = (String, Vec<Setting>);

/// One key of a pool.
#[derive(Debug, PartialEq, Eq)]
pub struct Setting {
    /// Starts at 1.
    pub line: usize,
    pub key: String,
    pub value: Value,
}

/// The value of a setting.
#[derive(Debug, PartialEq, Eq)]
pub enum Value {
    Scalar(String),
    List(Vec<String>),
}

/// Parses a whole file. The error starts with the line number.
pub fn parse(text: &str) -> Result<Vec<Pool>, String> {
    let mut pools = Vec::new();
    let mut pool_indent = None;
    for (line, number) in text.trim_start_matches('\u{feff}').lines().zip(1..) {
        let content = line.trim_start();
        if is_blank(content)
            || ["---", "..."]
                .iter()
                .any(|marker| line.strip_prefix(marker).is_some_and(is_blank))
        {
            continue;
        }
        let indent = line.len() - content.len();
        let is_pool = indent <= *pool_indent.get_or_insert(indent);
        parse_line(&mut pools, content, is_pool, number).map_err(|error| format!("line {number}: {error}"))?;
    }
    Ok(pools)
}

fn parse_line(pools: &mut Vec<Pool>, content: &str, is_pool: bool, line: usize) -> Result<(), String> {
    if let Some(item) = content.strip_prefix("- ") {
        let last = pools.last_mut().and_then(|(_, settings)| settings.last_mut());
        let Some(Setting {
            value: Value::List(list),
            ..
        }) = last
        else {
            return Err("a list item is only valid under servers".into());
        };
        list.push(last_scalar(item)?);
        return Ok(());
    }
    let (key, rest) = scalar(content, &[':'])?;
    let rest = rest.strip_prefix(':').ok_or("expected KEY: VALUE")?.trim_start();
    if is_pool {
        if !is_blank(rest) {
            return Err(format!(
                "expected the name of a pool, with its settings on indented lines, but {key} has a value"
            ));
        }
        pools.push((key, Vec::new()));
        return Ok(());
    }
    let value = match rest.strip_prefix('[') {
        Some(items) => Value::List(inline_list(items)?),
        None if is_blank(rest) => Value::List(Vec::new()),
        None => Value::Scalar(last_scalar(rest)?),
    };
    let (_, settings) = pools.last_mut().ok_or("expected the name of a pool")?;
    if settings.iter().any(|setting| setting.key == key) {
        return Err(format!("duplicate key {key}"));
    }
    settings.push(Setting { line, key, value });
    Ok(())
}

/// Parses what follows the `[` of a list on one line.
fn inline_list(mut rest: &str) -> Result<Vec<String>, String> {
    let mut items = Vec::new();
    loop {
        if rest.trim_start().strip_prefix(']').is_some_and(is_blank) {
            return Ok(items);
        }
        let (item, after) = scalar(rest, &[',', ']'])?;
        if item.is_empty() || !after.starts_with([',', ']']) {
            return Err("expected a list such as [A, B] on one line".into());
        }
        items.push(item);
        rest = after.strip_prefix(',').unwrap_or(after);
    }
}

/// Parses a scalar that only a comment may follow.
fn last_scalar(text: &str) -> Result<String, String> {
    match scalar(text, &[])? {
        (value, rest) if is_blank(rest) => Ok(value),
        _ => Err("unexpected text after the closing quote".into()),
    }
}

/// Parses a quoted or plain scalar, and returns it with the rest of the line. A plain one ends at a comment or at one of `ends`.
fn scalar<'a>(text: &'a str, ends: &[char]) -> Result<(String, &'a str), String> {
    let text = text.trim_start();
    if text.starts_with(['&', '*', '!', '|', '>', '{', '[']) {
        return Err(
            "YAML anchors, tags, block scalars and inline maps are not supported; quote the value if it is a string".into(),
        );
    }
    let Some(quote) = text.chars().next().filter(|first| matches!(first, '"' | '\'')) else {
        let stops = [text.find(ends), text.find(" #"), text.find("\t#")];
        let (value, rest) = text.split_at(stops.into_iter().flatten().min().unwrap_or(text.len()));
        return Ok((value.trim_end().into(), rest));
    };
    let mut chars = text[1..].chars();
    let mut value = String::new();
    loop {
        match chars.next().ok_or("the closing quote is missing")? {
            '\'' if quote == '\'' && chars.as_str().starts_with('\'') => value.extend(chars.next()),
            '\\' if quote == '"' => {
                let escaped = chars.next().filter(|escaped| matches!(escaped, '"' | '\\' | '/'));
                value.push(escaped.ok_or("only the escapes \\\", \\\\ and \\/ are supported")?);
            }
            end if end == quote => return Ok((value, chars.as_str().trim_start())),
            other => value.push(other),
        }
    }
}

/// Returns true if `text` has at most a comment.
fn is_blank(text: &str) -> bool {
    matches!(text.trim_start().chars().next(), None | Some('#'))
}
