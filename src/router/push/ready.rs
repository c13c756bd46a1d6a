//! Copies that take a push's objects, until enough of them are ready.
//!
//! What one copy alone refuses is that copy's trouble: it does not take part. What as many say as must agree is the
//! push's own fault, in git's words. Where too few are left because others lack what one has, those are to be compared.

use super::Pushing;
use super::fan::{Lane, lane};
use super::view::View;
use crate::database::inventory;
use crate::database::pushes::Place;
use crate::fleet::{CallError, Watch};
use crate::model::fleet::quorum;
use crate::model::id::{FileserverId, RepositoryId};
use crate::model::wire::RefusalCode;
use crate::model::wire::push::{Command, IngestRequest, Ready, RefName};
use crate::router::detector::Ended;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

/// How long one is waited for that this router believes offline, once enough have answered: a belief may be old.
const BRIEFLY: Duration = Duration::from_millis(100);

/// A copy that takes part.
#[derive(Debug, Clone)]
pub(super) struct Taker {
    /// Where.
    pub(super) place: Place,
    /// What its agent calls the push's objects.
    pub(super) ingest: String,
    /// The highest epoch of an earlier push that it has heard of.
    pub(super) pushed: i64,
}

type Told = (FileserverId, Result<Ready, CallError>);

/// Copies whose agents take a pack now. Dropped, their calls hang up.
pub(super) struct Intake {
    repository: RepositoryId,
    takers: BTreeMap<FileserverId, Taker>,
    calls: JoinSet<Told>,
    needed: usize,
    request: IngestRequest,
    invited: Vec<FileserverId>,
    read: usize,
}

/// What came of it.
pub(super) struct Gathered {
    /// Copies that have the objects.
    pub(super) ready: Vec<Taker>,
    /// Replicas that were offered the objects, whether or not they accepted them.
    pub(super) invited: Vec<FileserverId>,
    /// The request that the replicas received.
    request: IngestRequest,
    /// How many copies were read from until now, also where nobody could be asked.
    pub(super) read: usize,
    /// Commands that cannot stand, with git's words.
    pub(super) unfit: BTreeMap<RefName, String>,
}

/// Why nobody is asked to vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Unready {
    /// The objects are not good, in git's words.
    Rejected(String),
    /// Too few copies have them, in words for people.
    Few(String),
    /// The client went away.
    Gone,
}

impl Intake {
    /// Asks every copy to take a push's objects, and begins to send; what is poured into the lanes goes there. `as_is`:
    /// they are an import's, which is neither bounded nor judged.
    pub(super) async fn begin(
        pushing: &Arc<Pushing>,
        view: &View,
        commands: &[Command],
        as_is: bool,
    ) -> (Vec<Lane>, Self) {
        let repository = view.repository.id;
        let most_bytes = if as_is { 0 } else { i64::try_from(pushing.settings.largest).unwrap_or(0) };
        let ask = IngestRequest { commands: commands.to_vec(), most_bytes, as_is };
        let needed = quorum(view.repository.seats) as usize;
        let asked = view.takers.iter().map(|place| {
            let patience = if pushing.is_offline(place) { BRIEFLY } else { pushing.settings.patience };
            (patience, take(pushing, repository, place, &ask))
        });
        let (takers, silent) = those_in_time(asked.collect(), needed).await;
        for place in silent.into_iter().filter_map(|at| view.takers.get(at)) {
            pushing.tried(place, "late", Ended::Badly);
        }
        if takers.len() < needed {
            pushing.metrics.quorum_missed();
        }
        let (mut lanes, mut calls) = (Vec::new(), JoinSet::new());
        for taker in &takers {
            let (lane, stream, cut) = lane(taker.place.id);
            let watch = watching(pushing.settings.quiet, cut);
            let (pushing, taker) = (Arc::clone(pushing), taker.clone());
            lanes.push(lane);
            let sending = async move {
                let (to, id) = (&taker.place.end, repository);
                let sent = pushing.agents.send_pack(to, id, &taker.ingest, stream, &watch).await;
                match &sent {
                    // Not before: an agent that answers, and cannot run git, is not back.
                    Ok(_) => pushing.tried(&taker.place, "ready", Ended::Well),
                    // A client that breaks off looks like a fileserver that does.
                    Err(error) => pushing.tried(&taker.place, error.word(), Ended::Silent),
                }
                (taker.place.id, sent)
            };
            calls.spawn(sending.in_current_span());
        }
        let takers = takers.into_iter().map(|taker| (taker.place.id, taker)).collect();
        let invited = view.takers.iter().map(|place| place.id).collect();
        (lanes, Self { repository, takers, calls, needed, request: ask, invited, read: view.read })
    }

    /// Nothing comes of it: every copy forgets what it took.
    pub(super) fn leave(mut self, pushing: &Arc<Pushing>) {
        self.calls.abort_all();
        let_go(pushing, self.repository, self.takers.into_values().collect());
    }

    /// Waits until all have answered, or the client is gone; once enough have, the rest has as long again as all took so
    /// far.
    pub(super) async fn gather(
        mut self,
        pushing: &Arc<Pushing>,
        begun: Instant,
        gone: &CancellationToken,
    ) -> Result<Gathered, Unready> {
        let (mut readies, mut failed) = (Vec::new(), Vec::new());
        let mut until = None;
        loop {
            let next = async {
                match until {
                    Some(until) => {
                        tokio::time::timeout_at(until, self.calls.join_next()).await.ok().flatten()
                    }
                    None => self.calls.join_next().await,
                }
            };
            let next = tokio::select! {
                biased;
                next = next => next,
                () = gone.cancelled() => {
                    self.leave(pushing);
                    return Err(Unready::Gone);
                }
            };
            match next {
                Some(Ok((id, Ok(ready)))) => readies.push((id, ready)),
                Some(Ok((id, Err(error)))) => failed.push((id, error)),
                Some(Err(_)) => {}
                None => break,
            }
            if until.is_none() && readies.len() >= self.needed {
                until = Some(Instant::now() + begun.elapsed().max(pushing.settings.patience));
            }
        }
        self.calls.abort_all();
        let answered = |id| readies.iter().any(|one| one.0 == id) || failed.iter().any(|one| one.0 == id);
        for taker in self.takers.values().filter(|taker| !answered(taker.place.id)) {
            // It did answer at first: a disk that is slower than others is not away.
            pushing.tried(&taker.place, "late", Ended::Silent);
        }
        for (id, error) in &failed {
            let error = error as &dyn std::error::Error;
            tracing::info!(error, fileserver.id = %id, "a copy does not take part in a push");
        }
        let lacking = lacking(&readies, &failed, self.needed);
        readies.retain(|(id, _)| !lacking.contains(id));
        doubt(pushing, self.repository, lacking);
        let gathered = judge(&self.takers, readies, &failed, self.needed).map(|(ready, unfit)| Gathered {
            ready,
            invited: self.invited,
            request: self.request,
            read: self.read,
            unfit,
        });
        let used: Vec<FileserverId> = match &gathered {
            Ok(gathered) => gathered.ready.iter().map(|taker| taker.place.id).collect(),
            Err(_) => Vec::new(),
        };
        let unused = self.takers.into_values().filter(|taker| !used.contains(&taker.place.id));
        let_go(pushing, self.repository, unused.collect());
        gathered
    }
}

impl Gathered {
    /// Stages the objects on replicas that caught up after the upload began. Otherwise this push
    /// would leave them behind again at once. Each replica gets one try of at most `push.stall`.
    /// Returns whether there was any such replica.
    pub(super) async fn include_new_replicas(&mut self, pushing: &Arc<Pushing>, view: &View) -> bool {
        let (id, before) = (view.repository.id, self.invited.len());
        for place in &view.takers {
            if self.invited.contains(&place.id) {
                continue;
            }
            self.invited.push(place.id);
            self.read = view.read.max(self.invited.len());
            // A quorum has validated the pack already, and completing a thin pack has enlarged it.
            let request = IngestRequest { most_bytes: 0, as_is: true, ..self.request.clone() };
            let Some(taker) = take(pushing, id, place, &request).await else { continue };
            match tokio::time::timeout(pushing.settings.stall, self.forward_pack(pushing, id, &taker)).await {
                Ok(Ok(ready)) if ready.unfit.iter().all(|one| self.unfit.contains_key(&one.name)) => {
                    self.ready.push(taker);
                }
                result => {
                    tracing::info!(
                        ?result,
                        fileserver.name = place.end.name,
                        "replica cannot join a push in progress"
                    );
                    let_go(pushing, id, vec![taker]);
                }
            }
        }
        self.invited.len() > before
    }

    async fn forward_pack(
        &self,
        pushing: &Pushing,
        id: RepositoryId,
        to: &Taker,
    ) -> Result<Ready, CallError> {
        let from = self.ready.first().ok_or(CallError::Cancelled)?;
        let pack =
            pushing.agents.staged_pack(&from.place.end, id, &from.ingest, pushing.settings.call).await?;
        let watch = watching(pushing.settings.quiet, CancellationToken::new());
        pushing.agents.send_pack(&to.place.end, id, &to.ingest, pack, &watch).await
    }
}

/// A call that ends with its lane, or when its agent is silent for too long.
fn watching(quiet: Duration, cancel: CancellationToken) -> Watch {
    Watch { cancel, quiet, progress: watch::channel(None).0 }
}

/// Those that take it, and where in `asked` those are that did not answer. Once enough take it, each of the rest has its
/// patience: one that hangs holds no push up for longer.
async fn those_in_time<T>(
    asked: Vec<(Duration, impl Future<Output = Option<T>>)>,
    needed: usize,
) -> (Vec<T>, Vec<usize>) {
    let (mut awaited, mut calls) = (BTreeMap::new(), FuturesUnordered::new());
    for (at, (patience, call)) in asked.into_iter().enumerate() {
        awaited.insert(at, patience);
        calls.push(async move { (at, call.await) });
    }
    let (mut takers, mut enough): (_, Option<Instant>) = (Vec::new(), None);
    while let Some(patience) = awaited.values().max().copied() {
        let answer = match enough {
            Some(since) => tokio::time::timeout_at(since + patience, calls.next()).await.unwrap_or(None),
            None => calls.next().await,
        };
        let Some((at, answer)) = answer else { break };
        awaited.remove(&at);
        takers.extend(answer);
        if takers.len() >= needed {
            enough.get_or_insert_with(Instant::now);
        }
    }
    (takers, awaited.into_keys().collect())
}

async fn take(pushing: &Pushing, id: RepositoryId, place: &Place, ask: &IngestRequest) -> Option<Taker> {
    let call = pushing.agents.ingest(&place.end, id, ask, pushing.settings.call).await;
    match call {
        Ok(answer) => Some(Taker { place: place.clone(), ingest: answer.ingest, pushed: answer.pushed }),
        Err(error) => {
            let ended = if error.is_the_fileservers() { Ended::Badly } else { Ended::Silent };
            pushing.tried(place, error.word(), ended);
            let error = &error as &dyn std::error::Error;
            tracing::info!(error, fileserver.name = place.end.name, "a copy does not take a push");
            None
        }
    }
}

/// Tells agents that nothing more comes, while the push goes on: one that hangs is no reason to wait. One that cannot
/// be told forgets by itself.
pub(super) fn let_go(pushing: &Arc<Pushing>, id: RepositoryId, takers: Vec<Taker>) {
    if takers.is_empty() {
        return;
    }
    let told = Arc::clone(pushing);
    pushing.tasks.spawn_once(async move {
        let drops = takers.iter().map(|taker| {
            let pushing = &told;
            async move {
                let (to, within) = (&taker.place.end, pushing.settings.call);
                if let Err(error) = pushing.agents.drop_ingest(to, id, &taker.ingest, within).await {
                    let error = &error as &dyn std::error::Error;
                    tracing::debug!(error, "an agent was not told that a push is over");
                }
            }
        });
        join_all(drops).await;
    });
}

/// Copies that lack what another one has, where too few have it. Objects that are whole in one copy are good: the others
/// have lost what these build on, as after a snapshot was put back. Whoever misses a push that stands is found by that.
fn lacking(
    readies: &[(FileserverId, Ready)],
    failed: &[(FileserverId, CallError)],
    needed: usize,
) -> Vec<FileserverId> {
    let least = readies.iter().map(|(_, ready)| ready.unfit.len()).min();
    let (best, rest): (Vec<_>, Vec<_>) =
        readies.iter().partition(|(_, ready)| Some(ready.unfit.len()) == least);
    if best.is_empty() || best.len() >= needed {
        return Vec::new();
    }
    let rejected = failed.iter().filter(|(_, error)| rejection(error).is_some()).map(|(id, _)| *id);
    rest.into_iter().map(|(id, _)| *id).chain(rejected).collect()
}

/// Has copies verified, while the client is answered.
fn doubt(pushing: &Arc<Pushing>, id: RepositoryId, copies: Vec<FileserverId>) {
    if copies.is_empty() {
        return;
    }
    let told = Arc::clone(pushing);
    pushing.tasks.spawn_once(async move {
        for copy in copies {
            if let Err(error) = inventory::doubt(&told.database, id, copy).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, fileserver.id = %copy, "a copy that lacks objects is not verified yet");
            }
        }
        told.nudge.evaluate(Some("replicas-verified"));
    });
}

/// Those that say the same of every command are ready, if they are enough; the largest group is believed.
fn judge(
    takers: &BTreeMap<FileserverId, Taker>,
    readies: Vec<(FileserverId, Ready)>,
    failed: &[(FileserverId, CallError)],
    needed: usize,
) -> Result<(Vec<Taker>, BTreeMap<RefName, String>), Unready> {
    let have = readies.len();
    let mut groups: BTreeMap<Vec<RefName>, Vec<(FileserverId, Ready)>> = BTreeMap::new();
    for (id, ready) in readies {
        let mut names: Vec<RefName> = ready.unfit.iter().map(|unfit| unfit.name.clone()).collect();
        names.sort();
        groups.entry(names).or_default().push((id, ready));
    }
    let largest = groups.into_values().max_by_key(Vec::len).unwrap_or_default();
    if largest.len() >= needed {
        let ready = largest.iter().filter_map(|(id, _)| takers.get(id).cloned()).collect();
        let unfit = largest.into_iter().next().map(|(_, ready)| ready.unfit).unwrap_or_default();
        let unfit = unfit.into_iter().map(|unfit| (unfit.name, unfit.why)).collect();
        return Ok((ready, unfit));
    }
    let rejected = failed.iter().filter_map(|(_, error)| rejection(error)).collect::<Vec<_>>();
    match rejected.first() {
        Some(words) if rejected.len() >= needed || have == 0 => Err(Unready::Rejected((*words).to_owned())),
        _ => Err(Unready::Few(format!("{have} copies took the objects, {needed} must: try again"))),
    }
}

/// What an agent says of objects that are not good.
fn rejection(error: &CallError) -> Option<&str> {
    match error {
        CallError::Refused(refusal) if refusal.code == RefusalCode::Rejected => Some(&refusal.message),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::fleet::{Health, Intent, ReplicaState};
    use crate::model::grant::End;
    use crate::model::id::RackId;
    use crate::model::wire::Refusal;
    use crate::model::wire::push::Unfit;

    fn takers() -> BTreeMap<FileserverId, Taker> {
        let taker = |id: i64| {
            let place = Place {
                id: FileserverId(id),
                end: End { name: format!("fs-{id}"), url: String::new() },
                rack: RackId(id),
                state: ReplicaState::Live,
                in_sync: true,
                intent: Intent::Serve,
                health: Health::Online,
                counts: true,
                empty: false,
            };
            (place.id, Taker { place, ingest: "i".to_owned(), pushed: 0 })
        };
        (1..=3).map(taker).collect()
    }

    fn ready(id: i64, unfit: &[&str]) -> (FileserverId, Ready) {
        let unfit = unfit.iter().map(|name| Unfit {
            name: RefName(name.as_bytes().to_vec()),
            why: "missing necessary objects".to_owned(),
        });
        (FileserverId(id), Ready { bytes: 1, objects: 1, unfit: unfit.collect() })
    }

    fn rejected(id: i64) -> (FileserverId, CallError) {
        (FileserverId(id), Refusal::new(RefusalCode::Rejected, "index-pack abnormal exit").into())
    }

    #[tokio::test]
    async fn one_that_hangs_is_waited_for_a_moment_once_enough_answered() {
        let patience = Duration::from_millis(50);
        let answer = async |hangs: bool, said: Option<u64>| {
            if hangs { std::future::pending().await } else { said }
        };
        let asked = [(false, Some(1)), (true, Some(2)), (false, Some(3))];
        let ask = |(hangs, said)| (patience, answer(hangs, said));
        let (mut takers, late) = those_in_time(Vec::from(asked.map(ask)), 2).await;
        takers.sort_unstable();
        assert_eq!((takers, late), (vec![1, 3], vec![1]));
        let few = [(false, Some(1)), (false, None)].map(ask);
        assert_eq!(those_in_time(Vec::from(few), 2).await, (vec![1], vec![]));
    }

    #[test]
    fn a_copy_that_lacks_what_the_others_have_does_not_take_part() {
        let told = vec![ready(1, &[]), ready(2, &["refs/heads/a"]), ready(3, &[])];
        let (ready, unfit) = judge(&takers(), told, &[], 2).ok().unwrap();
        let ready: Vec<_> = ready.iter().map(|taker| taker.place.id.0).collect();
        assert_eq!((ready, unfit.len()), (vec![1, 3], 0));
    }

    #[test]
    fn where_too_few_have_what_one_has_the_others_are_to_be_verified() {
        let lost = vec![ready(1, &["refs/heads/a"]), ready(2, &[])];
        assert_eq!(lacking(&lost, &[rejected(3)], 2), [FileserverId(1), FileserverId(3)]);
        assert_eq!(lacking(&[ready(1, &["refs/heads/a"]), ready(2, &[]), ready(3, &[])], &[], 2), []);
        let all = [ready(1, &["refs/heads/a"]), ready(2, &["refs/heads/a"])];
        assert_eq!(lacking(&all, &[rejected(3)], 2), [], "it is the push's own fault");
        assert_eq!(lacking(&[], &[rejected(1), rejected(2), rejected(3)], 2), []);
    }

    #[test]
    fn what_all_say_of_a_command_is_so() {
        let told =
            vec![ready(1, &["refs/heads/a"]), ready(2, &["refs/heads/a"]), ready(3, &["refs/heads/a"])];
        let (ready, unfit) = judge(&takers(), told, &[], 2).ok().unwrap();
        assert_eq!((ready.len(), unfit.len()), (3, 1));
    }

    #[test]
    fn objects_that_a_quorum_rejects_are_bad_and_what_one_rejects_is_its_own_trouble() {
        let one = judge(&takers(), vec![ready(2, &[]), ready(3, &[])], &[rejected(1)], 2);
        assert_eq!(one.ok().unwrap().0.len(), 2);
        let two = judge(&takers(), vec![ready(3, &[])], &[rejected(1), rejected(2)], 2);
        assert_eq!(two.err(), Some(Unready::Rejected("index-pack abnormal exit".to_owned())));
        let few = judge(&takers(), vec![ready(3, &[])], &[rejected(1)], 2);
        assert!(matches!(few.err(), Some(Unready::Few(_))));
    }
}
