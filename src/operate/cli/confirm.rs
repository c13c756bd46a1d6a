//! Confirmation prompt for dangerous operations.

use crate::failure::{CliError, Exit};
use clap::{Arg, ArgAction, Command};
use std::io::{BufRead as _, IsTerminal as _, Write as _};

/// Adds a hidden `--yes` without effect to each command that asks no question, so that a script
/// need not know which ones do.
pub(crate) fn accept_yes_everywhere(command: Command) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(accept_yes_everywhere);
    }
    if command.get_arguments().any(|argument| argument.get_long() == Some("yes")) {
        return command;
    }
    command.arg(Arg::new("yes").long("yes").action(ArgAction::SetTrue).hide(true))
}

/// Requires the user to type `name`, unless `--yes` was given.
pub fn confirm_by_name(name: &str, consequence: &str, yes: bool) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    match ask(&format!("{name}: {consequence}\ntype the name to continue: ")) {
        Some(typed) if typed == name => Ok(()),
        Some(typed) => {
            Err(CliError::usage(format!("{typed:?} does not match {name}; nothing was changed")))
        }
        None => Err(CliError::usage(format!("{name}: {consequence}; confirm with --yes"))),
    }
}

/// Asks whether to apply a change of goals. A destructive change has a number, `required`, which
/// the user must type whatever `yes` is. Returns the typed number, which the server checks.
pub fn confirm_change(required: Option<u64>, yes: bool) -> Result<Option<u64>, CliError> {
    let Some(required) = required else {
        if yes || ask("type yes to apply this change: ").as_deref() == Some("yes") {
            return Ok(None);
        }
        return Err(CliError::usage("the change was not confirmed; nothing was applied")
            .hint("pass --yes to apply it without a question"));
    };

    let typed = ask(&format!("type the number of affected subjects ({required}) to apply: "));
    typed.and_then(|typed| typed.replace(',', "").parse().ok()).map(Some).ok_or_else(|| {
        CliError::new(Exit::Unsafe, "the number was not confirmed; nothing was applied")
            .hint(format!("check the plan, then pass --confirm {required}"))
    })
}

/// Returns the user's answer, or `None` if there is no terminal to read from.
pub fn ask(question: &str) -> Option<String> {
    if !std::io::stdin().is_terminal() {
        return None;
    }
    eprint!("{question}");
    let _ = std::io::stderr().flush();

    let mut typed = String::new();
    std::io::stdin().lock().read_line(&mut typed).ok()?;
    Some(typed.trim().to_owned())
}
