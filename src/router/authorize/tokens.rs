//! The token file. Each line is `NAME sha256:DIGEST read|write PATTERN…`.
//!
//! The file stores only digests, so it does not reveal tokens. An unsalted digest suffices because
//! tokens must be long and random. In patterns, `*` matches within one path component and `**`
//! matches anything. The file is reloaded when it changes. If it is unreadable or invalid, the
//! previous tokens remain in effect.

use super::Access;
use parking_lot::{Mutex, RwLock};
use sha2::{Digest as _, Sha256};
use std::collections::HashMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// Maximum file size, enough for about 100,000 tokens.
const MAX_FILE_SIZE: u64 = 16 << 20;

/// One entry of the token file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientToken {
    /// Name of the token's owner.
    pub name: String,
    /// The granted access. Write includes read.
    pub access: Access,
    patterns: Vec<String>,
}

impl ClientToken {
    /// Returns whether the token applies to the named repository.
    #[must_use]
    pub fn covers(&self, name: &str) -> bool {
        self.patterns.iter().any(|pattern| matches_glob(pattern.as_bytes(), name.as_bytes()))
    }
}

/// Why the token file could not be loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenFileError {
    /// The file is unreadable.
    #[error("cannot read token file {path}: {reason}")]
    Unreadable {
        /// File path.
        path: String,
        /// The underlying error.
        reason: String,
    },
    /// A line is invalid.
    #[error("{path}:{line}: {reason}")]
    InvalidLine {
        /// File path.
        path: String,
        /// Line number, starting at 1.
        line: usize,
        /// Description of the problem.
        reason: &'static str,
    },
}

/// Tokens by the hexadecimal SHA-256 of their secret.
type Tokens = HashMap<String, Arc<ClientToken>>;

/// The most recently loaded token file.
#[derive(Debug)]
pub struct TokenFile {
    path: PathBuf,
    tokens: RwLock<Tokens>,
    /// Modification time and size at the last load. `None` forces a reload.
    last_fingerprint: Mutex<Option<(SystemTime, u64)>>,
}

impl TokenFile {
    /// Loads the token file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or a line is invalid.
    pub fn open(path: &Path) -> Result<Self, TokenFileError> {
        // Take the fingerprint first, so that a write during the read triggers a reload.
        let last_fingerprint = Mutex::new(fingerprint(path));
        let tokens = RwLock::new(read_tokens(path)?);
        Ok(Self { path: path.to_owned(), tokens, last_fingerprint })
    }

    /// Returns the token with this secret.
    #[must_use]
    pub fn find(&self, secret: &str) -> Option<Arc<ClientToken>> {
        self.tokens.read().get(&digest(secret)).cloned()
    }

    /// Reloads the file if it has changed.
    pub fn poll(&self) {
        let current = fingerprint(&self.path);
        let mut last_fingerprint = self.last_fingerprint.lock();
        if current == *last_fingerprint {
            return;
        }
        let already_logged = last_fingerprint.is_none();
        *last_fingerprint = current;
        match read_tokens(&self.path) {
            Ok(tokens) => {
                tracing::info!(tokens = tokens.len(), "token file reloaded");
                *self.tokens.write() = tokens;
            }
            Err(error) => {
                // Read errors such as permissions or resource limits can clear without changing the
                // fingerprint, so retry.
                if matches!(error, TokenFileError::Unreadable { .. }) {
                    *last_fingerprint = None;
                    if already_logged {
                        return;
                    }
                }
                tracing::error!(%error, "cannot reload the token file; using the previous tokens");
            }
        }
    }
}

fn fingerprint(path: &Path) -> Option<(SystemTime, u64)> {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// Returns the hexadecimal SHA-256 of a secret, as stored in the file.
#[must_use]
pub fn digest(secret: &str) -> String {
    Sha256::digest(secret.as_bytes()).iter().fold(String::with_capacity(64), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn read_tokens(path: &Path) -> Result<Tokens, TokenFileError> {
    let display_path = path.display().to_string();
    let unreadable =
        |reason: String| TokenFileError::Unreadable { path: display_path.clone(), reason };
    let size = std::fs::metadata(path).map_err(|error| unreadable(error.to_string()))?.len();
    if size > MAX_FILE_SIZE {
        return Err(unreadable(format!("file is larger than {MAX_FILE_SIZE} bytes")));
    }
    let text = std::fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
    let mut tokens = Tokens::new();
    for (line, number) in text.lines().zip(1..) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid = |reason| TokenFileError::InvalidLine {
            path: display_path.clone(),
            line: number,
            reason,
        };
        let (digest, token) = parse_line(line).map_err(invalid)?;
        if tokens.insert(digest, Arc::new(token)).is_some() {
            return Err(invalid("duplicate digest; each token may appear only once"));
        }
    }
    Ok(tokens)
}

fn parse_line(line: &str) -> Result<(String, ClientToken), &'static str> {
    let mut fields = line.split_whitespace().take_while(|field| !field.starts_with('#'));
    let name = fields.next().ok_or("missing token name")?;
    let digest = fields.next().and_then(|field| field.strip_prefix("sha256:"));
    let digest =
        digest.filter(|digest| digest.len() == 64 && digest.bytes().all(|b| b.is_ascii_hexdigit()));
    let digest = digest
        .ok_or("expected sha256: and the 64 hex digits of the token's SHA-256 after the name")?;
    let access = match fields.next() {
        Some("read") => Access::Read,
        Some("write") => Access::Write,
        _ => return Err("expected read or write after the digest"),
    };
    let patterns: Vec<_> = fields.map(ToOwned::to_owned).collect();
    if patterns.is_empty() {
        return Err("missing repository patterns; use ** to match all");
    }
    Ok((digest.to_ascii_lowercase(), ClientToken { name: name.to_owned(), access, patterns }))
}

/// Matches a glob in which `*` excludes slashes and `**` does not. Each star costs time linear in
/// the name, so no pattern backtracks.
fn matches_glob(pattern: &[u8], name: &[u8]) -> bool {
    let mut reached = vec![false; name.len() + 1];
    if let Some(first) = reached.first_mut() {
        *first = true;
    }
    let mut rest = pattern;
    while let Some((&pattern_byte, after)) = rest.split_first() {
        let double_star = pattern_byte == b'*' && after.first() == Some(&b'*');
        rest = if double_star { after.get(1..).unwrap_or_default() } else { after };
        let mut next = vec![false; name.len() + 1];
        for index in 0..=name.len() {
            let passed = index > 0 && {
                let byte = name[index - 1];
                if pattern_byte == b'*' {
                    next[index - 1] && (double_star || byte != b'/')
                } else {
                    reached[index - 1] && byte == pattern_byte
                }
            };
            next[index] = passed || (pattern_byte == b'*' && reached[index]);
        }
        reached = next;
    }
    reached.last().copied().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn is_match(pattern: &str, name: &str) -> bool {
        matches_glob(pattern.as_bytes(), name.as_bytes())
    }

    #[test]
    fn single_star_stays_within_path_component() {
        for (pattern, name) in [
            ("**", "a/b/c"),
            ("*", "a"),
            ("team/*", "team/x"),
            ("team/**", "team/x/y"),
            ("a*c", "abc"),
            ("a", "a"),
        ] {
            assert!(is_match(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [
            ("*", "a/b"),
            ("team/*", "team/x/y"),
            ("team/*", "teams/x"),
            ("a", "ab"),
            ("", "a"),
            ("a*", "ba"),
        ] {
            assert!(!is_match(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn invalid_line_is_reported_and_previous_tokens_remain() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let line = |secret: &str| format!("ci sha256:{} read **\n", digest(secret));
        std::fs::write(file.path(), line("one")).unwrap();
        let tokens = TokenFile::open(file.path()).unwrap();
        std::fs::write(file.path(), format!("{}\nci nonsense\n", line("two"))).unwrap();
        tokens.poll();
        assert!(tokens.find("one").is_some() && tokens.find("two").is_none());
        let error = TokenFile::open(file.path()).unwrap_err().to_string();
        assert!(error.contains(":3: expected sha256:"), "{error}");
        std::fs::write(file.path(), format!("# nobody else\n{}", line("two"))).unwrap();
        tokens.poll();
        assert!(tokens.find("one").is_none() && tokens.find("two").is_some());
    }

    #[test]
    fn retries_unreadable_file_with_same_fingerprint() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let line = |secret: &str| format!("ci sha256:{} read **\n", digest(secret));
        std::fs::write(file.path(), line("one")).unwrap();
        let tokens = TokenFile::open(file.path()).unwrap();
        let written = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(9);
        let write = |text: &[u8]| {
            std::fs::write(file.path(), text).unwrap();
            file.as_file().set_modified(written).unwrap();
            tokens.poll();
        };
        write(&vec![0xff; line("one").len()]);
        assert!(tokens.find("one").is_some(), "the previous tokens must remain in effect");
        write(line("two").as_bytes());
        assert!(tokens.find("one").is_none() && tokens.find("two").is_some());
    }

    #[test]
    fn ignores_comments_and_rejects_duplicate_tokens() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let line = format!("ci sha256:{} write team/a  # was **\n", digest("one"));
        std::fs::write(file.path(), &line).unwrap();
        let token = TokenFile::open(file.path()).unwrap().find("one").unwrap();
        assert!(token.covers("team/a") && !token.covers("team/b"));
        std::fs::write(file.path(), line.repeat(2)).unwrap();
        let error = TokenFile::open(file.path()).unwrap_err().to_string();
        assert!(error.contains(":2: duplicate digest"), "{error}");
    }

    #[test]
    fn digest_matches_sha256sum() {
        assert_eq!(
            digest("abc"),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }

    proptest! {
        #[test]
        fn name_matches_itself_and_double_star(name in "[a-c/]{0,12}", extra in "[a-c/]{0,4}") {
            prop_assert!(is_match(&name, &name) && is_match("**", &name));
            let suffixed = format!("{name}{extra}");
            prop_assert_eq!(is_match(&format!("{name}*"), &suffixed), !extra.contains('/'));
        }
    }
}
