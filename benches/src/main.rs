//! Entry point of `trued-bench`.

use std::process::ExitCode;

fn main() -> ExitCode {
    trued_bench::cli::main()
}
