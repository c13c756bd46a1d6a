//! Credentials files, which contain a component's secret key and the public keys that it trusts.
//!
//! Secrets are generated locally from the system RNG. Only the public key is sent to the API.

use crate::ServerError;
use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::SigningKey;
use rand::TryRng as _;
use rand::rngs::SysRng;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use trued_db::fleet::FleetIdentity;
use trued_db::{Database, components};
use trued_model::checksum::ChecksumKey;
use trued_model::grant::{Component, Credentials, Role};

/// Generates 32 secret bytes.
///
/// # Errors
/// Fails if the system RNG is unavailable.
pub fn random_secret() -> anyhow::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    SysRng.try_fill_bytes(&mut bytes).context("reading random bytes from the system")?;
    Ok(bytes)
}

/// Generates a random seed.
///
/// # Errors
/// Fails if the system RNG is unavailable.
pub fn random_seed() -> anyhow::Result<u64> {
    let bytes = random_secret()?;
    Ok(bytes.iter().take(8).fold(0, |seed, byte| seed << 8 | u64::from(*byte)))
}

/// Generates a random ID of 16 hex digits.
///
/// # Errors
/// Fails if the system RNG is unavailable.
pub fn random_id() -> anyhow::Result<String> {
    Ok(format!("{:016x}", random_seed()?))
}

/// Generates a key pair. Returns the component's public identity and its secret key.
///
/// # Errors
/// Fails if the system RNG is unavailable.
pub fn new_component(name: &str, role: Role) -> anyhow::Result<(Component, String)> {
    let bytes = random_secret()?;
    let public = SigningKey::from_bytes(&bytes).verifying_key();
    let component = Component {
        id: name.to_owned(),
        name: name.to_owned(),
        role,
        public_key: STANDARD.encode(public.as_bytes()),
    };
    Ok((component, STANDARD.encode(bytes)))
}

/// Assembles a component's credentials.
#[must_use]
pub fn assemble(
    fleet: String,
    component: Component,
    secret_key: String,
    components: Vec<Component>,
    checksum_key: Option<ChecksumKey>,
) -> Credentials {
    Credentials { fleet, component, secret_key, components, checksum_key }
}

/// Reads a credentials file and checks its role.
///
/// # Errors
/// Fails if the file is unreadable, invalid or for another role.
pub fn read(path: &Path, role: Role) -> anyhow::Result<Credentials> {
    let text = std::fs::read_to_string(path).map_err(|error| {
        ServerError::invalid(format!(
            "cannot read the credentials file {}: {error}",
            path.display()
        ))
    })?;
    let credentials: Credentials = serde_json::from_str(&text).map_err(|error| {
        ServerError::invalid(format!("{} is not a valid credentials file: {error}", path.display()))
            .hint(creation_hint(role))
    })?;
    if credentials.component.role != role {
        return Err(ServerError::invalid(format!(
            "{} contains credentials for {} {}; expected role {role}",
            path.display(),
            credentials.component.role,
            credentials.component.name
        ))
        .into());
    }
    let key = credentials.signing_key().map(|key| key.verifying_key());
    if key.is_none() || key != credentials.component.key() {
        return Err(ServerError::invalid(format!(
            "the public and secret keys in {} do not match",
            path.display()
        ))
        .into());
    }
    Ok(credentials)
}

/// Returns a hint with the command that creates credentials for `role`.
fn creation_hint(role: Role) -> String {
    let command = match role {
        Role::Agent => "trued fileserver add NAME --rack RACK --url URL".to_owned(),
        _ => format!("trued component add {role} NAME"),
    };
    format!("create one with `{command}`")
}

/// Checks that the credentials belong to the database's fleet. Otherwise agents would reject every
/// grant signed with them.
///
/// # Errors
/// Fails if the fleet IDs differ.
pub fn check_fleet(
    path: &Path,
    credentials: &Credentials,
    fleet: &FleetIdentity,
) -> anyhow::Result<()> {
    if credentials.fleet == fleet.fleet_id {
        return Ok(());
    }
    let (component, credentials_fleet, database_fleet) =
        (&credentials.component, &credentials.fleet, &fleet.fleet_id);
    let message = format!(
        "{} contains credentials for {} {} in fleet {credentials_fleet}, but the database belongs \
         to fleet {database_fleet}",
        path.display(),
        component.role,
        component.name
    );
    Err(ServerError::invalid(message)
        .hint(
            "check --database-url, TRUED_DATABASE__URL or database.url, or create credentials for \
             this fleet with `trued component add`",
        )
        .into())
}

/// Checks that the credentials were not revoked or replaced before their first use. Otherwise the
/// component would claim work that agents then reject.
///
/// # Errors
/// Fails if they were revoked or replaced, or on a database error.
pub async fn check_current(db: &Database, credentials: &Credentials) -> anyhow::Result<()> {
    let component = &credentials.component;
    if components::is_revoked(db, &component.id).await? {
        let message =
            format!("{} {} was revoked and is no longer trusted", component.role, component.name);
        let hint = format!("add a new one with `trued component add {} NAME`", component.role);
        return Err(ServerError::invalid(message).hint(hint).into());
    }
    let has_other_key =
        |other: &Component| other.id == component.id && other.public_key != component.public_key;
    if components::list(db).await?.iter().any(has_other_key) {
        let message =
            format!("the credentials of {} {} have been replaced", component.role, component.name);
        return Err(ServerError::invalid(message)
            .hint("use the most recently created credentials file")
            .into());
    }
    Ok(())
}

/// Writes a credentials file atomically, readable only by its owner.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(path: &Path, credentials: &Credentials) -> anyhow::Result<()> {
    let temporary = path.with_extension("json.next");
    let text = serde_json::to_string_pretty(credentials)?;
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .with_context(|| format!("writing {}", temporary.display()))?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| std::fs::rename(&temporary, path))
        .with_context(|| format!("writing {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn credentials_file_is_private_and_validated() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("worker.json");
        let (component, secret) = new_component("w-1", Role::Worker).unwrap();
        let written = assemble("fleet".into(), component, secret, Vec::new(), None);
        write(&path, &written).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&path, Role::Worker).unwrap(), written);
        let error = read(&path, Role::Agent).unwrap_err().to_string();
        assert!(
            error.ends_with("contains credentials for worker w-1; expected role agent"),
            "{error}"
        );
        let (_, other) = new_component("w-1", Role::Worker).unwrap();
        write(&path, &Credentials { secret_key: other, ..written }).unwrap();
        assert!(read(&path, Role::Worker).unwrap_err().to_string().contains("do not match"));
        std::fs::write(&path, "[fleet]").unwrap();
        for (role, command) in
            [(Role::Agent, "trued fileserver add"), (Role::Router, "trued component add router")]
        {
            let error = read(&path, role).unwrap_err();
            let hint = error.downcast_ref::<ServerError>().and_then(|failure| failure.hint.clone());
            assert!(hint.is_some_and(|hint| hint.contains(command)), "{error}");
        }
    }
}
