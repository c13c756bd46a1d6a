//! Loads `ssh.user_ca_file` and `ssh.revoked_keys_file`, and reloads them when they change.

use super::fingerprint;
use anyhow::{Context as _, bail, ensure};
use russh::keys::ssh_key::Fingerprint;
use russh::keys::{Certificate, PublicKey};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use trued_git::ssh_key;
use trued_model::permissions::Permissions;

/// How long the contents of the files are reused.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum size of each file, in bytes.
const MAX_FILE_SIZE: u64 = 4 << 20;
/// Maximum number of invalid lines reported for each file.
const MAX_REPORTED_LINES: usize = 20;

/// The parsed contents of both files.
#[derive(Debug, Default)]
pub(super) struct TrustLists {
    /// Patterns by CA fingerprint. Without patterns, the forge authorizes the CA's certificates.
    pub(super) authorities: HashMap<String, Option<Permissions>>,
    /// Fingerprints of revoked user and CA keys.
    pub(super) revoked_keys: HashSet<String>,
    /// Key IDs of revoked certificates.
    pub(super) revoked_ids: HashSet<String>,
}

impl TrustLists {
    /// Adds a CA from a line with optional `read=` and `write=` words and then a public key.
    fn add_authority(&mut self, line: &str) -> anyhow::Result<()> {
        let mut patterns = Permissions::default();
        let mut rest = line;
        while let Some((word, after)) = rest.split_once(char::is_whitespace) {
            match word.split_once('=') {
                Some(("read", pattern)) => patterns.read.push(pattern.to_owned()),
                Some(("write", pattern)) => patterns.write.push(pattern.to_owned()),
                _ => break,
            }
            rest = after.trim_start();
        }

        let key = ssh_key::parse(rest)?;
        let patterns = (patterns != Permissions::default()).then_some(patterns);
        if let Some(patterns) = &patterns {
            patterns.validate()?;
        }
        ensure!(!self.authorities.contains_key(&key.fingerprint), "duplicate CA");
        self.authorities.insert(key.fingerprint, patterns);
        Ok(())
    }

    fn add_revocation(&mut self, line: &str) -> anyhow::Result<()> {
        if let Some(id) = line.strip_prefix("id:") {
            // An ID may contain ` #` and quotes, so each way to read the line is revoked.
            let comments = id.match_indices('#').map(|(at, _)| &id[..at]);
            let readings = comments.filter(|id| id.ends_with(char::is_whitespace)).chain([id]);
            for id in readings.map(str::trim).filter(|id| !id.is_empty()) {
                self.revoked_ids.extend([id, id.trim_matches(['"', '\''])].map(str::to_owned));
            }
            ensure!(!id.trim().is_empty(), "expected a key ID after `id:`");
            let is_decoded = !id.contains(char::REPLACEMENT_CHARACTER);
            ensure!(is_decoded, "the key ID is not valid UTF-8; save the file as UTF-8");
            return Ok(());
        }
        let revoked = parse_fingerprint(line).context(
            "expected a public key, a certificate, a SHA256 fingerprint or `id: KEY_ID`",
        )?;
        self.revoked_keys.insert(revoked);
        Ok(())
    }
}

/// Returns the fingerprint of a key or certificate, or the one that starts the line.
fn parse_fingerprint(line: &str) -> Option<String> {
    if let Ok(key) = PublicKey::from_openssh(line) {
        return Some(fingerprint(key.key_data()));
    }
    if let Ok(certificate) = Certificate::from_openssh(line) {
        return Some(fingerprint(certificate.public_key()));
    }
    let parsed = line.split_whitespace().next()?.parse::<Fingerprint>().ok()?;
    parsed.is_sha256().then(|| parsed.to_string())
}

/// A value for each file that is configured.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TrustFiles<T> {
    user_ca: Option<T>,
    revoked_keys: Option<T>,
}

#[derive(Debug, PartialEq, Eq)]
struct FileContents {
    path: PathBuf,
    /// The error says why the file is unreadable.
    text: Result<String, String>,
}

#[derive(Debug)]
struct LoadedFiles {
    lists: Arc<TrustLists>,
    checked_at: Instant,
    /// The last result of reading the files, so that each change is parsed and logged once.
    contents: TrustFiles<FileContents>,
}

/// The trusted certificate authorities and the revoked keys.
#[derive(Debug)]
pub struct SshTrust {
    paths: TrustFiles<PathBuf>,
    loaded: Mutex<LoadedFiles>,
}

impl SshTrust {
    /// Loads the files that are configured. Unlike a reload, this tolerates no invalid line.
    pub fn load(user_ca: Option<&Path>, revoked_keys: Option<&Path>) -> anyhow::Result<Self> {
        let paths = TrustFiles {
            user_ca: user_ca.map(Path::to_path_buf),
            revoked_keys: revoked_keys.map(Path::to_path_buf),
        };
        let contents = read_files(&paths, read_file);
        let ParsedFiles { lists, errors } = parse_files(&contents, &TrustLists::default());
        if let Some(error) = errors.first() {
            bail!("{error}");
        }
        let loaded = LoadedFiles { lists: Arc::new(lists), checked_at: Instant::now(), contents };
        Ok(Self { paths, loaded: Mutex::new(loaded) })
    }

    /// Returns the lists in effect, reloading the files if due. Logs errors in the files.
    pub(super) async fn current(&self) -> Arc<TrustLists> {
        // Held during the reload, so that no request uses older contents.
        let mut loaded = self.loaded.lock().await;
        if loaded.checked_at.elapsed() >= RELOAD_INTERVAL {
            let paths = self.paths.clone();
            let started = Instant::now();
            // If the task fails, both files count as unreadable.
            let contents = trued_runtime::blocking::run(move || read_files(&paths, read_file))
                .await
                .unwrap_or_else(|error| read_files(&self.paths, |_| bail!("{error}")));
            if contents != loaded.contents {
                let ParsedFiles { lists, errors } = parse_files(&contents, &loaded.lists);
                for error in errors {
                    tracing::error!(%error, "invalid SSH trust file; applying only valid lines");
                }
                tracing::info!("SSH certificate authorities and revoked keys reloaded");
                loaded.lists = Arc::new(lists);
                loaded.contents = contents;
            }
            loaded.checked_at = started;
        }
        Arc::clone(&loaded.lists)
    }

    /// Returns why the CA file was unreadable at the last reload, unless one is in progress.
    pub(super) fn unreadable_authorities(&self) -> Option<String> {
        let loaded = self.loaded.try_lock().ok()?;
        let FileContents { path, text } = loaded.contents.user_ca.as_ref()?;
        let error = text.as_ref().err()?;
        Some(format!("cannot read ssh.user_ca_file {}: {error}", path.display()))
    }

    /// Makes the next request reload the files.
    #[cfg(test)]
    pub(super) async fn expire(&self) {
        self.loaded.lock().await.checked_at -= RELOAD_INTERVAL;
    }
}

fn read_files(
    paths: &TrustFiles<PathBuf>,
    read: impl Fn(&Path) -> anyhow::Result<String>,
) -> TrustFiles<FileContents> {
    let contents = |path: &PathBuf| FileContents {
        path: path.clone(),
        text: read(path).map_err(|error| error.to_string()),
    };
    TrustFiles {
        user_ca: paths.user_ca.as_ref().map(contents),
        revoked_keys: paths.revoked_keys.as_ref().map(contents),
    }
}

fn read_file(path: &Path) -> anyhow::Result<String> {
    // The extra byte distinguishes a file at the limit from a larger one.
    let mut file = File::open(path)?.take(MAX_FILE_SIZE + 1);
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    ensure!(file.limit() > 0, "the file is larger than {MAX_FILE_SIZE} bytes");
    ensure!(!bytes.starts_with(b"SSHKRL"), "binary KRLs are not supported; list one key per line");
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

struct ParsedFiles {
    lists: TrustLists,
    errors: Vec<String>,
}

/// Applies every valid line of each file.
fn parse_files(files: &TrustFiles<FileContents>, previous: &TrustLists) -> ParsedFiles {
    let mut lists = TrustLists::default();
    let mut errors = parse_lines(files.user_ca.as_ref(), |line| lists.add_authority(line));
    let revocation_errors =
        parse_lines(files.revoked_keys.as_ref(), |line| lists.add_revocation(line));
    if !revocation_errors.is_empty() {
        // The error may hide an earlier revocation, so only a valid file can lift one.
        lists.revoked_keys.extend(previous.revoked_keys.iter().cloned());
        lists.revoked_ids.extend(previous.revoked_ids.iter().cloned());
    }
    errors.extend(revocation_errors);
    ParsedFiles { lists, errors }
}

/// Passes every entry of a file to `add`, and returns the first [`MAX_REPORTED_LINES`] errors.
fn parse_lines(
    file: Option<&FileContents>,
    mut add: impl FnMut(&str) -> anyhow::Result<()>,
) -> Vec<String> {
    let Some(FileContents { path, text }) = file else { return Vec::new() };
    let text = match text {
        Ok(text) => text,
        Err(error) => return vec![format!("cannot read {}: {error}", path.display())],
    };

    let mut errors = Vec::new();
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Err(error) = add(line)
            && errors.len() < MAX_REPORTED_LINES
        {
            errors.push(format!("{}:{}: {error}", path.display(), index + 1));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn key_id_is_revoked_however_its_line_is_typed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["id: ann  # lost", "\u{feff}id:ann\r\n", "# lost\rid: \"ann\"\r", "id: ann\t#"]
        {
            std::fs::write(&file, text).unwrap();
            let trust = SshTrust::load(None, Some(file.path())).unwrap();
            assert!(trust.current().await.revoked_ids.contains("ann"), "{text:?}");
        }
        std::fs::write(&file, "id: laptop #2\n").unwrap();
        let trust = SshTrust::load(None, Some(file.path())).unwrap();
        assert!(trust.current().await.revoked_ids.contains("laptop #2"));
    }
}
