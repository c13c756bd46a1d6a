//! Entry point: parses arguments, runs the command, prints any error chain and exits with its code.

use std::process::ExitCode;

fn main() -> ExitCode {
    trued_cli::main()
}
