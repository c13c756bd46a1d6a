//! Rejects blank argument values in every command.
//!
//! A blank value usually comes from an unset shell variable. Treating it as absent would widen a
//! filter to everything.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

/// An empty `--prefix` is the default, and commands validate `--reason` themselves.
const MAY_BE_BLANK: [&str; 2] = ["prefix", "reason"];

/// Returns a usage error for the first empty or whitespace-only value on the command line.
pub(super) fn reject(command: &mut Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    let blank = command.get_arguments().find(|argument| {
        let id = argument.get_id().as_str();
        has_blank_value(matches, argument)
            && matches.value_source(id) == Some(ValueSource::CommandLine)
            && !MAY_BE_BLANK.contains(&id)
    });
    if let Some(argument) = blank {
        let message = format!("the value of '{argument}' must not be blank; nothing was changed");
        return Err(command.error(ErrorKind::InvalidValue, message));
    }

    if let Some((name, subcommand_matches)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand_mut(name)
    {
        return reject(subcommand, subcommand_matches);
    }
    Ok(())
}

fn has_blank_value(matches: &ArgMatches, argument: &Arg) -> bool {
    let Ok(Some(values)) = matches.try_get_raw(argument.get_id().as_str()) else { return false };
    // After `--` come a program and its own arguments.
    let checked = if argument.is_last_set() { 1 } else { usize::MAX };
    values.take(checked).any(|value| value.to_string_lossy().trim().is_empty())
}

#[cfg(test)]
mod tests {
    use crate::commands::parse;

    #[test]
    fn arguments_of_another_program_may_be_blank() {
        let line = ["trued", "fileserver", "roll", "--", "program", ""];
        assert!(parse(line.into_iter().map(Into::into)).is_ok());
    }

    #[test]
    fn blank_filters_and_names_are_usage_errors() {
        for line in [
            "trued backlog cancel --reason t --yes --goal",
            "trued backlog retry --reason t --yes --goal g --fileserver",
            "trued backlog bump --reason t --yes --fileserver",
            "trued backlog --goal",
            "trued audit --actor",
            "trued inventory rebuild --fileserver",
            "trued fileserver evacuate fs-1",
            "trued repo scrub",
            "trued fileserver roll --",
        ] {
            let with = |value| parse(line.split(' ').chain([value]).map(Into::into));
            assert!(with("x").is_ok(), "{line}");
            for blank in ["", " ", "\t\n"] {
                let error = with(blank).unwrap_err().to_string();
                assert!(error.contains("must not be blank"), "{line}: {error}");
            }
        }
    }
}
