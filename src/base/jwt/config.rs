//! Reads `jwt.issuers_file` and the key files that it names.

use crate::TokenError;
use crate::claims::{Claims, render};
use crate::grants::{GitGrant, Grant, OperatorGrant};
use crate::jwks::{Jwks, Trust};
use crate::key::PublicKey;
use anyhow::{Context as _, bail, ensure};
use reqwest::header::{AUTHORIZATION, HeaderName};
use serde::Deserialize;
use std::collections::HashMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trued_runtime::http::TrustedRoots;

/// Maximum size of each file, in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;
/// Maximum number of keys that are tried for one token, and so of key files in one entry.
pub(crate) const MAX_KEYS: usize = 8;

#[derive(Clone)]
pub(crate) enum KeySource {
    Files(Vec<Arc<PublicKey>>),
    Url(Arc<Jwks>),
}

impl KeySource {
    /// Passes the keys that a token with this `kid` may have been signed with to `find`.
    pub(crate) async fn find<T>(
        &self,
        id: Option<&str>,
        find: impl Fn(&[Arc<PublicKey>], Trust) -> Option<T>,
    ) -> Result<Option<T>, TokenError> {
        match self {
            Self::Files(keys) => Ok(find(keys, Trust::AllTokens)),
            Self::Url(published) => published.find(id, find).await,
        }
    }
}

/// A `[[git]]` or `[[operator]]` table.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry<G> {
    issuer: String,
    audience: String,
    #[serde(default)]
    keys: Vec<PathBuf>,
    jwks_url: Option<String>,
    user: Option<String>,
    pub(crate) header: Option<String>,
    #[serde(rename = "grant", default = "Vec::new")]
    pub(crate) grants: Vec<G>,
    /// `None` if the entry is invalid. It then admits nobody, but its tokens are still recognized.
    #[serde(skip)]
    pub(crate) source: Option<KeySource>,
}

impl<G> Entry<G> {
    pub(crate) fn matches(&self, claims: &Claims) -> bool {
        claims.issuer() == Some(self.issuer.as_str()) && claims.has_audience(&self.audience)
    }

    pub(crate) fn digest(&self) -> [u8; 32] {
        crate::basis::digest(&serde_json::json!([self.issuer, self.audience]))
    }

    pub(crate) fn user_template(&self) -> &str {
        self.user.as_deref().unwrap_or("{sub}")
    }
}

/// The contents of the issuers file.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct IssuerList {
    pub(crate) git: Vec<Entry<GitGrant>>,
    pub(crate) operator: Vec<Entry<OperatorGrant>>,
    #[serde(skip)]
    pub(crate) errors: Vec<String>,
    /// By URL. Fetched keys survive a reload.
    #[serde(skip)]
    key_sets: HashMap<String, Arc<Jwks>>,
}

impl IssuerList {
    /// Reads the files. Whatever is invalid admits nobody, and is described in `errors`.
    pub(crate) fn read(path: &Path, roots: &TrustedRoots, previous: &Self) -> Self {
        let parsed = read_file(path).and_then(|text| Ok(toml::from_str::<Self>(&text)?));
        let mut list = match parsed {
            Ok(list) => list,
            Err(error) => return previous.disabled(format!("{}: {error:#}", path.display())),
        };
        let mut loader = Loader {
            path,
            roots,
            key_sets: HashMap::new(),
            previous,
            seen: Vec::new(),
            errors: Vec::new(),
        };
        for entry in &mut list.git {
            let problem = entry.header.is_some().then_some("header is only for [[operator]]");
            loader.activate(entry, problem);
        }
        for entry in &mut list.operator {
            let problem = entry.grants.is_empty().then_some("an [[operator.grant]] is required");
            loader.activate(entry, problem);
        }
        list.errors = loader.errors;
        list.key_sets = loader.key_sets;
        list
    }

    /// Returns a copy that recognizes the same tokens and headers, and admits nobody.
    pub(crate) fn disabled(&self, error: String) -> Self {
        let mut list = self.clone();
        for entry in &mut list.git {
            entry.source = None;
        }
        for entry in &mut list.operator {
            entry.source = None;
        }
        list.errors = vec![error];
        list
    }

    pub(crate) fn has_issuer(&self, claims: &Claims) -> bool {
        let git = self.git.iter().map(|entry| entry.issuer.as_str());
        let mut issuers = git.chain(self.operator.iter().map(|entry| entry.issuer.as_str()));
        issuers.any(|issuer| claims.issuer() == Some(issuer))
    }
}

/// Validates entries and loads their keys.
struct Loader<'a> {
    path: &'a Path,
    roots: &'a TrustedRoots,
    /// By URL, for the entries that were loaded so far.
    key_sets: HashMap<String, Arc<Jwks>>,
    previous: &'a IssuerList,
    /// The issuer and audience of each earlier entry.
    seen: Vec<(String, String)>,
    errors: Vec<String>,
}

impl Loader<'_> {
    /// Gives the entry its keys, unless it has `problem` or another error.
    fn activate<G: Grant>(&mut self, entry: &mut Entry<G>, problem: Option<&str>) {
        match self.validate(entry, problem).and_then(|()| self.key_source(entry)) {
            Ok(source) => entry.source = Some(source),
            Err(error) => {
                let path = self.path.display();
                self.errors.push(format!("{path}: issuer {:?}: {error:#}", entry.issuer));
            }
        }
    }

    fn validate<G: Grant>(
        &mut self,
        entry: &Entry<G>,
        problem: Option<&str>,
    ) -> anyhow::Result<()> {
        let pair = (entry.issuer.clone(), entry.audience.clone());
        ensure!(!self.seen.contains(&pair), "another entry has the same issuer and audience");
        self.seen.push(pair);
        if let Some(problem) = problem {
            bail!("{problem}");
        }
        ensure!(
            !entry.issuer.is_empty() && !entry.audience.is_empty(),
            "issuer and audience must not be empty"
        );
        let user = render(entry.user_template(), |_| Some("x".to_owned()));
        ensure!(user.is_some_and(|user| !user.is_empty()), "user is empty or has invalid braces");
        if let Some(header) = &entry.header {
            let name: HeaderName = header.parse().context("header is not a valid name")?;
            ensure!(name != AUTHORIZATION, "omit header: Authorization is always accepted");
        }
        entry.grants.iter().try_for_each(Grant::validate)
    }

    fn key_source<G>(&mut self, entry: &Entry<G>) -> anyhow::Result<KeySource> {
        ensure!(entry.keys.is_empty() == entry.jwks_url.is_some(), "set either keys or jwks_url");
        if let Some(url) = &entry.jwks_url {
            let keys = match self.key_sets.get(url).or_else(|| self.previous.key_sets.get(url)) {
                Some(keys) => Arc::clone(keys),
                None => Arc::new(Jwks::new(url, self.roots)?),
            };
            self.key_sets.insert(url.clone(), Arc::clone(&keys));
            return Ok(KeySource::Url(keys));
        }

        ensure!(entry.keys.len() <= MAX_KEYS, "keys may name at most {MAX_KEYS} files");
        let directory = self.path.parent().unwrap_or(self.path);
        let mut keys = Vec::new();
        for name in &entry.keys {
            let path = directory.join(name);
            let key = read_file(&path).and_then(|text| PublicKey::from_pem(&text));
            keys.push(Arc::new(key.with_context(|| path.display().to_string())?));
        }
        Ok(KeySource::Files(keys))
    }
}

fn read_file(path: &Path) -> anyhow::Result<String> {
    // The extra byte distinguishes a file at the limit from a larger one.
    let mut file = File::open(path)?.take(MAX_FILE_SIZE + 1);
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    ensure!(file.limit() > 0, "the file is larger than {MAX_FILE_SIZE} bytes");
    Ok(text)
}
