//! Generates reference pages and example files from the doc comments of the options. Tests keep the files up to date.

use std::path::Path;

use base::options::{OptionDoc, SectionDoc};
use serde::Serialize;
use toml::{Table, Value};

/// The default values of a configuration.
pub struct Defaults(Table);

impl Defaults {
    /// `config` must contain every repeated section at least once.
    pub fn of(config: &impl Serialize) -> Defaults {
        Defaults(Table::try_from(config).expect("every option has a TOML form"))
    }

    /// The description of a section, and a Markdown table of its options.
    pub fn markdown(&self, section: &SectionDoc) -> String {
        let mut text = format!(
            "{}\n\n| option | default | meaning |\n|---|---|---|\n",
            paragraph(section.lines)
        );
        for option in section.options {
            let meaning = paragraph(option.lines).replace('|', "\\|");
            text += &format!("| `{}` | `{}` | {meaning} |\n", option.key(), self.value(section, option));
        }
        text
    }

    /// A section in TOML, with every option documented and commented out.
    pub fn example(&self, section: &SectionDoc) -> String {
        let mut text = format!("\n# {}\n[{}]\n", paragraph(section.lines), section.name);
        for option in section.options {
            text += &format!(
                "\n#{}\n#{} = {}\n",
                option.lines.join("\n#"),
                option.key(),
                self.value(section, option)
            );
        }
        text
    }

    fn value(&self, section: &SectionDoc, option: &OptionDoc) -> &Value {
        let table = &self.0[section.name];
        &table.get(0).unwrap_or(table)[option.key()]
    }
}

fn paragraph(lines: &[&str]) -> String {
    lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ")
}

/// Asserts that the file at `path`, relative to the repository root, contains `expected`. Writes it if `BLESS` is set.
pub fn assert_fresh(path: &str, expected: &str) {
    // Tests run in the directory of their package.
    let file = Path::new("../..").join(path);
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&file, expected).expect("the checkout is writable");
    }
    let found = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(found == expected, "{path} is stale; run this test again with BLESS=1");
}

/// Asserts that the description of every option contains one of the lowercase `phrases`.
pub fn assert_options_mention(sections: &[SectionDoc], phrases: &[&str]) {
    for section in sections {
        for option in section.options {
            let text = paragraph(option.lines).to_lowercase();
            let is_mentioned = phrases.iter().any(|phrase| text.contains(phrase));
            assert!(
                is_mentioned,
                "the description of {}.{} must contain one of {phrases:?}",
                section.name,
                option.key()
            );
        }
    }
}
