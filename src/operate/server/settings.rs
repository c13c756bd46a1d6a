//! Reads the configuration of a process.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use trued_config::{Config, ConfigError, ConfigLayers};

/// The configuration that a process starts with.
pub struct ProcessConfig {
    pub config: Config,
    /// The values and origins from which `config` was parsed.
    pub layers: ConfigLayers,
    /// The file given with `--config`. It is read again on SIGHUP.
    pub file: Option<PathBuf>,
}

const SYSTEM_CONFIG_PATH: &str = "/etc/trued/trued.toml";

/// Reads the system file, `file` and the environment.
pub fn read(file: Option<&Path>) -> Result<ConfigLayers, ConfigError> {
    let environment = decode_environment(std::env::vars_os())?;
    ConfigLayers::load(Path::new(SYSTEM_CONFIG_PATH), file, environment.into_iter())
}

/// Rejects a setting whose value is not UTF-8, because its default would otherwise apply unnoticed.
/// Skips other variables that are not UTF-8.
fn decode_environment(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Vec<(String, String)>, ConfigError> {
    let mut decoded = Vec::new();
    for (name, value) in variables {
        let Ok(name) = name.into_string() else { continue };
        if let Ok(value) = value.into_string() {
            decoded.push((name, value));
        } else if name.strip_prefix("TRUED_").is_some_and(|rest| rest.contains("__")) {
            return Err(ConfigError::Value {
                origin: "environment".to_owned(),
                key: name,
                reason: "the value is not valid UTF-8".to_owned(),
            });
        }
    }
    Ok(decoded)
}

/// Returns the keys whose values have changed since `since` was loaded.
/// An error is what a restart would report.
pub(crate) fn changed_keys(
    file: Option<&Path>,
    since: &ConfigLayers,
) -> Result<Vec<String>, ConfigError> {
    let now = read(file)?.with_flags_of(since)?;
    Config::from_layers(&now)?;
    Ok(since.changed_keys(&now))
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;

    #[test]
    fn rejects_only_settings_that_are_not_utf8() {
        let decode = |name: &str| {
            decode_environment([(OsString::from(name), OsString::from_vec(vec![0xff]))])
        };
        assert!(decode("OTHER").unwrap().is_empty());
        assert_eq!(
            decode("TRUED_DATABASE__URL").unwrap_err().to_string(),
            "environment: TRUED_DATABASE__URL: the value is not valid UTF-8"
        );
    }
}
