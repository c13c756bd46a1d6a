//! Parses the `[webhooks.NAME]` sections.

use trued_controller::WebhookSettings;
use trued_model::settings::Field;
use trued_runtime::http::TrustedRoots;

use super::named::{NamedSection, NamedSettings};
use super::{ConfigError, ConfigLayers, DisplayedValue};

impl NamedSettings for WebhookSettings {
    const NOUN: &'static str = "webhook";
    /// Each webhook has its own task and event queue.
    const MAX_SECTIONS: usize = 32;

    fn settable_fields(&mut self) -> Vec<Field<'_>> {
        self.fields()
    }
}

impl NamedSection<WebhookSettings> {
    fn complete(&self, name: &str, roots: &TrustedRoots) -> Result<WebhookSettings, ConfigError> {
        let missing = |key: &str, description: &str| {
            Err(self.error(name, &format!("{key} is missing: {description}")))
        };

        let mut webhook =
            WebhookSettings { name: name.to_owned(), roots: roots.clone(), ..self.parsed.clone() };
        if webhook.url.is_empty() {
            return missing("url", "the URL that events are posted to");
        }
        if webhook.secret_file.as_os_str().is_empty() {
            return missing("secret_file", "the file with the signing key");
        }
        if webhook.events.is_empty() {
            webhook.events = WebhookSettings::default().events;
        }
        Ok(webhook)
    }
}

impl ConfigLayers {
    /// Returns all webhooks. Fails if one lacks its URL or secret file.
    pub(crate) fn webhooks(
        &self,
        roots: &TrustedRoots,
    ) -> Result<Vec<WebhookSettings>, ConfigError> {
        self.webhooks.iter().map(|(name, section)| section.complete(name, roots)).collect()
    }

    pub(super) fn webhook_display_values(&self) -> Vec<DisplayedValue> {
        let mut defaults = WebhookSettings::default();
        let fields = defaults.fields();
        let mut displayed = Vec::new();
        for (name, section) in &self.webhooks {
            for key in fields.iter().map(|field| &field.key) {
                let Some(explicit) = section.values.get(key.name) else { continue };
                displayed.push(DisplayedValue {
                    key: format!("webhooks.{name}.{}", key.name),
                    value: key.redact(&explicit.value),
                    origin: explicit.origin.clone(),
                });
            }
        }
        displayed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use trued_model::event::FleetEventKind::{self, Push};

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
        let all = layers.webhooks(&TrustedRoots::default()).unwrap();
        assert_eq!(
            all[0].name.as_str(),
            "chat",
            "all events except those of repositories are delivered by default"
        );
        assert_eq!(
            [
                all[0].events.as_slice(),
                &[FleetEventKind::RepositoryCreated, Push, FleetEventKind::RepositoryRemoved]
            ]
            .concat(),
            FleetEventKind::ALL.to_vec(),
            "all events except those of repositories are delivered by default"
        );
        assert!(
            !format!("{:?}", layers.display_values()).contains("s3cret"),
            "the URL path must be masked"
        );
        let error = load("[webhooks.chat]\nevents = [\"stuck\"]\n")
            .unwrap()
            .webhooks(&TrustedRoots::default())
            .unwrap_err()
            .to_string();
        assert!(error.contains("webhooks.chat: url is missing"), "{error}");
    }

    #[test]
    fn invalid_webhook_error_lists_allowed_values() {
        for (line, expected) in [
            (
                "events = [\"stuck\", \"breakers\"]",
                "is not one of: finding-opened, finding-closed, breaker, health, stuck, drain-done",
            ),
            ("key = \"x\"", "valid keys: url, secret_file, events"),
            ("url = \"chat.example\"", "is not a URL such as http://"),
            ("goals = [\"*-big\"]", "or a prefix followed by *"),
            ("min_severity = \"urgent\"", "is not one of: routine, low, normal, high"),
            ("url = 7", "is not a URL"),
            ("url = 1.5", "expected a URL"),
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
