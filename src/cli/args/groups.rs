//! Groups the commands in `trued --help` by task, because clap has no headings for subcommands.

use clap::Command;
use std::fmt::Write as _;

/// Headings and their commands, in display order.
const GROUPS: &[(&str, &[&str])] = &[
    ("Monitor", &["status", "why", "top", "audit", "health"]),
    ("Repositories", &["repo", "mirror", "backup"]),
    ("Fleet", &["fileserver", "component", "join-token", "inventory"]),
    ("Goals and repairs", &["goal", "repair", "backlog", "attempts", "limits"]),
    ("Git traffic", &["quota", "route", "debug-rule", "webhook"]),
    ("Access", &["token", "git-token", "ssh-key"]),
    ("Run", &["up", "serve", "worker", "router", "agent"]),
    ("Set up", &["init", "migrate", "config", "completions", "man"]),
];

/// Replaces the flat command list in the help of `root`.
pub(super) fn apply(root: Command) -> Command {
    let (header, literal) = (*root.get_styles().get_header(), *root.get_styles().get_literal());
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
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
    use crate::args::examples;

    #[test]
    fn every_command_is_in_one_group() {
        let root = examples::command();
        let mut defined: Vec<_> = root.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> =
            GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined, "update GROUPS in src/cli/args/groups.rs");
    }

    #[test]
    fn help_starts_with_status_and_has_one_line_per_command() {
        let help = examples::command().render_help().to_string();
        assert!(help.contains("<COMMAND>\n\nMonitor:\n  status "), "{help}");
        for line in help.lines() {
            assert!(line.chars().count() <= 100, "shorten the first paragraph: {line}");
        }
    }
}
