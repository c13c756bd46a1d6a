//! Git over HTTP: an address is understood, a name looked up, a right asked for, and then it is a read or a push.
//!
//! The order is the same for every name, so that an answer tells nothing of what one may not read. At most so many
//! requests run at a time; more are told at once when to come again.

pub mod answers;
pub mod body;
mod lfs;
mod push;

use super::Settings;
use super::authorize::{Access, Authorizer, Credentials, Subject, Verdict};
use super::create::Creator;
use super::names::{Asked, Names, Service, SqlAway, What};
use super::push::{Pushed, Pushing};
use super::reads::{ReadError, Reads, Remainder};
use super::replay::{KEPT, Replay, Room};
use crate::body::Due;
use crate::clients::{self, Bounds};
use crate::database::routing::Route;
use crate::fleet::GitRead;
use crate::model::wire::read::ReadService;
use crate::shutdown::Shutdown;
use crate::telemetry::metrics::router::RouterMetrics;
use crate::tls::Certificate;
use answers::Kind;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, Method, header};
use axum::response::Response;
use body::Counted;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Connections at a time for each request that may run: most of them are idle, or wait for a refusal.
const CONNECTIONS: usize = 4;

/// What every request works with.
#[derive(Debug)]
pub struct Front {
    settings: Arc<Settings>,
    names: Arc<Names>,
    authorizer: Arc<Authorizer>,
    creator: Creator,
    reads: Arc<Reads>,
    pushing: Arc<Pushing>,
    metrics: Arc<RouterMetrics>,
    running: Arc<Semaphore>,
    room: Room,
}

/// Takes requests until it is stopped. With a certificate, clients speak TLS.
pub async fn serve(
    listener: TcpListener,
    certificate: Option<Arc<Certificate>>,
    front: Arc<Front>,
    tasks: Shutdown,
) {
    let connections = front.settings.requests * CONNECTIONS;
    let bounds = Bounds { connections, gone_after: front.settings.send_timeout };
    let routes = Router::new().fallback(handle).with_state(front);
    clients::serve(listener, certificate, bounds, routes, tasks).await;
}

/// A request that was let in.
struct Admitted {
    asked: Asked,
    route: Arc<Route>,
    /// Whose credentials they were.
    who: String,
    permit: OwnedSemaphorePermit,
}

/// Why a request is not let in.
enum Barred {
    /// This is its answer.
    Answer(Response),
    /// It may come again: nothing can be done with the repository now, in words for people.
    Now(String, OwnedSemaphorePermit),
}

impl From<Response> for Barred {
    fn from(answer: Response) -> Self {
        Self::Answer(answer)
    }
}

/// What a push is told while reads go on without SQL.
const READS_ALONE: &str = "the database is away: reads go on, pushes do not";

impl Front {
    /// A front that serves so many requests at a time as the settings say.
    #[must_use]
    pub fn new(
        settings: &Arc<Settings>,
        names: Arc<Names>,
        authorizer: Arc<Authorizer>,
        creator: Creator,
        reads: Arc<Reads>,
        pushing: Arc<Pushing>,
        metrics: Arc<RouterMetrics>,
    ) -> Arc<Self> {
        let running = Arc::new(Semaphore::new(settings.requests));
        let settings = Arc::clone(settings);
        Arc::new(Self {
            settings,
            names,
            authorizer,
            creator,
            reads,
            pushing,
            metrics,
            running,
            room: Room::default(),
        })
    }

    /// From an address to a repository and the right to it.
    async fn admit(&self, asked: Asked, access: Access, headers: &HeaderMap) -> Result<Admitted, Barred> {
        let Ok(permit) = Arc::clone(&self.running).try_acquire_owned() else {
            self.turned_away(access, "overloaded");
            return Err(answers::unavailable("as many requests run here as may", 5).into());
        };
        let found = self.names.find(&asked).await;
        let route = found.as_ref().ok().and_then(Option::as_ref);
        let subject = Subject {
            name: route.map_or(asked.bare(), |route| route.name.as_str()),
            id: route.map(|route| route.id.0),
        };
        let shown = match credentials(headers) {
            Ok(shown) => shown,
            Err(Unclear::Unreadable) => return Err(self.refused(access, answers::who_are_you()).into()),
            Err(Unclear::Twice) => {
                return Err(answers::bad_request("there are two authorizations in the request").into());
            }
        };
        let who = match self.authorizer.may(access, subject, shown.as_ref()).await {
            Verdict::Allowed(who) => who,
            Verdict::Hidden => return Err(self.refused(access, answers::not_found()).into()),
            // Git asks without a name first, each time: nothing has ended yet.
            Verdict::Unknown if shown.is_none() => return Err(answers::who_are_you().into()),
            Verdict::Unknown => return Err(self.refused(access, answers::who_are_you()).into()),
            Verdict::ReadOnly => {
                let answer = answers::forbidden("you may read this repository, and not push to it");
                return Err(self.refused(access, answer).into());
            }
            // Nobody is heard out before it is known who he is.
            Verdict::Away => {
                self.turned_away(access, "unavailable");
                return Err(answers::unavailable("nobody can say now whether you may", 5).into());
            }
        };
        match found {
            Ok(Some(route)) => Ok(Admitted { asked, route, who, permit }),
            Ok(None) if access == Access::Write && self.creator.may() => {
                self.first_push(asked, who, permit, headers).await
            }
            Ok(None) => Err(self.refused(access, answers::not_found()).into()),
            Err(SqlAway) => {
                Err(Barred::Now("where this repository is cannot be looked up now".to_owned(), permit))
            }
        }
    }

    /// A push to what is not there: its client is shown an empty repository, and what it sends then makes one.
    async fn first_push(
        &self,
        asked: Asked,
        who: String,
        permit: OwnedSemaphorePermit,
        headers: &HeaderMap,
    ) -> Result<Admitted, Barred> {
        if matches!(asked.what, What::Advertisement(_)) {
            if let Err(error) = Creator::check(asked.bare()) {
                return Err(answers::bad_request(&error.to_string()).into());
            }
            let nothing = crate::router::push::advertise_nothing(version(headers));
            return Err(push::response(nothing, permit).into());
        }
        if let Err(error) = self.creator.create(asked.bare(), &who).await {
            return Err(Barred::Now(error.to_string(), permit));
        }
        match self.names.find(&asked).await {
            Ok(Some(route)) => Ok(Admitted { asked, route, who, permit }),
            _ => Err(Barred::Now("the repository cannot be looked up now: try again".to_owned(), permit)),
        }
    }

    /// Counts what was not begun: a push among pushes, or nobody would see among many reads that none is taken.
    fn turned_away(&self, access: Access, outcome: &'static str) {
        match access {
            Access::Read => self.metrics.read(outcome),
            Access::Write => self.pushing.metrics.turned_away(outcome),
        }
    }

    fn refused(&self, access: Access, answer: Response) -> Response {
        self.turned_away(access, "refused");
        answer
    }

    fn git_read(&self, service: ReadService, headers: &HeaderMap, gzip: bool) -> GitRead {
        let (filters, hidden_refs) = (self.settings.filters.clone(), self.settings.hidden_refs.clone());
        GitRead { service, hidden_refs, protocol: protocol(headers), filters, gzip }
    }

    async fn advertise(&self, admitted: Admitted, headers: &HeaderMap) -> Response {
        let ask = self.git_read(ReadService::UploadPack, headers, false);
        self.serve(admitted, &ask, None, Kind::Advertisement).await
    }

    async fn fetch(&self, admitted: Admitted, service: ReadService, request: Request) -> Response {
        let (parts, body) = request.into_parts();
        let is = |name: HeaderName, known: &[&str]| {
            parts
                .headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .is_some_and(|one| known.contains(&one))
        };
        if !is(header::CONTENT_TYPE, &[service.request_type()]) {
            return answers::bad_request("this is not a request of git's");
        }
        let gzip = is(header::CONTENT_ENCODING, &["gzip", "x-gzip"]);
        if !gzip && parts.headers.contains_key(header::CONTENT_ENCODING) {
            return answers::unsupported("bodies may be packed with gzip only");
        }
        let replay = match Replay::take(body, &self.room, KEPT, Due::default()).await {
            Ok(replay) => replay,
            Err(why) => {
                self.metrics.read("abandoned");
                return answers::bad_request(&why.to_string());
            }
        };
        if replay.is_probe() {
            Counted::new(Arc::clone(&self.metrics), admitted.permit).end("served");
            return answers::git(Kind::Result(service), Body::empty());
        }
        let ask = self.git_read(service, &parts.headers, gzip);
        self.serve(admitted, &ask, Some(replay), Kind::Result(service)).await
    }

    async fn serve(&self, admitted: Admitted, ask: &GitRead, replay: Option<Replay>, kind: Kind) -> Response {
        let since = Instant::now();
        let Admitted { asked, route, permit, .. } = admitted;
        let counted = Counted::new(Arc::clone(&self.metrics), permit);
        match self.reads.begin(&asked, route, ask, replay).await {
            Ok(begun) => {
                self.metrics.first_byte(since.elapsed());
                if begun.tries > 1 && !matches!(begun.rest, Remainder::Failed(_)) {
                    self.metrics.saved();
                }
                answers::git(kind, body::of(begun, counted))
            }
            Err(ReadError::Wrong(why)) => {
                counted.end("refused");
                answers::bad_request(&why)
            }
            Err(error @ (ReadError::NoCopy | ReadError::Spent)) => {
                counted.end("unavailable");
                answers::unavailable(&error.to_string(), 5)
            }
        }
    }

    /// A push, or what is shown before one: authorised, and handed on.
    async fn push(&self, admitted: Admitted, request: Request) -> Response {
        let is_away = self.names.is_without_sql();
        let Admitted { asked, route, who, permit } = admitted;
        if matches!(asked.what, What::Advertisement(_)) {
            if is_away {
                self.turned_away(Access::Write, "unavailable");
                return answers::unavailable(READS_ALONE, 5);
            }
            let version = version(request.headers());
            let shown = crate::router::push::advertise(&self.pushing, route.id, version).await;
            return push::response(shown, permit);
        }
        let pushed = Pushed { repository: route.id, pusher: who };
        let pushed = if is_away { Err(READS_ALONE.to_owned()) } else { Ok(pushed) };
        push::receive(&self.pushing, pushed, request, permit, self.settings.gone_after).await
    }
}

/// Answers one request.
pub async fn handle(State(front): State<Arc<Front>>, request: Request) -> Response {
    if lfs::is_lfs_path(request.uri().path()) {
        return lfs::unsupported(request.into_body()).await;
    }
    let uri = request.uri();
    let Some(asked) = Asked::read(uri.path(), uri.query()) else {
        return front.refused(Access::Read, answers::not_found());
    };
    let headers = request.headers();
    if headers.contains_key(header::TRANSFER_ENCODING) && headers.contains_key(header::CONTENT_LENGTH) {
        return answers::bad_request("the length of the request is ambiguous");
    }
    let (service, method) = match asked.what {
        What::Advertisement(service) => (service, Method::GET),
        What::Request(service) => (service, Method::POST),
        What::Dumb => {
            return answers::forbidden("only git's smart HTTP is spoken here: git 1.6.6 of 2010 or newer");
        }
    };
    // axum removes the body from the response to a HEAD request.
    let requested = if request.method() == Method::HEAD { Method::GET } else { request.method().clone() };
    if requested != method {
        return answers::method_not_allowed(&method);
    }
    let access = if service == Service::ReceivePack { Access::Write } else { Access::Read };
    let what = asked.what;
    let admitted = match front.admit(asked, access, headers).await {
        Ok(admitted) => admitted,
        Err(Barred::Answer(answer)) => return answer,
        Err(Barred::Now(why, permit)) if what == What::Request(Service::ReceivePack) => {
            return push::receive(&front.pushing, Err(why), request, permit, front.settings.gone_after).await;
        }
        Err(Barred::Now(why, _)) => {
            front.turned_away(access, "unavailable");
            return answers::unavailable(&why, 5);
        }
    };
    // Access was checked against the current name, so the client may learn it. Git follows redirects only on its
    // first request; later requests to a former name are served in place.
    if matches!(what, What::Advertisement(_)) && admitted.asked.uses_former_name(&admitted.route) {
        return answers::renamed(request.uri(), &admitted.route.name);
    }
    match what {
        _ if access == Access::Write => front.push(admitted, request).await,
        What::Request(Service::UploadArchive) => {
            front.fetch(admitted, ReadService::UploadArchive, request).await
        }
        What::Request(_) => front.fetch(admitted, ReadService::UploadPack, request).await,
        What::Advertisement(_) | What::Dumb => front.advertise(admitted, request.headers()).await,
    }
}

/// Why nobody can tell what a client shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unclear {
    Unreadable,
    Twice,
}

/// What the client shows.
fn credentials(headers: &HeaderMap) -> Result<Option<Credentials>, Unclear> {
    let mut shown = headers.get_all(header::AUTHORIZATION).iter();
    match (shown.next(), shown.next()) {
        (None, _) => Ok(None),
        (Some(one), None) => {
            let read = one.to_str().ok().and_then(Credentials::read);
            read.map(Some).ok_or(Unclear::Unreadable)
        }
        (Some(_), Some(_)) => Err(Unclear::Twice),
    }
}

/// The same where something is pushed: 2 has no pushes, and asks for 0.
fn version(headers: &HeaderMap) -> u8 {
    u8::from(protocol(headers) == Some("version=1"))
}

/// The version that a client's `Git-Protocol` asks for: nothing else of that header goes on.
fn protocol(headers: &HeaderMap) -> Option<&'static str> {
    let value = headers.get("git-protocol")?.to_str().ok()?;
    let known = ["version=2", "version=1", "version=0"];
    known.into_iter().find(|version| value.split(':').any(|word| word == *version))
}
