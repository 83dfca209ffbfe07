//! Finds the commands of a Markdown page, and the output that it shows for them.

use std::process::Command;

use anyhow::{Context, Result, bail};

/// What a page asks to run.
#[derive(Debug, Default)]
pub struct Page<'a> {
    pub steps: Vec<Step<'a>>,
    pub also_on_v2: bool,
    /// The API versions on which CI runs it.
    pub in_ci: Vec<&'a str>,
    /// The lines at which `no-run` lacks a reason.
    pub unexplained: Vec<usize>,
}

/// A command, and the lines that its output must contain.
#[derive(Debug, PartialEq)]
pub struct Step<'a> {
    pub command: String,
    pub output: Vec<&'a str>,
    pub line: usize,
    pub options: Options,
}

/// The options of the block that contains a step.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Options {
    /// The reader does not see the command.
    pub hidden: bool,
    /// The numbers in the output differ between runs.
    pub varies: bool,
    /// The command is repeated until it has the expected result.
    pub retry: bool,
}

/// A line with its one-based number.
type Line<'a> = (usize, &'a str);

const HIDDEN: Options = Options {
    hidden: true,
    varies: false,
    retry: false,
};

impl<'a> Page<'a> {
    pub fn parse(markdown: &'a str) -> Result<Page<'a>> {
        let mut page = Page::default();
        let mut lines = (1..).zip(markdown.lines());
        while let Some((number, line)) = lines.next() {
            let text = line.trim_start();
            let indent = &line[..line.len() - text.len()];
            let context = || format!("line {number}");
            if text.starts_with("```") {
                let info = text.trim_start_matches('`');
                let body = take_until(&mut lines, &text[..text.len() - info.len()], indent).with_context(context)?;
                page.add_block(number, info, &body).with_context(context)?;
            } else if text == "<!-- test" {
                let body = take_until(&mut lines, "-->", indent).with_context(context)?;
                page.add_commands(&body, "", HIDDEN).with_context(context)?;
            } else if let Some(command) = comment(text, "test:") {
                page.add_commands(&[(number, command)], "", HIDDEN).with_context(context)?;
            } else if comment(text, "test-api:") == Some("v1 v2") {
                page.also_on_v2 = true;
            } else if let Some(versions @ ("v1" | "v2" | "v1 v2")) = comment(text, "test-ci:") {
                page.in_ci = versions.split(' ').collect();
            } else if let Some(reason) = comment(text, "no-run:") {
                page.unexplained.extend(reason.is_empty().then_some(number));
                break;
            } else if number <= 3 && comment(text, "Generated").or(comment(text, "Made from")).is_some() {
                break;
            } else if text.starts_with("<!-- test") || text.starts_with("<!-- no-run") {
                bail!("line {number}: unknown directive `{text}`");
            }
        }
        Ok(page)
    }

    fn add_block(&mut self, line: usize, info: &str, body: &[Line<'a>]) -> Result<()> {
        if let Some((_, reason)) = info.split_once(" no-run") {
            self.unexplained
                .extend(reason.trim_matches([':', ' ']).is_empty().then_some(line));
            return Ok(());
        }
        if let Some((_, path)) = info.split_once(" file=") {
            let contents: String = body.iter().flat_map(|(_, text)| [text, "\n"]).collect();
            self.add_step(line, format!("save {path} <<'END_OF_BLOCK'\n{contents}END_OF_BLOCK"), HIDDEN);
            return Ok(());
        }
        let mut words = info.split_whitespace();
        let prompt = match words.next() {
            Some("sh") => "",
            Some("console") => "$ ",
            Some("bash" | "shell") => bail!("mark shell commands as `sh` or `console`, so that they run"),
            _ => return Ok(()),
        };
        let mut options = Options::default();
        for word in words {
            match word {
                "varies" => options.varies = true,
                "retry" => options.retry = true,
                _ => bail!("unknown block option `{word}`"),
            }
        }
        self.add_commands(body, prompt, options)
    }

    /// Adds the lines that start with `prompt` as commands, and the others as their output.
    fn add_commands(&mut self, body: &[Line<'a>], prompt: &str, options: Options) -> Result<()> {
        let earlier_steps = self.steps.len();
        let mut lines = body.iter().copied();
        while let Some((line, text)) = lines.next() {
            if matches!(text.trim(), "" | "...") {
                continue;
            }
            let Some(mut command) = text.strip_prefix(prompt).map(str::to_owned) else {
                let step = self.steps[earlier_steps..].last_mut().context("output without a command")?;
                step.output.push(text);
                continue;
            };
            while !is_complete(&command)? {
                let (_, next) = lines
                    .next()
                    .with_context(|| format!("`{text}` is unterminated or not valid bash"))?;
                command = format!("{command}\n{next}");
            }
            if !command.trim_start().starts_with('#') {
                self.add_step(line, command, options);
            }
        }
        Ok(())
    }

    fn add_step(&mut self, line: usize, command: String, options: Options) {
        self.steps.push(Step {
            command,
            output: Vec::new(),
            line,
            options,
        });
    }
}

/// Returns the rest of a one-line HTML comment that starts with `prefix`.
fn comment<'a>(line: &'a str, prefix: &str) -> Option<&'a str> {
    Some(line.strip_prefix("<!-- ")?.strip_prefix(prefix)?.strip_suffix("-->")?.trim())
}

/// Consumes the lines up to `end`, and returns them without `indent`.
fn take_until<'a>(lines: &mut impl Iterator<Item = Line<'a>>, end: &str, indent: &str) -> Result<Vec<Line<'a>>> {
    let mut body = Vec::new();
    for (number, text) in lines {
        if text.trim() == end {
            return Ok(body);
        }
        body.push((number, text.strip_prefix(indent).unwrap_or(text)));
    }
    bail!("the closing {end} is missing")
}

/// Asks bash whether `command` has no open quote, loop or here-document. It reports the last only as a warning.
fn is_complete(command: &str) -> Result<bool> {
    if command.ends_with('\\') {
        return Ok(false);
    }
    let parsed = Command::new("bash")
        .args(["-n", "-c", "--", command])
        .env("LC_ALL", "C")
        .output()
        .context("start bash")?;
    Ok(parsed.status.success() && parsed.stderr.is_empty())
}
