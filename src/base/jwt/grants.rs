//! Derives access to repositories, or a role, from verified claims.

use crate::TokenError;
use crate::basis::{self, Basis, KeyName};
use crate::claims::{Claims, render};
use anyhow::{Context as _, ensure};
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use trued_model::Timestamp;
use trued_model::operator::OperatorRole;
use trued_model::permissions::{Access, Permissions};

/// The claim in which a token states its own access.
const OWN_CLAIM: &str = "trued";
/// Stands for the digest of a grant where the token's own claim applies.
const OWN_GRANT: [u8; 32] = [0; 32];

/// The holder of a verified token for Git.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitIdentity {
    pub user: String,
    pub expires_at: Timestamp,
    pub(crate) scopes: Vec<Scope>,
    /// The digest of the entry that admitted the token.
    pub(crate) entry: [u8; 32],
    pub(crate) key: KeyName,
}

impl GitIdentity {
    /// Returns the highest access granted to the named repository.
    pub fn access_to(&self, name: &str) -> Option<Access> {
        self.scopes.iter().filter_map(|scope| scope.permissions.access_to(name)).max()
    }

    /// Returns the patterns of the refs that may be written in the named repository, or `None` if
    /// the token sets no limit there. A limit applies only to the repositories of its own grant.
    pub fn ref_limit(&self, name: &str) -> Option<Vec<String>> {
        let mut limit: Option<Vec<String>> = None;
        for scope in &self.scopes {
            if scope.permissions.access_to(name) >= Some(Access::Write) {
                limit.get_or_insert_default().extend_from_slice(scope.refs.as_ref()?);
            }
        }
        limit
    }

    /// Returns the key, and the grant that gives the highest access to the named repository.
    pub fn basis(&self, name: &str) -> Basis {
        let best = self.scopes.iter().max_by_key(|scope| scope.permissions.access_to(name));
        let grant = best.map(|scope| scope.grant).unwrap_or_default();
        Basis { grant: basis::grant_digest(&self.entry, &grant, name), key: self.key.clone() }
    }

    pub fn readable_patterns(&self) -> Vec<String> {
        self.scopes.iter().flat_map(|scope| scope.permissions.patterns()).cloned().collect()
    }
}

/// What one grant, or the token's own claim, allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scope {
    /// The digest of the grant, or [`OWN_GRANT`].
    grant: [u8; 32],
    permissions: Permissions,
    refs: Option<Vec<String>>,
}

impl Scope {
    fn validate(&self) -> anyhow::Result<()> {
        self.permissions.validate()?;
        if let Some(refs) = self.refs.as_ref().filter(|refs| !refs.is_empty()) {
            // Ref patterns have the syntax and limits of repository patterns.
            let patterns = Permissions { read: refs.clone(), ..Permissions::default() };
            patterns.validate().context("invalid refs")?;
            let are_full = refs.iter().all(|pattern| pattern.starts_with("refs/"));
            ensure!(are_full, "each pattern in refs must start with refs/");
        }
        Ok(())
    }
}

/// A `[[git.grant]]` table. Without `claims`, it is also the form of the token's own claim.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct GitGrant {
    claims: BTreeMap<String, String>,
    read: Vec<String>,
    write: Vec<String>,
    admin: Vec<String>,
    #[serde(deserialize_with = "not_null")]
    refs: Option<Vec<String>>,
}

/// Some languages encode an empty list as null, which must not lift the limit.
fn not_null<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<String>>, D::Error> {
    Vec::deserialize(input).map(Some)
}

impl GitGrant {
    fn digest(&self) -> [u8; 32] {
        let Self { claims, read, write, admin, refs } = self;
        basis::digest(&serde_json::json!([claims, read, write, admin, refs]))
    }

    /// Passes each pattern through `expand`, and omits those for which it fails.
    fn scope(&self, expand: impl Fn(&str) -> Option<String>) -> Scope {
        let expand_all = |patterns: &[String]| -> Vec<String> {
            patterns.iter().filter_map(|pattern| expand(pattern)).collect()
        };
        let permissions = Permissions {
            read: expand_all(&self.read),
            write: expand_all(&self.write),
            admin: expand_all(&self.admin),
        };
        Scope { grant: self.digest(), permissions, refs: self.refs.as_deref().map(expand_all) }
    }
}

/// An `[[operator.grant]]` table.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OperatorGrant {
    claims: BTreeMap<String, String>,
    role: OperatorRole,
}

/// A grant of either list.
pub(crate) trait Grant {
    fn validate(&self) -> anyhow::Result<()>;
}

impl Grant for GitGrant {
    fn validate(&self) -> anyhow::Result<()> {
        check_conditions(&self.claims)?;
        // This value passes wherever a claim may stand, also as a whole ref pattern.
        let example = |template: &str| render(template, |_| Some("refs/x".to_owned()));
        let lists = [&self.read, &self.write, &self.admin].into_iter().chain(&self.refs);
        for template in lists.flatten() {
            ensure!(example(template).is_some(), "{template:?} has invalid braces");
        }
        self.scope(example).validate()
    }
}

impl Grant for OperatorGrant {
    fn validate(&self) -> anyhow::Result<()> {
        check_conditions(&self.claims)
    }
}

/// A public issuer signs tokens for anyone, so a grant must say whose it accepts.
fn check_conditions(claims: &BTreeMap<String, String>) -> anyhow::Result<()> {
    ensure!(!claims.is_empty(), "each grant must name at least one claim in claims");
    Ok(())
}

/// Returns the scopes of the matching grants, or the token's own if the issuer has no grants.
pub(crate) fn scopes(grants: &[GitGrant], claims: &Claims) -> Result<Vec<Scope>, TokenError> {
    if grants.is_empty() {
        let invalid = TokenError::Invalid("the trued claim is missing or malformed");
        return own_scope(claims).map(|scope| vec![scope]).ok_or(invalid);
    }
    let matching = grants.iter().filter(|grant| claims.match_all(&grant.claims));
    Ok(matching.map(|grant| grant.scope(|template| claims.substitute(template))).collect())
}

fn own_scope(claims: &Claims) -> Option<Scope> {
    let claim = claims.0.get(OWN_CLAIM)?;
    if claim.as_object()?.contains_key("claims") {
        return None;
    }
    let scope = GitGrant::deserialize(claim).ok()?.scope(|pattern| Some(pattern.to_owned()));
    scope.validate().ok()?;
    Some(Scope { grant: OWN_GRANT, ..scope })
}

/// Returns the digests that a scope from an entry with these grants can have.
pub(crate) fn digests(grants: &[GitGrant]) -> Vec<[u8; 32]> {
    if grants.is_empty() { vec![OWN_GRANT] } else { grants.iter().map(GitGrant::digest).collect() }
}

/// Returns the highest role of the matching grants.
pub(crate) fn role(grants: &[OperatorGrant], claims: &Claims) -> Option<OperatorRole> {
    grants.iter().filter(|grant| claims.match_all(&grant.claims)).map(|grant| grant.role).max()
}
