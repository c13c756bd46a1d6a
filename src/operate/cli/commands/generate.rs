//! `trued generate`: derives manual pages and completion scripts from the command definitions.

use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::{commands, output};
use anyhow::Context as _;
use clap::builder::PossibleValue;
use clap::{Args, ValueEnum};
use clap_complete::Shell;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued generate bash > /etc/bash_completion.d/trued",
    "trued generate man goal check | man -l -",
]))]
pub struct GenerateArgs {
    /// Manual pages, or the completion script of a shell.
    #[arg(value_parser = clap::builder::PossibleValuesParser::new(kinds()))]
    pub kind: String,
    /// Command whose page to print, such as `goal check`. Defaults to the page of `trued`.
    #[arg(value_name = "COMMAND")]
    pub command: Vec<String>,
    /// Write one page per command to this directory.
    #[arg(long, value_name = "DIR", conflicts_with = "command")]
    pub directory: Option<PathBuf>,
}

fn kinds() -> impl Iterator<Item = PossibleValue> {
    let shells = Shell::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    std::iter::once(PossibleValue::new("man")).chain(shells)
}

pub fn run(args: &GenerateArgs) -> anyhow::Result<Exit> {
    let Ok(shell) = args.kind.parse::<Shell>() else {
        return manual(&args.command, args.directory.as_deref());
    };
    if !args.command.is_empty() || args.directory.is_some() {
        return Err(CliError::usage("only manual pages take a command or --directory").into());
    }
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut commands::definition(), "trued", &mut text);
    output::raw_line(String::from_utf8_lossy(&text).trim_end());
    Ok(Exit::Done)
}

/// Prints one manual page, or writes all pages to `directory`.
fn manual(command_path: &[String], directory: Option<&Path>) -> anyhow::Result<Exit> {
    // Otherwise every command gets further pages, such as `trued-help-goal-check`.
    let mut command = commands::definition().disable_help_subcommand(true);
    command.build();
    if let Some(directory) = directory {
        let context = || format!("writing manual pages to {}", directory.display());
        std::fs::create_dir_all(directory).with_context(context)?;
        write_pages(&command, directory).with_context(context)?;
        return Ok(Exit::Done);
    }

    let mut words = vec!["trued"];
    for word in command_path.iter().flat_map(|argument| argument.split_whitespace()) {
        let Some(subcommand) = command.find_subcommand(word).cloned() else {
            return Err(unknown_command_error(&command, &words.join(" "), word).into());
        };
        command = subcommand;
        words.push(word);
    }

    output::raw_line(render(command.name(words.join("-")))?.trim_end());
    Ok(Exit::Done)
}

fn write_pages(command: &clap::Command, directory: &Path) -> std::io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_pages(subcommand, directory)?;
    }
    let file = clap_mangen::Man::new(command.clone()).get_filename();
    std::fs::write(directory.join(file), render(command.clone())?)
}

/// Renders a page with the usage of `--help` as its synopsis. The generated one omits `--` and the
/// values of options.
fn render(mut command: clap::Command) -> std::io::Result<String> {
    let usage = command.render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").replace('-', "\\-");
    let synopsis = usage.lines().map(str::trim).collect::<Vec<_>>().join("\n.br\n");

    let mut page = Vec::new();
    clap_mangen::Man::new(command).render(&mut page)?;
    let page = String::from_utf8_lossy(&page);
    let sections = page.split("\n.SH ").map(|section| {
        if section.starts_with("SYNOPSIS\n") {
            format!("SYNOPSIS\n{synopsis}")
        } else {
            section.to_owned()
        }
    });
    Ok(sections.collect::<Vec<_>>().join("\n.SH "))
}

/// `parent_path` is the parent as the user types it, such as `trued goal`.
fn unknown_command_error(parent: &clap::Command, parent_path: &str, word: &str) -> CliError {
    let error = CliError::usage(format!("`{parent_path}` has no command {word}"));
    let known: Vec<_> = parent.get_subcommands().map(clap::Command::get_name).collect();
    if known.is_empty() {
        return error;
    }
    error.hint(format!("available commands: {}", known.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generates_a_page_for_every_command() {
        let directory = tempfile::tempdir().unwrap();
        manual(&[], Some(directory.path())).unwrap();
        for path in commands::runnable_commands() {
            let page = directory.path().join(format!("trued-{}.1", path.replace(' ', "-")));
            let text = std::fs::read_to_string(&page).expect(&path);
            assert!(text.contains("Example:"), "{path}: {text}");
        }
        let roll = std::fs::read_to_string(directory.path().join("trued-fileserver-roll.1"));
        assert!(roll.unwrap().contains(r"roll [OPTIONS] \-\- <COMMAND>..."));
        assert!(!directory.path().join("trued-help.1").exists());
        assert!(!directory.path().join("trued-goal-help-check.1").exists());
        let error = manual(&["goal chek".to_owned()], None).unwrap_err().to_string();
        assert_eq!(error, "`trued goal` has no command chek");
    }

    #[test]
    fn error_keeps_hyphen_in_command_name() {
        let error = manual(&["ssh-key x".to_owned()], None).unwrap_err().to_string();
        assert_eq!(error, "`trued ssh-key` has no command x");
    }
}
