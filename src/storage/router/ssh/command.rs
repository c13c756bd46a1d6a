//! Parses the command that a Git client sends. No shell is involved.

use super::bridge::Program;
use crate::authorize::Access;

/// Maximum length of a command in bytes.
const MAX_COMMAND_BYTES: usize = 4_096;

/// Why a session runs no command. The `Display` form is meant for the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("this server provides Git access only, and no shell")]
    Shell,
    #[error("this server provides Git access only, and no subsystem such as SFTP")]
    Subsystem,
    #[error(
        "unsupported command; this server runs only git-upload-pack, git-receive-pack, \
         git-upload-archive and git-lfs-authenticate"
    )]
    Command,
    /// git-lfs then falls back to `git-lfs-authenticate`.
    #[error("git-lfs-transfer is not supported; Git LFS objects are transferred over HTTP")]
    LfsTransfer,
    #[error("usage: git-lfs-authenticate REPOSITORY download|upload")]
    LfsArguments,
    #[error("the command must have exactly one argument, the repository name")]
    Arguments,
    #[error("the router is shutting down; try again")]
    ShuttingDown,
}

pub(super) struct GitCommand {
    pub(super) program: Program,
    /// The repository name, without surrounding slashes.
    pub(super) name: String,
}

/// Accepts both `git-upload-pack` and `git upload-pack`, as `git-shell` does.
pub(super) fn parse(command: &[u8]) -> Result<GitCommand, Refusal> {
    if command.len() > MAX_COMMAND_BYTES {
        return Err(Refusal::Command);
    }
    let line = str::from_utf8(command).map_err(|_| Refusal::Command)?;
    let after_git =
        line.strip_prefix("git-").or_else(|| line.strip_prefix("git ")).ok_or(Refusal::Command)?;
    let (subcommand, argument) = after_git.split_once(' ').unwrap_or((after_git, ""));

    let (program, quoted_path) = match subcommand {
        "upload-pack" => (Program::UploadPack, argument),
        "receive-pack" => (Program::ReceivePack, argument),
        "upload-archive" => (Program::UploadArchive, argument),
        "lfs-authenticate" => match argument.rsplit_once(' ') {
            Some((path, "download")) => (Program::LfsAuthenticate(Access::Read), path),
            Some((path, "upload")) => (Program::LfsAuthenticate(Access::Write), path),
            _ => return Err(Refusal::LfsArguments),
        },
        "lfs-transfer" => return Err(Refusal::LfsTransfer),
        _ => return Err(Refusal::Command),
    };

    let path = unquote(quoted_path.trim_matches(' ')).ok_or(Refusal::Arguments)?;
    match path.trim_matches('/') {
        "" => Err(Refusal::Arguments),
        name => Ok(GitCommand { program, name: name.to_owned() }),
    }
}

/// Decodes one shell word. Git uses single quotes, and escapes `'` and `!` outside them. Returns
/// `None` for anything that a shell would split or expand.
fn unquote(word: &str) -> Option<String> {
    let mut text = String::new();
    let mut quoted = false;
    let mut characters = word.chars();
    while let Some(character) = characters.next() {
        match character {
            '\'' => quoted = !quoted,
            '\\' if !quoted => text.push(characters.next()?),
            _ if quoted || character.is_alphanumeric() || "/._-+@".contains(character) => {
                text.push(character);
            }
            _ => return None,
        }
    }
    (!quoted && !text.contains(char::is_control)).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_forms_that_clients_send() {
        for (command, expected) in [
            ("git-upload-pack '/team/it.git'", "team/it.git"),
            ("git-upload-pack 'team/it/'", "team/it"),
            ("git upload-pack team/it.git", "team/it.git"),
            (r"git-upload-pack 'it'\''s a b'\!''", "it's a b!"),
        ] {
            let GitCommand { program, name } = parse(command.as_bytes()).unwrap();
            assert!(matches!(program, Program::UploadPack), "{command}");
            assert_eq!(name, expected);
        }
        assert_eq!(parse(b"git-receive-pack 'a'").unwrap().program, Program::ReceivePack);
        assert_eq!(parse(b"git-upload-archive 'a'").unwrap().program, Program::UploadArchive);
    }

    #[test]
    fn refuses_everything_else() {
        let long = format!("git-upload-pack '{}'", "a".repeat(MAX_COMMAND_BYTES));
        for (command, expected) in [
            ("", Refusal::Command),
            ("ls", Refusal::Command),
            ("git-upload-packs 'a'", Refusal::Command),
            ("git -c a=b upload-pack 'a'", Refusal::Command),
            (long.as_str(), Refusal::Command),
            ("git-lfs-transfer a download", Refusal::LfsTransfer),
            ("git-lfs-authenticate a delete", Refusal::LfsArguments),
            ("git-lfs-authenticate a b upload", Refusal::Arguments),
            ("git-upload-pack", Refusal::Arguments),
            ("git-upload-pack '/'", Refusal::Arguments),
            ("git-upload-pack 'a", Refusal::Arguments),
            ("git-upload-pack 'a';id", Refusal::Arguments),
            ("git-upload-pack --strict 'a'", Refusal::Arguments),
            ("git-upload-pack 'a\nb'", Refusal::Arguments),
        ] {
            assert_eq!(parse(command.as_bytes()).err(), Some(expected), "{command}");
        }
    }
}
