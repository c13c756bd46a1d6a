//! The line before a repository: a push is decided and opened when the ones before it have ended.
//!
//! Whatever came in between, references are read again and every command is decided again. A row whose router is gone is
//! settled by whoever meets it. Waiting is bounded, and ends with a sentence.

use super::commands::Asked;
use super::policy::judge::Said;
use super::ready::Gathered;
use super::receive::Inquiry;
use super::view::View;
use super::{Pushing, policy};
use crate::database;
use crate::database::pushes::{self, Ahead, Open, Opened, Opening, WriteLock, barrier};
use crate::model::id::{FileserverId, RepositoryId};
use crate::model::push::{Decided, Decision, Rules, after, decide, first_branch_head};
use crate::model::wire::push::{Command, RefName};
use crate::settle::Ended;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Shortest look at what is ahead.
const LOOK: Duration = Duration::from_millis(40);

/// What became of a push at the line's head.
pub(super) enum Placed {
    /// It is open.
    Open(Open, Judged),
    /// Nothing changes: no command stands, or those that do are so already.
    Nothing(Judged),
    /// It may not be opened, in words for people.
    Refused(String),
    /// It cannot be opened now, for no fault of its client's, in words for people.
    Unavailable(String),
    /// Its client went away.
    Gone,
}

/// What was decided of each command, in the client's order: none stands against it, or why not.
pub(super) struct Judged {
    /// By command.
    pub(super) refused: Vec<(RefName, Option<String>)>,
    /// What copies are told.
    pub(super) commands: Vec<Command>,
}

/// Symbolic references, and where they lead.
type Led = BTreeMap<RefName, RefName>;

/// Waits in line, and opens the push. `inquiry`: for a judge, who is asked about what symbolic references lead to.
pub(super) async fn open(
    pushing: &Arc<Pushing>,
    id: RepositoryId,
    asked: &Asked,
    barred: &BTreeMap<RefName, String>,
    inquiry: Option<&Inquiry>,
    gathered: &mut Gathered,
    gone: &CancellationToken,
) -> database::Result<Placed> {
    let mut until = Instant::now() + pushing.settings.line;
    let (mut barred, mut judged) = (barred.clone(), Led::new());
    let mut why = "other pushes to this repository".to_owned();
    // A push outlasts one barrier even if the queue timeout is shorter.
    let mut barrier_allowance = barrier::LIFETIME;
    while Instant::now() < until {
        if gone.is_cancelled() {
            return Ok(Placed::Gone);
        }
        match turn(pushing, id, asked, &barred, inquiry.map(|_| &judged), gathered).await? {
            Turn::Over(placed) => return Ok(placed),
            Turn::Led(led) => {
                let began = Instant::now();
                let said = match inquiry {
                    Some(inquiry) => inquiry.ask(pushing, &through(asked, &led), gathered).await,
                    None => Said::But(BTreeMap::new()),
                };
                match said {
                    Said::But(refused) => {
                        let why = |to: &RefName| refused.get(to).cloned();
                        barred.extend(led.iter().filter_map(|(name, to)| Some((name.clone(), why(to)?))));
                    }
                    Said::Away(why) => return Ok(Placed::Unavailable(why)),
                    Said::No(why) => return Ok(Placed::Refused(why)),
                }
                judged.extend(led);
                // The judge's time is not the line's.
                until += began.elapsed();
                continue;
            }
            Turn::Joined(elapsed) => {
                until += elapsed;
                continue;
            }
            Turn::Paused => {
                "a repair of this repository".clone_into(&mut why);
                until += std::mem::take(&mut barrier_allowance);
            }
            Turn::Again(reason) => why = reason,
            Turn::Ahead(ahead) => {
                let (ahead, settling) = wait(pushing, id, ahead).await?;
                why = ahead;
                until += settling;
            }
        }
        tokio::time::sleep(pushing.chance.around(LOOK)).await;
    }
    // Longer than the line's time where a push could not be settled.
    let waited = pushing.settings.line + until.elapsed();
    Ok(Placed::Unavailable(format!("waited {} s for {why}: try again", waited.as_secs())))
}

/// The same push as one of what symbolic references lead to.
fn through(asked: &Asked, led: &Led) -> Asked {
    let commands = asked.commands.iter().filter_map(|command| {
        let name = led.get(&command.name)?.clone();
        Some(Command { name, old: command.old.clone(), new: command.new.clone() })
    });
    let (commands, options) = (commands.collect(), asked.options.clone());
    Asked { commands, options, ..*asked }
}

enum Turn {
    Over(Placed),
    /// The judge is to be asked about these first.
    Led(Led),
    /// A repair holds the write barrier.
    Paused,
    /// This much time was spent staging the objects on replicas that caught up.
    Joined(Duration),
    Again(String),
    Ahead(Ahead),
}

async fn turn(
    pushing: &Arc<Pushing>,
    id: RepositoryId,
    asked: &Asked,
    barred: &BTreeMap<RefName, String>,
    judged: Option<&Led>,
    gathered: &mut Gathered,
) -> database::Result<Turn> {
    let standing = pushes::standing(&pushing.database, id).await?;
    if let Some(lock) = standing.lock {
        return Ok(Turn::Over(Placed::Unavailable(locked(&lock))));
    }
    if let Some(ahead) = standing.ahead {
        return Ok(Turn::Ahead(ahead));
    }
    if standing.paused {
        return Ok(Turn::Paused);
    }
    let Some(view) = View::read(pushing, id).await? else {
        return Ok(Turn::Over(Placed::Refused("the repository was removed".to_owned())));
    };
    let started = Instant::now();
    if gathered.include_new_replicas(pushing, &view).await {
        return Ok(Turn::Joined(started.elapsed()));
    }
    let Some(shown) = view.references(pushing).await else {
        return Ok(Turn::Again("a copy that shows the references that it ought to have".to_owned()));
    };
    let rules = Rules {
        atomic: asked.wishes.atomic,
        by_server: asked.by_server,
        format: view.repository.object_format,
    };
    let mut barred = barred.clone();
    if !asked.by_server {
        barred.extend(policy::led_on(&asked.commands, &shown.listing, &pushing.settings.protected));
    }
    if let Some(judged) = judged {
        let mut led = policy::led(&asked.commands, &shown.listing);
        led.retain(|name, _| !barred.contains_key(name));
        if led.iter().any(|(name, to)| judged.get(name) != Some(to)) {
            return Ok(Turn::Led(led));
        }
    }
    let mut judged = judge(asked, &barred, |commands| decide(commands, &shown.listing, rules));
    if judged.commands.is_empty() {
        return Ok(Turn::Over(Placed::Nothing(judged)));
    }
    // HEAD is part of the checksum, so it moves in the same vote and commit as the branch.
    if let Some(head) = first_branch_head(&shown.listing, &judged.commands).filter(|_| !asked.by_server)
        && !database::repositories::is_head_pinned(&pushing.database, id).await?
    {
        judged.commands.push(head);
    }
    let Some(new) = after(&pushing.checksum_key, &shown.base, &judged.commands) else {
        return Ok(Turn::Again("checksums under the fleet's present key".to_owned()));
    };
    let ready: Vec<FileserverId> = gathered.ready.iter().map(|taker| taker.place.id).collect();
    let opening = Opening {
        repository: id,
        router: &pushing.router,
        base_version: shown.version,
        commands: &judged.commands,
        new,
        ready: &ready,
        lease_ms: pushing.lease_ms(),
        above: gathered.ready.iter().map(|taker| taker.pushed).max().unwrap_or(0),
    };
    Ok(match pushes::open(&pushing.database, &opening).await? {
        Opened::Open(open) => Turn::Over(Placed::Open(open, judged)),
        Opened::Removed => Turn::Over(Placed::Refused("the repository was removed".to_owned())),
        Opened::Locked(lock) => Turn::Over(Placed::Unavailable(locked(&lock))),
        Opened::Paused => Turn::Paused,
        Opened::Moved => Turn::Again("other pushes to this repository".to_owned()),
        Opened::Busy(ahead) => Turn::Ahead(ahead),
        Opened::TooFew(few) => {
            pushing.metrics.quorum_missed();
            Turn::Over(Placed::Unavailable(format!("{few}: try again")))
        }
    })
}

/// What an open push is waited for, in words, and how long it took to settle it; none: nothing is open. Settles it where its
/// router is gone.
pub(super) async fn ahead(
    pushing: &Pushing,
    id: RepositoryId,
) -> database::Result<Option<(String, Duration)>> {
    match pushes::standing(&pushing.database, id).await?.ahead {
        Some(ahead) => wait(pushing, id, ahead).await.map(Some),
        None => Ok(None),
    }
}

/// Settles what is ahead where its router is gone; says what is waited for, and how long that took if it is settled now:
/// whoever did it is next, and has as much time as before.
async fn wait(pushing: &Pushing, id: RepositoryId, ahead: Ahead) -> database::Result<(String, Duration)> {
    if ahead.left_ms >= 0 {
        let undecided = ahead.undecided.map(|why| format!("a person to decide the push before: {why}"));
        return Ok((undecided.unwrap_or_else(|| "the push before".to_owned()), Duration::ZERO));
    }
    let began = Instant::now();
    // Before: the database may be away afterwards, and just then it matters.
    let repository = database::repositories::by_id(&pushing.database, id).await?;
    let ended = pushing.settle(id, None).await?;
    // Whom the settling did not reach is behind now.
    if ended == Ended::Committed {
        pushing.nudge.evaluate(Some("replicas-match"));
        if let Some((names, repository)) = pushing.names.get().zip(repository) {
            names.forget(&repository.name);
        }
    }
    let settling =
        if matches!(ended, Ended::Committed | Ended::Aborted) { began.elapsed() } else { Duration::ZERO };
    let why = match ended {
        Ended::Waits(why) => format!("the push before, whose router is gone ({why})"),
        Ended::Person(why) => format!("a person to decide the push before: {why}"),
        Ended::Nothing | Ended::Committed | Ended::Aborted => "the push before".to_owned(),
    };
    Ok((why, settling))
}

/// Why nobody pushes now, and for how long.
pub(super) fn locked(lock: &WriteLock) -> String {
    let seconds = lock.left_ms.max(0) / 1000 + 1;
    let why = if lock.reason.is_empty() { "it is being repaired" } else { &lock.reason };
    format!("nobody can push to this repository for about {seconds} s: {why}")
}

/// Puts together what policy, copies and references say of each command.
fn judge(
    asked: &Asked,
    barred: &BTreeMap<RefName, String>,
    decided: impl FnOnce(&[Command]) -> Decided,
) -> Judged {
    let free: Vec<Command> =
        asked.commands.iter().filter(|command| !barred.contains_key(&command.name)).cloned().collect();
    let any_barred = free.len() < asked.commands.len();
    if any_barred && asked.wishes.atomic {
        let why = |name| barred.get(name).cloned().unwrap_or_else(|| "atomic push failure".to_owned());
        let refused = asked.commands.iter().map(|one| (one.name.clone(), Some(why(&one.name))));
        return Judged { refused: refused.collect(), commands: Vec::new() };
    }
    let decided = decided(&free);
    let mut decisions = decided.decisions.iter();
    let refused = asked.commands.iter().map(|command| {
        let why = match barred.get(&command.name) {
            Some(why) => Some(why.clone()),
            None => match decisions.next() {
                Some(Decision::Stand) => None,
                Some(Decision::Refuse(reason)) => Some(reason.words().to_owned()),
                None => Some("it was not decided".to_owned()),
            },
        };
        (command.name.clone(), why)
    });
    Judged { refused: refused.collect(), commands: decided.commands }
}

#[cfg(test)]
mod tests {
    use super::super::commands::Wishes;
    use super::*;
    use crate::model::push::Reason;

    fn name(text: &str) -> RefName {
        RefName(text.as_bytes().to_vec())
    }

    fn asked(atomic: bool) -> Asked {
        let commands =
            ["a", "b", "c"].map(|text| Command { name: name(text), old: None, new: None }).to_vec();
        Asked { commands, wishes: Wishes { atomic, ..Wishes::default() }, ..Asked::default() }
    }

    fn second_refused(commands: &[Command]) -> Decided {
        let decisions = commands.iter().map(|command| {
            if command.name == name("c") { Decision::Refuse(Reason::Stale) } else { Decision::Stand }
        });
        Decided { decisions: decisions.collect(), commands: vec![commands[0].clone()] }
    }

    #[test]
    fn each_command_has_its_own_verdict_in_the_clients_order() {
        let barred = BTreeMap::from([(name("b"), "protected".to_owned())]);
        let judged = judge(&asked(false), &barred, second_refused);
        let said: Vec<_> =
            judged.refused.iter().map(|(name, why)| (name.to_string(), why.as_deref())).collect();
        let stale = Some("incorrect old value provided");
        assert_eq!(said, [("a".into(), None), ("b".into(), Some("protected")), ("c".into(), stale)]);
        assert_eq!(judged.commands.len(), 1);
    }

    #[test]
    fn of_an_atomic_push_nothing_stands_where_one_command_is_barred() {
        let barred = BTreeMap::from([(name("b"), "protected".to_owned())]);
        let judged = judge(&asked(true), &barred, |_| panic!("nothing is left to decide"));
        assert!(judged.commands.is_empty());
        assert!(judged.refused.iter().all(|(_, why)| why.is_some()));
    }
}
