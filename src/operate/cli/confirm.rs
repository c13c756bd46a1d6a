//! Confirmation prompt for dangerous operations.

use crate::failure::CliError;
use std::io::{BufRead as _, IsTerminal as _, Write as _};

/// Requires the user to type `name`, unless `--yes` was given.
pub fn confirm_by_name(name: &str, consequence: &str, yes: bool) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(CliError::usage(format!("{name}: {consequence}; confirm with --yes")));
    }

    eprint!("{name}: {consequence}\ntype the name to continue: ");
    let _ = std::io::stderr().flush();

    let mut typed = String::new();
    let read = std::io::stdin().lock().read_line(&mut typed);
    if read.is_ok() && typed.trim() == name {
        return Ok(());
    }
    Err(CliError::usage(format!("{:?} does not match {name}; nothing was changed", typed.trim())))
}
