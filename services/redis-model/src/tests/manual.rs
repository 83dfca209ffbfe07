//! Generates the table of commands in the manual.

use crate::commands::table::{GROUPS, OUT_OF_SCOPE};

const PAGE: &str = "../../docs/services/cache-proxy/redis-commands.md";
const START: &str = "<!-- Generated from services/redis-model/src/commands/table.rs. -->\n";
const END: &str = "<!-- End of the generated part. -->\n";

fn tables() -> String {
    let code = |name: &str| format!("`{}`", name.to_ascii_uppercase());
    let mut text = "\n| Group | Read | Write | Block |\n|---|---|---|---|\n".to_owned();
    for (group, specs) in GROUPS {
        let column = |select: fn(&crate::Spec) -> bool| {
            let names: Vec<String> = specs.iter().filter(|spec| select(spec)).map(|spec| code(spec.name)).collect();
            names.join(" ")
        };
        let reads = column(|spec| !spec.is_write() && !spec.is_blocking());
        let writes = column(|spec| spec.is_write() && !spec.is_blocking());
        text += &format!("| {group} | {reads} | {writes} | {} |\n", column(crate::Spec::is_blocking));
    }
    text += "\nThese commands, and those of modules, get an error that names the missing feature:\n\n| Feature | Commands |\n|---|---|\n";
    for (feature, names) in OUT_OF_SCOPE {
        text += &format!(
            "| {feature} | {} |\n",
            names.split(' ').map(code).collect::<Vec<_>>().join(" ")
        );
    }
    text + "\n"
}

#[test]
fn the_table_of_commands_is_fresh() {
    let page = std::fs::read_to_string(PAGE).expect("the page exists");
    let (before, rest) = page.split_once(START).expect("the page has the start marker");
    let (_, after) = rest.split_once(END).expect("the page has the end marker");
    let fresh = [before, START, &tables(), END, after].concat();
    if std::env::var_os("BLESS").is_some() {
        return std::fs::write(PAGE, fresh).expect("writes");
    }
    assert!(
        page == fresh,
        "{PAGE} is stale; run: BLESS=1 cargo test -p ferrite-redis-model --lib fresh"
    );
}
