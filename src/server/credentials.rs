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
use std::fs::{File, OpenOptions, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;
use trued_db::Database;
use trued_db::components::{self, KeyStatus};
use trued_db::fleet::FleetIdentity;
use trued_model::checksum::ChecksumKey;
use trued_model::grant::{Component, Credentials, Role};
use trued_model::key::PublicKey;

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

/// Generates a key pair. Returns the public key, and the secret key in base64.
///
/// # Errors
/// Fails if the system RNG is unavailable.
pub fn new_key() -> anyhow::Result<(PublicKey, String)> {
    let bytes = random_secret()?;
    Ok((PublicKey::from(&SigningKey::from_bytes(&bytes)), STANDARD.encode(bytes)))
}

/// Generates a key pair. Returns the component's public identity and its secret key.
///
/// # Errors
/// Fails if the system RNG is unavailable.
pub fn new_component(name: &str, role: Role) -> anyhow::Result<(Component, String)> {
    let (public_key, secret) = new_key()?;
    let (id, name) = (name.to_owned(), name.to_owned());
    Ok((Component { id, name, role, public_key, next_public_key: None }, secret))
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
    Credentials {
        fleet,
        component,
        secret_key,
        previous_secret_key: None,
        components,
        checksum_key,
    }
}

/// Returns a controller's credentials before its last rotation, if it has a valid previous key.
#[must_use]
pub fn previous(credentials: &Credentials) -> Option<Credentials> {
    let mut previous = credentials.clone();
    previous.secret_key = previous.previous_secret_key.take()?;
    previous.component.public_key = PublicKey::from(&previous.signing_key()?);
    Some(previous)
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
    let key = credentials.signing_key().map(|key| PublicKey::from(&key));
    if key != Some(credentials.component.public_key) {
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

/// Checks that the credentials were not revoked or replaced. Otherwise the component would claim
/// work that agents then reject.
///
/// # Errors
/// Fails if they were revoked or replaced, or on a database error.
pub async fn check_current(db: &Database, credentials: &Credentials) -> anyhow::Result<()> {
    let component = &credentials.component;
    let (role, name) = (component.role, &component.name);
    let error = match components::key_status(db, &component.id, component.public_key).await? {
        KeyStatus::Unknown | KeyStatus::Current | KeyStatus::Next => return Ok(()),
        KeyStatus::Revoked => {
            ServerError::invalid(format!("{role} {name} was revoked and is no longer trusted"))
                .hint(format!("add a new one with `trued component add {role} NAME`"))
        }
        KeyStatus::Replaced => {
            ServerError::invalid(format!("the credentials of {role} {name} have been replaced"))
                .hint(format!(
                    "use the most recently created credentials file; if it is lost or the \
                     database was restored, run `trued component rotate {name} --credentials FILE`, \
                     with --database-url if no controller is running"
                ))
        }
    };
    Err(error.into())
}

/// Writes a credentials file atomically and durably, readable only by its owner. A file that is
/// replaced keeps its owner, and its group's access if it was not readable by everyone.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(path: &Path, credentials: &Credentials) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(credentials)?;
    replace_file(path, &text).with_context(|| format!("writing {}", path.display()))
}

fn replace_file(path: &Path, text: &str) -> std::io::Result<()> {
    let path = std::path::absolute(path)?;
    let mut temporary = path.clone().into_os_string();
    temporary.push(".next");
    // A leftover file could have any permissions.
    let _ = std::fs::remove_file(&temporary);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    // Root may rotate the key of a service that runs as another user.
    if let Ok(old) = std::fs::metadata(&path)
        && fchown(&file, Some(old.uid()), Some(old.gid())).is_ok()
        && old.mode() & 0o044 == 0o040
    {
        file.set_permissions(Permissions::from_mode(0o640))?;
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&temporary, &path)?;
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_file_is_private_and_validated() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("worker.json");
        let (component, secret) = new_component("w-1", Role::Worker).unwrap();
        let written = assemble("fleet".into(), component, secret, Vec::new(), None);
        write(&path, &written).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read(&path, Role::Worker).unwrap(), written);
        for (before, after) in [(0o640, 0o640), (0o644, 0o600)] {
            std::fs::set_permissions(&path, Permissions::from_mode(before)).unwrap();
            write(&path, &written).unwrap();
            assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, after);
        }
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
