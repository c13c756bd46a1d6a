//! Parses the `[webhooks.NAME]` sections.

use super::{ConfigError, ConfigLayers, ConfigOrigin, is_valid_name, value_error};
use crate::value;
use std::path::PathBuf;
use trued_model::event::FleetEventKind::{self, Push};

/// Maximum number of webhooks. Each has its own task and event queue.
const MAX_WEBHOOKS: usize = 32;

/// Configuration of one webhook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookConfig {
    /// Webhook name.
    pub name: String,
    /// URL that events are posted to. It is often a secret.
    pub url: String,
    /// File with the signing key.
    pub secret_file: PathBuf,
    /// Event kinds to deliver.
    pub events: Vec<FleetEventKind>,
}

impl ConfigLayers {
    /// Returns all webhooks.
    ///
    /// # Errors
    /// Fails if a webhook lacks its URL or secret file.
    pub fn webhooks(&self) -> Result<Vec<WebhookConfig>, ConfigError> {
        let mut all = Vec::new();
        for (name, keys) in &self.webhooks {
            let text = |key: &str| {
                keys.get(key).map(|(value, _)| value.as_str()).filter(|value| !value.is_empty())
            };
            let required = |key: &str, description: &str| {
                let origin = keys
                    .values()
                    .next()
                    .map_or(ConfigOrigin::Default, |(_, origin)| origin.clone());
                let reason = format!("{key} is missing: {description}");
                text(key).ok_or_else(|| value_error(&format!("webhooks.{name}"), &origin, &reason))
            };
            let mut events =
                parse_event_kinds(text("events").unwrap_or_default()).unwrap_or_default();
            if events.is_empty() {
                // Pushes would flood a chat channel.
                events.extend(FleetEventKind::ALL.iter().filter(|kind| **kind != Push));
            }
            all.push(WebhookConfig {
                url: required("url", "the URL that events are posted to")?.to_owned(),
                secret_file: required("secret_file", "the file with the signing key")?.into(),
                events,
                name: name.clone(),
            });
        }
        Ok(all)
    }

    /// Returns the webhook settings for display. Only the scheme and host of a URL are shown, since
    /// the rest is often secret.
    pub(super) fn webhook_display_values(
        &self,
    ) -> impl Iterator<Item = (String, String, ConfigOrigin)> {
        let mask = |key: &str, value: &str| match value.split_once("://") {
            Some((scheme, rest)) if key == "url" => {
                format!("{scheme}://{}/…", rest.split('/').next().unwrap_or_default())
            }
            _ => value.to_owned(),
        };
        self.webhooks.iter().flat_map(move |(name, keys)| {
            keys.iter().map(move |(key, (value, origin))| {
                (format!("webhooks.{name}.{key}"), mask(key, value), origin.clone())
            })
        })
    }

    /// Sets `webhooks.NAME.KEY`.
    pub(super) fn put_webhook(
        &mut self,
        rest: &str,
        value: String,
        origin: &ConfigOrigin,
    ) -> Result<(), ConfigError> {
        let full_key = format!("webhooks.{rest}");
        let reject = |reason: &str| Err(value_error(&full_key, origin, reason));
        let Some((name, key)) = rest.rsplit_once('.') else {
            return reject("expected a [webhooks.NAME] section");
        };
        if !is_valid_name(name) {
            return reject("a webhook name must consist of lower-case letters, digits, - and _");
        }
        let checked = match key {
            "url" => value::http_url(&value),
            "secret_file" => Ok(()),
            "events" => parse_event_kinds(&value).map(drop),
            _ => Err("valid keys: url, secret_file, events".to_owned()),
        };
        if let Err(reason) = checked {
            return reject(&reason);
        }
        self.webhooks
            .entry(name.to_owned())
            .or_default()
            .insert(key.to_owned(), (value, origin.clone()));
        if self.webhooks.len() > MAX_WEBHOOKS {
            return reject(&format!("more than {MAX_WEBHOOKS} webhooks"));
        }
        Ok(())
    }
}

/// Parses a space-separated list of event kinds.
fn parse_event_kinds(text: &str) -> Result<Vec<FleetEventKind>, String> {
    let kinds = text
        .split_whitespace()
        .map(|word| word.parse::<FleetEventKind>().map_err(|error| error.to_string()));
    kinds.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn load(text: &str) -> Result<ConfigLayers, ConfigError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("trued.toml");
        std::fs::write(&path, text).unwrap();
        ConfigLayers::load(Path::new("/nonexistent/trued.toml"), Some(&path), std::iter::empty())
    }

    #[test]
    fn parses_webhook_section() {
        let text = "[webhooks.chat]\nurl = \"http://chat.example/hooks/s3cret\"\n\
             secret_file = \"/etc/key\"\n";
        let layers = load(text).unwrap();
        let all = layers.webhooks().unwrap();
        assert_eq!(
            (all[0].name.as_str(), [all[0].events.as_slice(), &[Push]].concat()),
            ("chat", FleetEventKind::ALL.to_vec()),
            "all events except pushes are delivered by default"
        );
        assert!(
            layers.webhook_display_values().all(|(_, value, _)| !value.contains("s3cret")),
            "the URL path must be masked"
        );
        let error = load("[webhooks.chat]\nevents = \"stuck\"\n")
            .unwrap()
            .webhooks()
            .unwrap_err()
            .to_string();
        assert!(error.contains("webhooks.chat: url is missing"), "{error}");
    }

    #[test]
    fn invalid_webhook_error_lists_allowed_values() {
        for (line, expected) in [
            (
                "events = \"stuck breakers\"",
                "is not one of: finding-opened, finding-closed, breaker, stuck, drain-done",
            ),
            ("key = \"x\"", "valid keys: url, secret_file, events"),
            ("url = \"chat.example\"", "is not a URL such as http://"),
            ("url = 7", "expected a string"),
        ] {
            let error = load(&format!("[webhooks.chat]\n{line}\n")).unwrap_err().to_string();
            assert!(
                error.contains("trued.toml:2: webhooks.chat.") && error.contains(expected),
                "{error}"
            );
        }
        assert!(load("[webhooks]\nurl = \"http://x\"\n").is_err());
    }
}
