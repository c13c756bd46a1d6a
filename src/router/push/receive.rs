//! One push from its request to its report.

use super::commands::{self, Asked, Bounds, CommandsError, Heard};
use super::fan::{PourError, pour};
use super::line::{self, Placed};
use super::pktline::{Incoming, PacketError};
use super::policy::judge::Said;
use super::ready::{Gathered, Intake, Unready, let_go};
use super::report::{Report, alive, words};
use super::verdict::{Ended, Running};
use super::view::View;
use super::{AWAY, Answer, Pushed, Pushing, policy};
use crate::body::{ByteStream, drain, hear_out};
use crate::database::pushes;
use crate::model::fleet::Repository;
use crate::model::push::quorum;
use crate::model::wire::push::{Command, RefName};
use bytes::Bytes;
use futures::StreamExt as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

const TYPE: &str = "application/x-git-receive-pack-result";
/// How a push is counted that its client has to change, or may not make.
const REFUSED: &str = "refused";
/// How one is counted that could not be taken at this time, for no fault of its client's.
const UNAVAILABLE: &str = "unavailable";
/// Why nothing came of a push that nobody waits for any more.
const GONE: &str = "the client went away";
/// Bytes of one command with its packet: a long name, two objects.
const COMMAND: usize = 512;
/// How long a judge may go on reading beyond its time: clocks differ.
const GRACE: Duration = Duration::from_secs(30);

/// Answers `git-receive-pack`: takes a push, and tells how it ended. Dropped before the body's end, nothing came of it.
pub async fn receive_pack(pushing: &Arc<Pushing>, pushed: &Pushed, body: ByteStream) -> Answer {
    let span = tracing::info_span!("router.push", repository.id = %pushed.repository, pusher = pushed.pusher);
    receive(pushing, pushed, body).instrument(span).await
}

async fn receive(pushing: &Arc<Pushing>, pushed: &Pushed, body: ByteStream) -> Answer {
    let begun = Instant::now();
    let view = match View::read(pushing, pushed.repository).await {
        Ok(Some(view)) => view,
        Ok(None) => return Answer::sentence(404, "there is no such repository"),
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "a push could not be routed");
            return turn_away(pushing, AWAY, body).await;
        }
    };
    let mut incoming = Incoming::new(body);
    let heard = match commands::read(&mut incoming, view.repository.object_format, bounds(pushing)).await {
        Ok(heard) => heard,
        Err(error) => return unreadable(pushing, incoming, &error).await,
    };
    match heard {
        Heard::Probe => Answer::whole(200, TYPE, "0000"),
        Heard::Refused(asked, why) => refused(pushing, incoming.rest(), &asked, (REFUSED, &why), begun).await,
        Heard::Push(asked) => push(pushing, &view, asked, incoming.rest(), &pushed.pusher, begun).await,
    }
}

/// Answers `git-receive-pack` where nobody can push now, whatever is asked for. Git shows its user a report, and of an
/// HTTP error the number alone.
pub async fn turn_away(pushing: &Pushing, why: &str, body: ByteStream) -> Answer {
    let begun = Instant::now();
    let mut incoming = Incoming::new(body);
    match commands::read_any(&mut incoming, bounds(pushing)).await {
        Ok(Heard::Probe) => Answer::whole(200, TYPE, "0000"),
        Ok(Heard::Push(asked) | Heard::Refused(asked, _)) => {
            refused(pushing, incoming.rest(), &asked, (UNAVAILABLE, why), begun).await
        }
        Err(error) => unreadable(pushing, incoming, &error).await,
    }
}

fn bounds(pushing: &Pushing) -> Bounds {
    let commands = pushing.settings.references;
    Bounds { commands, bytes: (commands * COMMAND).max(64 * COMMAND) }
}

/// What broke off is heard by nobody; who sends what is no push, or reads no report, gets a status.
async fn unreadable(pushing: &Pushing, incoming: Incoming, error: &CommandsError) -> Answer {
    pushing.metrics.turned_away(REFUSED);
    let status = match error {
        CommandsError::TooMuch(_) => 413,
        CommandsError::Malformed(_) | CommandsError::Packets(PacketError::Malformed | PacketError::Cut) => {
            400
        }
        CommandsError::Packets(PacketError::Broken(_)) => return Answer::sentence(400, "the push broke off"),
    };
    drain(incoming.rest()).await;
    Answer::sentence(status, &error.to_string())
}

fn names(asked: &Asked) -> impl Iterator<Item = RefName> {
    asked.commands.iter().map(|command| command.name.clone())
}

/// Refuses every reference of a push whose pack was not read yet: how that is counted, and why.
async fn refused(
    pushing: &Pushing,
    rest: ByteStream,
    asked: &Asked,
    (outcome, why): (&str, &str),
    begun: Instant,
) -> Answer {
    hear_out(rest, pushing.settings.largest).await;
    tracing::info!(outcome, why, "a push is refused");
    pushing.metrics.ended(outcome, 0, begun.elapsed());
    Answer::whole(200, TYPE, Report::refused(names(asked), why).encode(asked.wishes))
}

/// Receives the pack; what follows goes on in a task of its own, which tells the client.
async fn push(
    pushing: &Arc<Pushing>,
    view: &View,
    asked: Asked,
    rest: ByteStream,
    pusher: &str,
    begun: Instant,
) -> Answer {
    let mut barred = policy::forbidden(&asked.commands, &pushing.settings.protected);
    barred.extend(policy::hidden(&asked.commands, &pushing.settings.hidden_refs));
    if let Some(why) = in_the_way(pushing, view).await {
        return refused(pushing, rest, &asked, (UNAVAILABLE, &why), begun).await;
    }
    let judge = pushing.judge.as_ref();
    if let Some(judge) = judge.filter(|judge| !judge.reads) {
        match judge.ask(&view.repository, pusher, &asked, None).await {
            Said::But(refused) => barred.extend(refused),
            Said::Away(why) => return refused(pushing, rest, &asked, (UNAVAILABLE, &why), begun).await,
            Said::No(why) => return refused(pushing, rest, &asked, (REFUSED, &why), begun).await,
        }
    }
    let free: Vec<Command> =
        asked.commands.iter().filter(|command| !barred.contains_key(&command.name)).cloned().collect();
    if free.is_empty() || (asked.wishes.atomic && !barred.is_empty()) {
        return forbidden(pushing, rest, &asked, &barred, begun).await;
    }
    let (lanes, intake) = Intake::begin(pushing, view, &free, false).await;
    if lanes.len() < quorum(view.repository.seats) as usize {
        intake.leave(pushing);
        let why = format!("{} copies can take a push now, too few to agree: try again", lanes.len());
        return refused(pushing, rest, &asked, (UNAVAILABLE, &why), begun).await;
    }
    let settings = &pushing.settings;
    let rest = if asked.brings_objects() { rest } else { futures::stream::empty().boxed() };
    let bytes = match pour(rest, lanes, settings.stall, settings.largest).await {
        // Git's client sends a pack of nothing rather than no pack.
        Ok(0) if asked.brings_objects() => {
            intake.leave(pushing);
            pushing.metrics.ended(REFUSED, 0, begun.elapsed());
            let report = Report::unpack_failed(names(&asked), "eof before pack header was fully read");
            return Answer::whole(200, TYPE, report.encode(asked.wishes));
        }
        Ok(bytes) => bytes,
        Err(PourError::Broken(_)) => {
            intake.leave(pushing);
            pushing.metrics.ended(REFUSED, 0, begun.elapsed());
            return Answer::sentence(400, "the push broke off");
        }
        // Why nobody takes it, the calls say: objects that are not good are refused before their end.
        Err(PourError::Nobody) => 0,
        Err(error @ PourError::TooLarge(_)) => {
            intake.leave(pushing);
            pushing.metrics.ended(REFUSED, 0, begun.elapsed());
            let report = Report::unpack_failed(names(&asked), &error.to_string());
            return Answer::whole(200, TYPE, report.encode(asked.wishes));
        }
    };
    let inquiry = judge.map(|_| Inquiry { repository: view.repository.clone(), pusher: pusher.to_owned() });
    let (pushing, repository) = (Arc::clone(pushing), view.repository.clone());
    let task = Task { pushing, repository, asked, barred, inquiry, intake, bytes, begun };
    Answer { status: 200, content_type: TYPE, body: task.start() }
}

/// What forbids every push now.
pub(super) async fn in_the_way(pushing: &Pushing, view: &View) -> Option<String> {
    if let Some(why) = pushing.without_writes() {
        return Some(why.to_owned());
    }
    match pushes::standing(&pushing.database, view.repository.id).await {
        Ok(standing) => {
            let locked = standing.lock.map(|lock| line::locked(&lock));
            locked.or_else(|| view.too_few().inspect(|_| pushing.metrics.quorum_missed()))
        }
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "a push could not be routed");
            Some(AWAY.to_owned())
        }
    }
}

async fn forbidden(
    pushing: &Pushing,
    rest: ByteStream,
    asked: &Asked,
    barred: &BTreeMap<RefName, String>,
    begun: Instant,
) -> Answer {
    hear_out(rest, pushing.settings.largest).await;
    pushing.metrics.ended(REFUSED, 0, begun.elapsed());
    let why = |name| barred.get(name).cloned().unwrap_or_else(|| "atomic push failure".to_owned());
    let references = asked.commands.iter().map(|one| (one.name.clone(), Some(why(&one.name)))).collect();
    Answer::whole(200, TYPE, Report { unpack: None, references }.encode(asked.wishes))
}

/// A push whose bytes are here.
pub(super) struct Task {
    pub(super) pushing: Arc<Pushing>,
    pub(super) repository: Repository,
    pub(super) asked: Asked,
    pub(super) barred: BTreeMap<RefName, String>,
    /// What a judge is yet to be asked: all of it if it reads what is pushed, and where symbolic references lead.
    pub(super) inquiry: Option<Inquiry>,
    pub(super) intake: Intake,
    pub(super) bytes: u64,
    pub(super) begun: Instant,
}

/// Whose push of what a judge is to be asked about.
pub(super) struct Inquiry {
    repository: Repository,
    pusher: String,
}

impl Inquiry {
    /// Asks; one who reads what is pushed, with the objects of a copy that has them.
    pub(super) async fn ask(&self, pushing: &Pushing, asked: &Asked, gathered: &Gathered) -> Said {
        let Some(judge) = &pushing.judge else { return Said::But(BTreeMap::new()) };
        let (id, lasting) = (self.repository.id, judge.within + GRACE);
        let at = gathered.ready.first().filter(|_| judge.reads);
        let objects = at.map(|at| pushing.agents.pushed_objects(&at.place.end, id, &at.ingest, lasting));
        judge.ask(&self.repository, &self.pusher, asked, objects.as_ref()).await
    }
}

/// What the client is told, and how it is counted.
pub(super) struct Told {
    outcome: &'static str,
    pub(super) report: Report,
    /// For people.
    pub(super) words: Option<String>,
}

impl Task {
    /// Goes on under the router's own tasks; the client hears of it by this stream.
    fn start(self) -> ByteStream {
        let (to, from) = mpsc::channel::<Bytes>(4);
        let (pushing, wishes, alive_every) =
            (Arc::clone(&self.pushing), self.asked.wishes, self.pushing.settings.alive);
        let gone = CancellationToken::new();
        let work = async move {
            let told = {
                let mut work = std::pin::pin!(self.run(gone.clone()));
                loop {
                    tokio::select! {
                        biased;
                        told = &mut work => break told,
                        () = tokio::time::sleep(alive_every) => {
                            if let Some(packet) = alive(wishes) {
                                // A client that reads nothing now will read this later, or is gone.
                                let _ = to.try_send(packet);
                            }
                            if to.is_closed() {
                                gone.cancel();
                            }
                        }
                    }
                }
            };
            let said = told.words.as_deref().and_then(|text| words(text, wishes));
            for packet in said.into_iter().chain([told.report.encode(wishes)]) {
                if to.send(packet).await.is_err() {
                    tracing::info!(outcome = told.outcome, "the client of a push does not hear how it ended");
                    break;
                }
            }
        };
        pushing.tasks.spawn_once(work.in_current_span());
        let body = futures::stream::unfold(from, |mut from| async move {
            from.recv().await.map(|packet| (Ok(packet), from))
        });
        body.boxed()
    }

    pub(super) async fn run(self, gone: CancellationToken) -> Told {
        let Self { pushing, repository, asked, mut barred, inquiry, intake, bytes, begun } = self;
        let told = match intake.gather(&pushing, begun, &gone).await {
            Err(Unready::Rejected(why)) => pack_rejected(&asked, why),
            Err(Unready::Few(why)) => {
                pushing.metrics.quorum_missed();
                refuse(&asked, UNAVAILABLE, &why)
            }
            Err(Unready::Gone) => refuse(&asked, REFUSED, GONE),
            Ok(gathered) => {
                barred.extend(gathered.unfit.clone());
                let reads = pushing.judge.as_ref().is_some_and(|judge| judge.reads);
                let said = match &inquiry {
                    Some(inquiry) if reads => inquiry.ask(&pushing, &asked, &gathered).await,
                    _ => Said::But(BTreeMap::new()),
                };
                match said {
                    Said::But(refused) => {
                        barred.extend(refused);
                        place(&pushing, &repository, &asked, &barred, inquiry.as_ref(), gathered, &gone).await
                    }
                    Said::Away(why) => {
                        let_go(&pushing, repository.id, gathered.ready);
                        refuse(&asked, UNAVAILABLE, &why)
                    }
                    Said::No(why) => {
                        let_go(&pushing, repository.id, gathered.ready);
                        refuse(&asked, REFUSED, &why)
                    }
                }
            }
        };
        tracing::info!(
            outcome = told.outcome,
            bytes,
            duration_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX),
            "a push ended"
        );
        pushing.metrics.ended(told.outcome, bytes, begun.elapsed());
        told
    }
}

/// Reports a pack that the replicas rejected. `reason` is the error from `git index-pack`.
fn pack_rejected(request: &Asked, reason: String) -> Told {
    if request.shallow && reason.contains("did not receive expected object") {
        let hint =
            "the server lacks history behind this shallow clone; run `git fetch --unshallow` and push again";
        let words = Some(format!("{reason}\n{hint}"));
        return Told { words, ..refuse(request, REFUSED, "shallow update not allowed") };
    }
    Told { outcome: REFUSED, report: Report::unpack_failed(names(request), &reason), words: Some(reason) }
}

fn refuse(asked: &Asked, outcome: &'static str, why: &str) -> Told {
    Told { outcome, report: Report::refused(names(asked), why), words: None }
}

async fn place(
    pushing: &Arc<Pushing>,
    repository: &Repository,
    asked: &Asked,
    barred: &BTreeMap<RefName, String>,
    inquiry: Option<&Inquiry>,
    mut gathered: Gathered,
    gone: &CancellationToken,
) -> Told {
    let id = repository.id;
    let placed = line::open(pushing, id, asked, barred, inquiry, &mut gathered, gone).await;
    let told = match placed {
        Ok(Placed::Open(open, judged)) => {
            let (gathered, commands) = (&gathered, &judged.commands);
            let running = Running { pushing, repository: id, open: &open, gathered, commands };
            return tell(pushing, &repository.name, running.end().await, judged.refused);
        }
        Ok(Placed::Nothing(judged)) => {
            let outcome =
                if judged.refused.iter().any(|(_, why)| why.is_none()) { "committed" } else { REFUSED };
            Told { outcome, report: Report { unpack: None, references: judged.refused }, words: None }
        }
        Ok(Placed::Refused(why)) => refuse(asked, REFUSED, &why),
        Ok(Placed::Unavailable(why)) => refuse(asked, UNAVAILABLE, &why),
        Ok(Placed::Gone) => refuse(asked, REFUSED, GONE),
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "a push could not be opened");
            refuse(asked, UNAVAILABLE, AWAY)
        }
    };
    let_go(pushing, id, gathered.ready);
    told
}

/// The report of a push that was open.
fn tell(pushing: &Pushing, name: &str, ended: Ended, judged: Vec<(RefName, Option<String>)>) -> Told {
    let with = |why: &str| -> Vec<(RefName, Option<String>)> {
        judged
            .iter()
            .map(|(name, refused)| (name.clone(), refused.clone().or_else(|| Some(why.to_owned()))))
            .collect()
    };
    // Also where nobody knows yet: whoever looks what became of it must not be shown a copy that lacks it.
    if let Ended::Committed { lacking: true, .. } | Ended::Unknown { lacking: true, .. } = &ended
        && let Some(names) = pushing.names.get()
    {
        names.forget(name);
    }
    let (outcome, references, words) = match ended {
        Ended::Committed { behind, .. } => {
            if behind {
                pushing.nudge.evaluate(Some("replicas-match"));
            }
            ("committed", judged, None)
        }
        Ended::Aborted(why) => ("aborted", with(&why), None),
        Ended::Unknown { why, .. } => ("unknown", with("its outcome is not known"), Some(why)),
    };
    Told { outcome, report: Report { unpack: None, references }, words }
}
