//! Generates the tables of `docs/reference/configuration.md` from the settings structs.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use trued_controller::WebhookSettings;
use trued_model::settings::{Key, RawValue};
use trued_worker::ProgramSettings;

use crate::Config;

/// Ends the part of the page that is written by hand.
const END_OF_INTRODUCTION: &str = " -->\n";

fn page_path() -> PathBuf {
    let directories = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut paths = directories.map(|directory| directory.join("docs/reference/configuration.md"));
    paths.find(|path| path.exists()).unwrap()
}

fn row(key: &Key) -> String {
    let description = key.description.concat();
    assert!(description.ends_with('.'), "{} needs a description with a full stop", key.name);
    // The introduction has the examples.
    let allowed = key.expected.split(" such as").next().unwrap().trim_end_matches(',');
    let default = match &key.value {
        RawValue::Text(text) if text.parse::<u64>().is_ok() || text.parse::<bool>().is_ok() => {
            text.clone()
        }
        value => value.to_string(),
    };
    format!("| `{}` | {allowed} | `{default}` | {} |\n", key.name, description.trim())
}

fn tables() -> String {
    let mut config = Config::default();
    let mut webhook = WebhookSettings::default();
    let mut program = ProgramSettings::default();
    let mut sections = config.sections();
    sections.push(("programs.NAME", program.fields()));
    sections.push(("webhooks.NAME", webhook.fields()));
    let mut text = String::new();
    for (section, fields) in sections {
        writeln!(text, "\n## `[{section}]`\n").unwrap();
        text.push_str("| Key | Value | Default | Description |\n| --- | --- | --- | --- |\n");
        text.extend(fields.iter().map(|field| row(&field.key)));
    }
    text
}

#[test]
fn reference_page_is_current() {
    let path = page_path();
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, _) = page.split_once(END_OF_INTRODUCTION).unwrap();
    let current = format!("{introduction}{END_OF_INTRODUCTION}{}", tables());
    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        std::fs::write(&path, current).unwrap();
        return;
    }
    assert!(
        page == current,
        "{} is out of date; run `INSTA_UPDATE=always script/test -p trued-config`",
        path.display()
    );
}
