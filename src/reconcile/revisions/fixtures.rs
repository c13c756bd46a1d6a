//! Runs the fixtures of a change's goals on a private SQLite database.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trued_db::error::format_chain;
use trued_db::simulation::SimulationDatabase;
use trued_goals::builtin::FIXTURES;
use trued_goals::fixture::{self, Expected, Fixture, FixtureDatabase};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, SqlEngine};
use trued_model::revision::RiskKind;

use crate::definitions::policy::is_converted_copy;
use crate::meaning::{same_logic, same_rows};
use crate::{Definitions, Proposal};

/// Time for all fixtures of one change.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Bounds the rows of a case, and its pairs of a repository and a fileserver.
const MAX_SUBJECTS: usize = 10_000;

impl Proposal {
    /// Adds a risk for each edited goal that fails its fixture: the one that `supplied` has under
    /// its name, or else that of the built-in goal that it replaces.
    pub async fn run_fixtures(&mut self, supplied: &BTreeMap<String, String>) {
        let deadline = Instant::now() + TIMEOUT;
        for (goal, text, is_builtin) in self.fixtures(supplied) {
            let name = &goal.name;
            let Ok(result) = timeout_at(deadline, run(&goal, text, is_builtin)).await else {
                let message = format!("the fixture of {name} ran out of time");
                return self.review.add_risk(RiskKind::Incomplete, message);
            };
            if let Err(error) = result {
                let message = format!("{name}: {}", format_chain(&*error));
                self.review.add_risk(RiskKind::Fixture, message);
            }
        }
    }

    /// Returns each goal with its fixture, and whether that is a built-in one.
    fn fixtures<'a>(&self, supplied: &'a BTreeMap<String, String>) -> Vec<(Goal, &'a str, bool)> {
        let shipped = Definitions::builtin(SqlEngine::Sqlite);
        let on_sqlite = self.proposed.on_sqlite();
        let mut fixtures = Vec::new();
        for (name, goal) in &self.proposed.goals {
            if self.current.goals.get(name).is_some_and(|old| same_rows(old, goal)) {
                continue;
            }
            let mut goal = Goal::clone(on_sqlite.goals.get(name).unwrap_or(goal));
            goal.max_rows = goal.max_rows.min(MAX_SUBJECTS as u64);
            let file = format!("{name}.toml");
            let builtin = FIXTURES.iter().find(|(path, _)| *path == file).map(|(_, text)| *text);
            let own = supplied.get(name).map(String::as_str).filter(|own| Some(*own) != builtin);
            if let Some(text) = own {
                fixtures.push((goal, text, false));
            } else if let Some((original, text)) = shipped.goals.get(name).zip(builtin)
                && !same_logic(original, &goal)
                && !is_converted_copy(&self.proposed.files.operator, name)
            {
                // The cases were written for these values.
                goal.params.extend(original.params.clone());
                fixtures.push((goal, text, true));
            }
        }
        fixtures
    }
}

/// Fails at the first case that does not pass. A built-in fixture judges only the subjects, because
/// the wording and the priorities are the operator's to change.
async fn run(
    goal: &Goal,
    text: &str,
    is_builtin: bool,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let path = format!("goals/tests/{}.toml", goal.name);
    let mut fixture = Fixture::parse_for(Path::new(&path), text, goal.subject)?;
    for expected in fixture.case.iter_mut().flat_map(|case| &mut case.expect).filter(|_| is_builtin)
    {
        *expected = Expected::subject(&expected.0.subject);
    }
    let scratch = SimulationDatabase::create().await?;
    let url = scratch.database().url();
    let evaluator = GoalEvaluator::new(url)?.with_session_reuse();
    let mut writer = FixtureDatabase::connect(url).await?;
    for case in &fixture.case {
        if case.repositories.len() * case.fileservers.len().max(1) > MAX_SUBJECTS {
            return Err(format!("the case {:?} is too large", case.name).into());
        }
        if fixture::run(&mut writer, &evaluator, goal, case).await?.is_some() {
            return Err(format!(
                "the case {:?} fails; see `trued goal check --fixtures`",
                case.name
            )
            .into());
        }
    }
    Ok(())
}
