//! Formats suggested commands so that they work when pasted into a shell.

use crate::args::GlobalArgs;
use std::path::Path;

const DEFAULT_DATA_DIRECTORY: &str = "trued-data";

/// Formats a `trued` command line, adding `--data` if the current data directory is not the
/// default.
pub fn command(global: &GlobalArgs, arguments: &str) -> String {
    command_for_directory(&global.data, arguments)
}

fn command_for_directory(data: &Path, arguments: &str) -> String {
    if data.strip_prefix(".").unwrap_or(data) == Path::new(DEFAULT_DATA_DIRECTORY) {
        return format!("trued {arguments}");
    }
    format!("trued --data {} {arguments}", shell_quote(&data.display().to_string()))
}

/// Quotes `text` as a single shell word.
pub(crate) fn shell_quote(text: &str) -> String {
    let is_plain = |ch: char| ch.is_alphanumeric() || "/._-+,:@%=".contains(ch);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_non_default_data_directory() {
        for (data, expected) in [
            ("./trued-data", "trued status"),
            ("trued-data", "trued status"),
            ("/srv/trued-data", "trued --data /srv/trued-data status"),
            ("my fleet's", r"trued --data 'my fleet'\''s' status"),
        ] {
            assert_eq!(command_for_directory(Path::new(data), "status"), expected);
        }
    }
}
