//! Lays out `--help` and the manual pages: examples, groups of commands and global options.

use clap::{Arg, ArgAction, Command};
use std::fmt::Write as _;

/// Formats command lines for a command's `after_help`. A test parses each of them, and fails for a
/// command that has none.
pub(crate) fn examples(lines: &[&str]) -> String {
    format!("Example:\n  {}", lines.join("\n  "))
}

/// Gives every command one compact page for `-h` and `--help`, and lists the global options only
/// on that of `root`.
pub(crate) fn shorten_pages(root: Command) -> Command {
    let help = Arg::new("help").short('h').long("help").help("Print help");
    let root = root.disable_help_flag(true).arg(help.action(ArgAction::HelpShort).global(true));
    // clap copies a global option only into the commands that lack it.
    let globals = root.get_arguments().filter(|option| option.is_global_set());
    let hidden: Vec<_> = globals.map(|option| option.clone().hide(true)).collect();
    root.mut_subcommands(|command| show_all_paragraphs(command).args(&hidden))
}

/// clap's compact layout would show only the first paragraph of each description.
fn show_all_paragraphs(command: Command) -> Command {
    let description = command.get_long_about().or(command.get_about()).cloned();
    command
        .before_help(description.unwrap_or_default())
        .help_template("{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}")
        .mut_args(|argument| match argument.get_long_help().cloned() {
            Some(text) => argument.help(text),
            None => argument,
        })
        .mut_subcommands(show_all_paragraphs)
}

/// Lists the commands of `root` under the headings of `groups`. clap has no headings for
/// subcommands.
pub(crate) fn group_commands(root: Command, groups: &[(&str, &[&str])]) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in groups {
        // `{style}` starts a style, and `{style:#}` resets it.
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let name = command.get_name();
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{header}Global options:{header:#}\n{{options}}");
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{definition, parse, runnable_commands};
    use std::ffi::OsString;

    /// Splits a command line as a shell would, stopping at a redirection or pipe.
    fn shell_words(line: &str) -> Vec<String> {
        let mut shell_words = vec![String::new()];
        for (index, part) in line.split('\'').enumerate() {
            if index % 2 == 1 {
                shell_words.last_mut().unwrap().push_str(part);
                continue;
            }
            for (index, word) in part.split(' ').enumerate() {
                if index > 0 {
                    shell_words.push(String::new());
                }
                shell_words.last_mut().unwrap().push_str(word);
            }
        }
        shell_words
            .into_iter()
            .take_while(|word| !matches!(word.as_str(), ">" | "|"))
            .filter(|word| !word.is_empty())
            .collect()
    }

    #[test]
    fn every_command_has_a_valid_example() {
        let commands = runnable_commands();
        assert!(commands.len() > 50, "{commands:?}");
        let root = definition();
        for path in &commands {
            let command =
                path.split(' ').fold(&root, |parent, word| parent.find_subcommand(word).unwrap());
            let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let examples: Vec<_> = text.lines().skip(1).map(str::trim_start).collect();
            assert!(!examples.is_empty(), "`trued {path}` has no example in its `after_help`");
            for line in examples {
                assert!(format!("{line} ").starts_with(&format!("trued {path} ")), "{line}");
                let parsed = parse(shell_words(line).into_iter().map(OsString::from));
                assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
            }
        }
    }

    /// Phrases that only look like commands.
    const PROSE: [&str; 2] = ["trued component", "trued goal admin"];

    /// Returns the commands that `line` names but that do not exist. Prose also mentions trued, so
    /// the first word must be a command only in code.
    fn unknown_commands<'a>(root: &Command, line: &'a str, is_code: bool) -> Vec<&'a str> {
        let mut unknown = Vec::new();
        for (at, _) in line.match_indices("trued ") {
            let (before, rest) = line.split_at(at);
            let is_command =
                ["`", "<code>", "$ ", "$(", "bin/"].iter().any(|x| before.ends_with(x))
                    || (is_code && before.trim().is_empty());
            let mention = rest.split(|c| !matches!(c, 'a'..='z' | '-' | ' ')).next().unwrap();
            let mut words =
                mention.split(' ').skip(1).take_while(|word| word.starts_with(char::is_alphabetic));
            if !is_command && PROSE.iter().any(|phrase| mention.starts_with(phrase)) {
                continue;
            }
            let Some(first) = words.next() else { continue };
            let exists = match (root.find_subcommand(first), words.next()) {
                (None, _) => !is_command,
                (Some(group), Some(second)) if group.is_subcommand_required_set() => {
                    group.find_subcommand(second).is_some()
                }
                (Some(_), _) => true,
            };
            if !exists {
                unknown.push(mention);
            }
        }
        unknown
    }

    #[test]
    fn documents_scripts_and_messages_name_only_commands_that_exist() {
        let root = definition();
        let sample = "trued heals: see `trued stat`, `trued repo list` or run trued repo ls.";
        assert_eq!(unknown_commands(&root, sample, false), ["trued stat", "trued repo ls"]);

        let project = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let sources = "README.md CONTRIBUTING.md SECURITY.md docs goals repairs packaging script \
                       config src tests/deployment tests/README.md";
        let mut pending: Vec<_> = sources.split(' ').map(|path| project.join(path)).collect();
        let mut failures = Vec::new();
        while let Some(path) = pending.pop() {
            if let Ok(entries) = std::fs::read_dir(&path) {
                pending.extend(entries.map(|entry| entry.unwrap().path()));
                continue;
            }
            let text = String::from_utf8(std::fs::read(&path).unwrap()).unwrap_or_default();
            let mut is_code = path.extension().is_none_or(|extension| extension == "sh");
            for line in text.lines().take_while(|line| *line != "mod tests {") {
                if let Some(language) = line.trim().strip_prefix("```") {
                    is_code = language == "sh";
                }
                for mention in unknown_commands(&root, line, is_code) {
                    failures.push(format!("{}: {mention}", path.display()));
                }
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    }

    #[test]
    fn help_documents_health_codes_and_goal_removal() {
        let help = |line: &str| {
            let output = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            output.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let mute = help("trued exception mute --help");
        assert!(
            mute.contains("docs/runbook/README.md lists all codes. `GOAL_UNMET:NAME` is the"),
            "{mute}"
        );
        let goal = help("trued goal --help");
        assert!(
            goal.contains("remove Remove one of your goals") && goal.contains("mode: observe"),
            "{goal}"
        );
    }

    #[test]
    fn help_documents_defaults_and_columns() {
        for (line, expected) in [
            ("trued up --help", "IP:PORT. Defaults to http.listen (127.0.0.1:7080"),
            ("trued up --help", "Port 0 selects a free port"),
            ("trued up --help", "default replication factor is 3"),
            ("trued goal new --help", "Subject of each row: repository, replica or fileserver"),
        ] {
            let output = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(output.contains(expected), "{line}: {output}");
        }
    }

    #[test]
    fn help_is_one_short_page_with_description_and_example() {
        for path in runnable_commands() {
            let line = format!("trued {path} --help");
            let help = parse(line.split(' ').map(OsString::from)).unwrap_err().to_string();
            assert!(help.lines().count() <= 45, "shorten {line}: {help}");
            assert!(!help.contains("--log-level <LEVEL>"), "{line} repeats the global options");
            assert!(help.contains("Example:\n  trued "), "{line}: {help}");
            assert!(
                help.lines().next().is_some_and(|about| !about.starts_with("Usage")),
                "{line} has no description"
            );
        }
    }
}
