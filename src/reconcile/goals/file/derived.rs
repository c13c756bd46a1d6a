//! Lists the values of a goal that its file does not state, for `trued goal show`.

use std::collections::BTreeMap;

use trued_model::circuit_breaker::population_counter;
use trued_model::humanize::format_duration;
use trued_model::step::Step;

use super::{Goal, GoalKind};
use crate::header;

impl Goal {
    /// Returns the derived and default values by name. `step` is that of the goal's repair.
    pub fn derived_values(&self, step: Option<Step>) -> BTreeMap<String, String> {
        let triggers: Vec<_> = self.triggers.iter().map(|event| event.as_str()).collect();
        let mut values = vec![
            ("summary", self.summary.clone()),
            ("subject", self.subject.to_string()),
            ("repair", self.repair.as_deref().unwrap_or("none").to_owned()),
            ("severity", self.severity.to_string()),
            ("triggers", if triggers.is_empty() { "none".to_owned() } else { triggers.join(", ") }),
            ("timeout", format_duration(self.timeout)),
        ];
        values.extend(population_counter(self.subject).map(|name| ("population", name.to_owned())));
        if self.candidates_only {
            values.push(("scope", "candidates".to_owned()));
        }
        if self.kind != GoalKind::Balance && !self.reads("reason") {
            values.push(("reason", "from the summary".to_owned()));
        }
        if let Some(limit) = self.circuit_breaker.limit_for(step) {
            let count = limit.count.map(|count| count.to_string());
            let share = limit.share.map(|share| format!("{:.0}%", share * 100.0));
            values.push(("breaker", count.into_iter().chain(share).collect::<Vec<_>>().join(", ")));
        }
        if self.kind == GoalKind::Placement {
            values
                .push(("rule", if self.is_relational() { "relational" } else { "row" }.to_owned()));
        }
        values.retain(|(key, _)| header::value(&self.text, key).is_none());
        values.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }
}
