//! Compares two loads of the configuration.

use super::{ConfigLayers, ConfigOrigin};
use crate::keys::KEYS;
use std::collections::{BTreeMap, BTreeSet};

impl ConfigLayers {
    /// Applies the flags of an earlier load, which stay in effect for the life of the process.
    #[must_use]
    pub fn with_flags_of(mut self, earlier: &Self) -> Self {
        let flags = earlier.values.iter().filter(|(_, (_, origin))| matches!(origin, ConfigOrigin::Flag(_)));
        self.values.extend(flags.map(|(key, value)| (*key, value.clone())));
        self
    }

    /// Returns the keys whose values differ in a later load. Values are omitted because they may be
    /// secret.
    #[must_use]
    pub fn changed_keys(&self, later: &Self) -> Vec<String> {
        let (before, now) = (self.all_values(), later.all_values());
        let names: BTreeSet<&String> = before.keys().chain(now.keys()).collect();
        names.into_iter().filter(|name| before.get(*name) != now.get(*name)).cloned().collect()
    }

    /// Returns every value, keyed by its full name.
    fn all_values(&self) -> BTreeMap<String, String> {
        let mut all_values: BTreeMap<_, _> =
            KEYS.iter().map(|key| (key.name.to_owned(), self.text(key.name))).collect();
        all_values.extend(
            self.databases.iter().map(|(name, (url, _))| (format!("databases.{name}.url"), url.clone())),
        );
        for ((goal, name), (value, _)) in &self.goals {
            all_values.insert(format!("goal.{goal}.{name}"), value.clone());
        }
        for (name, keys) in &self.webhooks {
            all_values.extend(
                keys.iter().map(|(key, (value, _))| (format!("webhooks.{name}.{key}"), value.clone())),
            );
        }
        all_values
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn load(text: &str) -> ConfigLayers {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("trued.toml");
        std::fs::write(&path, text).unwrap();
        ConfigLayers::load(Path::new("/nonexistent/trued.toml"), Some(&path), std::iter::empty()).unwrap()
    }

    #[test]
    fn reports_changed_values_but_not_moves_or_flags() {
        let mut before =
            load("[goals]\npoll = \"5s\"\nschedule = \"0 * * * * *\"\n[goal.x]\nmode = \"observe\"\n");
        before.set_flag("--schedule", "goals.schedule", "0 0 * * * *").unwrap();
        let same = load("\n\n[goal.x]\nmode = \"observe\"\n").with_flags_of(&before);
        assert_eq!(before.changed_keys(&same), Vec::<String>::new(), "an explicit default is not a change");
        let other =
            "[goals]\npoll = \"7s\"\nschedule = \"9 * * * * *\"\n[databases.b]\nurl = \"sqlite:b.db\"\n";
        let other = load(other).with_flags_of(&before);
        assert_eq!(before.changed_keys(&other), ["databases.b.url", "goal.x.mode", "goals.poll"]);
    }
}
