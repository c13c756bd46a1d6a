//! The operator's command, with placeholders for the fileserver.

use crate::command_hint::shell_quote;
use crate::failure::CliError;
use reqwest::Url;

const DIGEST_CHARS: usize = 8;

/// A program and its arguments.
pub(super) struct CommandTemplate(pub(super) Vec<String>);

impl CommandTemplate {
    /// Identifies the command without revealing it.
    pub(super) fn digest(&self) -> String {
        blake3::hash(self.0.join("\0").as_bytes()).to_hex().chars().take(DIGEST_CHARS).collect()
    }

    /// Replaces the placeholders. `url` is the agent's.
    ///
    /// A joining agent chooses these values, so one that a shell or `ssh` would interpret is
    /// rejected.
    pub(super) fn expand(
        &self,
        name: &str,
        rack: &str,
        url: &str,
    ) -> Result<Vec<String>, CliError> {
        let url = Url::parse(url).ok();
        let host = url.as_ref().and_then(Url::host_str).unwrap_or_default();
        // `ssh` takes an IPv6 address without brackets.
        let host = host.trim_matches(['[', ']']);

        let mut words = self.0.clone();
        for (placeholder, value) in [("{name}", name), ("{rack}", rack), ("{host}", host)] {
            for word in words.iter_mut().filter(|word| word.contains(placeholder)) {
                if !is_plain(value) {
                    return Err(CliError::usage(format!(
                        "{name}: {value:?} is not safe to use for {placeholder}; nothing was run"
                    )));
                }
                *word = word.replace(placeholder, value);
            }
        }
        Ok(words)
    }
}

fn is_plain(value: &str) -> bool {
    !value.is_empty()
        && !value.starts_with('-')
        && value.chars().all(|ch| ch.is_ascii_alphanumeric() || "._-:".contains(ch))
}

/// Formats a command as it would be typed in a shell.
pub(super) fn display(command: &[String]) -> String {
    command.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(url: &str) -> Result<String, CliError> {
        let words = ["ssh", "{host}", "x {name}@{rack}"].map(str::to_owned);
        let template = CommandTemplate(words.to_vec());
        template.expand("fs-1", "r1", url).map(|command| display(&command))
    }

    #[test]
    fn replaces_placeholders() {
        assert_eq!(expand("https://a.example:7090").unwrap(), "ssh a.example 'x fs-1@r1'");
        assert_eq!(expand("https://[fd00::1]:7090").unwrap(), "ssh fd00::1 'x fs-1@r1'");
    }

    #[test]
    fn rejects_hosts_that_would_inject_a_command_or_option() {
        for url in ["https://a;id:1", "https://$(id):1", "https://-oproxycommand:1", "nonsense"] {
            assert!(expand(url).is_err(), "{url}");
        }
    }
}
