//! Formats suggested commands so that they work when pasted into a shell.

use crate::args::{DEFAULT_DATA_DIRECTORY, GlobalArgs, URL_ENV_VAR};
use reqwest::Url;
use std::path::Path;
pub(crate) use trued_model::humanize::shell_quote;

/// Formats a `trued` command line with the flags that select the same fleet and token as `global`.
pub fn command(global: &GlobalArgs, arguments: &str) -> String {
    let inherited_url = std::env::var(URL_ENV_VAR).ok();
    format_command(global, inherited_url.as_deref(), arguments)
}

/// Omits `--url` if it equals `inherited_url`, which the pasted command reads from the environment.
fn format_command(global: &GlobalArgs, inherited_url: Option<&str>, arguments: &str) -> String {
    let mut words = vec!["trued".to_owned()];
    // Joining makes `x` and `./x` compare equal.
    if Path::new(".").join(&global.data) != Path::new(DEFAULT_DATA_DIRECTORY) {
        words.push(format!("--data {}", shell_quote(&global.data.to_string_lossy())));
    }
    let url = global.url.as_deref().filter(|&url| Some(url) != inherited_url);
    if let Some(origin) = url.and_then(http_origin) {
        words.push(format!("--url {}", shell_quote(&origin)));
    }
    if let Some(path) = &global.token_file {
        words.push(format!("--token-file {}", shell_quote(&path.to_string_lossy())));
    }
    words.push(arguments.to_owned());
    words.join(" ")
}

/// Returns the scheme, host and port. The client sends no other part of the URL, and the other
/// parts may contain credentials.
fn http_origin(text: &str) -> Option<String> {
    let url = Url::parse(text).ok()?;
    matches!(url.scheme(), "http" | "https").then(|| url.origin().ascii_serialization())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Arguments;
    use clap::Parser as _;

    fn global(flags: &[&str]) -> GlobalArgs {
        Arguments::try_parse_from(["trued", "status"].iter().chain(flags).copied()).unwrap().global
    }

    #[test]
    fn includes_token_file_and_url_without_credentials() {
        let url = "https://me:s3cret@api.example:8443/?token=s3cret";
        let global = global(&["--url", url, "--token-file", "my token"]);
        assert_eq!(
            format_command(&global, None, "status"),
            "trued --url https://api.example:8443 --token-file 'my token' status"
        );
        assert_eq!(
            format_command(&global, Some(url), "status"),
            "trued --token-file 'my token' status"
        );
    }

    #[test]
    fn includes_non_default_data_directory() {
        for (data, expected) in [
            ("./trued-data", "trued status"),
            ("trued-data", "trued status"),
            ("/srv/trued-data", "trued --data /srv/trued-data status"),
            ("my fleet's", r"trued --data 'my fleet'\''s' status"),
        ] {
            assert_eq!(command(&global(&["--data", data]), "status"), expected);
        }
    }
}
