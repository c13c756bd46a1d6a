//! What ran before a start: the version of a goal to go on with, where the text on disk is none, or is gone.

use super::{Entry, Goal, Library, Problem, Read, Repairs, Slot, Source, fitting};
use crate::goal::sqlstate::FILE;
use crate::model::goal::GoalStatus;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

impl Library {
    /// Whether nobody told yet what ran before this start ([`Self::resume`]).
    #[must_use]
    pub const fn is_new(&self) -> bool {
        !self.resumed
    }

    /// The goals of which no version runs.
    #[must_use]
    pub fn idle(&self) -> Vec<String> {
        self.entries().filter(|entry| entry.running.is_none()).map(|entry| entry.name.clone()).collect()
    }

    /// The goals that SQL knows and that have no file.
    #[must_use]
    pub fn without_file(&self, known: &[GoalStatus]) -> Vec<String> {
        let names = known.iter().map(|state| &state.goal);
        names.filter(|name| !self.slots.contains_key(*name)).cloned().collect()
    }

    /// Has each goal of which no version runs go on with its text in `kept` (by name), which ran before this start;
    /// its error stays. To another goal's text an edit gives way again that did so before ([`Self::heed`]). One whose
    /// file is gone has as much time as if it had gone while this ran. A text that is no good any more is passed over;
    /// if the engine is away, all are asked for again.
    pub async fn resume(&mut self, kept: &BTreeMap<String, String>) {
        let mut all = true;
        for (name, text) in kept {
            let path = self.slots.get(name).and_then(Slot::path);
            let path = path.unwrap_or_else(|| self.dir.join(format!("{name}.sql")));
            // Boxed: it is awaited in the middle of every start.
            let judged = Box::pin(kept_goal(&path, text, &self.source, &self.repairs)).await;
            let goal = match judged {
                Ok(goal) => Arc::new(goal),
                Err(Problem { text: true, .. }) => continue,
                Err(_) => {
                    all = false;
                    // Whoever declares the goals meanwhile would close the findings of one that is not among them.
                    match Goal::parse_kept(&path, text, self.source.engine_of(text)) {
                        Ok(goal) if !self.slots.contains_key(name) => Arc::new(goal),
                        _ => continue,
                    }
                }
            };
            match self.slots.get_mut(name) {
                Some(slot) if slot.entry.running.is_none() => slot.entry.running = Some(goal),
                Some(_) => self.fallbacks.put(&goal),
                // Later it is one that went while this ran, and has had its time.
                None if self.loaded.elapsed() < self.gone_after => {
                    self.slots.insert(name.clone(), Slot::without_file(goal, self.gone_after));
                }
                None => {}
            }
        }
        self.resumed = all;
    }
}

/// What is said of a goal whose file is gone.
fn gone(running: Option<&Goal>, after: Duration) -> String {
    let path = running.map_or(Path::new(""), |goal| &goal.path);
    let minutes = after.as_secs() / 60;
    let hint = format!(
        "the goal itself goes {minutes} minutes after it, and if that is meant there is nothing to do"
    );
    crate::goal::text::of_whole(path, "the file is gone", FILE, &hint).to_string()
}

async fn kept_goal(path: &Path, text: &str, source: &Source, repairs: &Repairs) -> Result<Goal, Problem> {
    fitting(Goal::parse_kept(path, text, source.engine_of(text))?, source, repairs).await
}

impl Slot {
    /// A goal that ran before this start and has no file any more.
    fn without_file(goal: Arc<Goal>, gone_after: Duration) -> Self {
        let entry = Entry { name: goal.name.clone(), running: Some(goal), ..Entry::default() };
        let mut slot = Self { entry, judged: None, before: None, gone: None };
        slot.lose_file(Instant::now(), gone_after);
        slot
    }

    /// Notes that the file is gone; returns whether that is news.
    pub(super) fn lose_file(&mut self, now: Instant, gone_after: Duration) -> bool {
        self.judged = None;
        if self.gone.is_some() {
            return false;
        }
        (self.gone, self.entry.without_file) = (Some(now), true);
        self.entry.error = Some(gone(self.entry.running.as_deref(), gone_after));
        true
    }

    /// The file that was judged last.
    fn path(&self) -> Option<PathBuf> {
        let path = |read: &Read| match read {
            Read::Text { path, .. } | Read::Unreadable { path, .. } => path.clone(),
        };
        self.judged.as_ref().map(path)
    }
}
