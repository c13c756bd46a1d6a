//! Every route below `/api/v1`: what it is called by, who may, what it does.

use super::routes::Routes;
use super::{
    adoptions, backlog, brakes, compare, drains, fileservers, goals, imports, limits, mutes, parts, past,
    populating, references, removals, repositories, status, steering, stops, tokens, trial, why, work,
};
use crate::model::operator::OperatorRole::{Admin, Operator, Viewer};

/// All of them.
#[must_use]
pub fn routes() -> Routes {
    parts_and_tokens(repositories(fleet(goals(work(Routes::default())))))
}

fn work(routes: Routes) -> Routes {
    routes
        .get("/status", Viewer, "The fleet at a glance", status::show)
        .post("/health/{name}/mute", Operator, "Mutes a code or an unmet goal until a time", mutes::mute)
        .post("/health/{name}/unmute", Operator, "Ends such a mute", mutes::unmute)
        .get("/why", Viewer, "Why a repository, a copy or a fileserver is as it is", why::show)
        .get("/backlog", Viewer, "Open findings that need a repair", backlog::list)
        .get("/backlog/ids", Viewer, "The numbers of the findings that a filter matches", work::ids)
        .post(
            "/backlog/retry",
            Operator,
            "Begins chosen findings anew that are stuck or back off",
            work::retry,
        )
        .post("/backlog/cancel", Operator, "Ends the attempts of chosen findings", work::cancel)
        .post("/backlog/bump", Operator, "Gives chosen findings another priority", work::bump)
        .get("/backlog/{id}", Viewer, "One finding with its story", work::show)
        .get("/attempts", Viewer, "What is queued and running", work::attempts)
        .get("/attempts/ended", Viewer, "Attempts that ended, latest first", work::ended)
        .post("/attempts/{id}/cancel", Operator, "Ends an attempt", work::cancel_attempt)
        .get("/repairs", Viewer, "Repairs with the limits that hold", work::repairs)
        .get("/repairs/{name}", Viewer, "One repair with the limits that hold", work::repair)
        .get("/limits", Viewer, "Every limit: what holds, who owns it, what it may be", limits::list)
        .put(
            "/limits/{name}",
            Operator,
            "Sets a limit at run time, or gives it back to its file",
            limits::set,
        )
        .post("/brakes/approve", Operator, "Releases brakes until their cause is gone", brakes::approve)
}

fn goals(routes: Routes) -> Routes {
    routes
        .get("/goals", Viewer, "Goals and how they stand", goals::list)
        .post("/goals/check", Viewer, "Checks a goal file's text", goals::check)
        .post("/goals/evaluate", Operator, "Has goals evaluated at once", goals::evaluate)
        // Checking a text prepares it; trying one runs whatever it asks for.
        .post("/goals/diff", Operator, "An edited goal file against what runs; changes nothing", trial::diff)
        .get("/goals/{name}", Viewer, "One goal with its query", goals::show)
        .get("/goals/{name}/run", Viewer, "What a goal returns now", goals::run)
        .get("/goals/{name}/explain", Viewer, "The engine's plan of a goal's query", trial::explain)
        .get("/goals/{name}/history", Viewer, "Evaluations of a goal, latest first", trial::history)
        .post("/goals/{name}/pause", Operator, "Holds a goal's repairs until a time", steering::pause)
        .post("/goals/{name}/resume", Operator, "Ends a goal's pause", steering::resume)
        .put("/goals/{name}/settings", Operator, "Sets values over a goal's file", steering::set)
}

fn fleet(routes: Routes) -> Routes {
    routes
        .get("/fileservers", Viewer, "All fileservers", fileservers::list)
        .post("/fileservers", Admin, "Adds a fileserver", fileservers::add)
        .get("/fileservers/{name}", Viewer, "One fileserver", fileservers::show)
        .put(
            "/fileservers/{name}/intent",
            Operator,
            "What is wanted of a fileserver",
            fileservers::set_intent,
        )
        .put("/fileservers/{name}/url", Admin, "Where a fileserver's agent is asked", fileservers::set_url)
        .post("/fileservers/{name}/lost", Operator, "Says that a fileserver will never return", drains::lost)
        .post(
            "/fileservers/{name}/accept-empty",
            Operator,
            "Says that an empty root is right",
            drains::accept_empty,
        )
        .get("/drains", Viewer, "How far emptying fileservers is, and what is in the way", drains::list)
        .post("/drains", Operator, "Empties fileservers, all or none", drains::begin)
        .post("/stops", Operator, "Whether fileservers may be stopped; a yes is kept", stops::ask)
        .post("/stops/release", Operator, "Gives the right to stop fileservers back", stops::release)
}

fn repositories(routes: Routes) -> Routes {
    routes
        .get("/repositories", Viewer, "Repositories by name", repositories::list)
        .get("/repositories/{name}", Viewer, "One repository with its copies", repositories::show)
        .get(
            "/repositories/{name}/pushes",
            Viewer,
            "Its pushes, latest first, with how they ended",
            past::pushes,
        )
        .put("/repositories/{name}/wanted", Operator, "How many copies it wants", repositories::set_wanted)
        .put("/repositories/{name}/name", Operator, "Gives it another name", removals::rename)
        .put("/repositories/{name}/head", Operator, "Points HEAD at another branch", references::set_head)
        .post(
            "/repositories/{name}/references",
            Operator,
            "Changes references by their old values",
            references::change,
        )
        .stream(
            "/repositories/{name}/populate",
            Operator,
            "Populates an empty repository",
            populating::populate,
        )
        .stream(
            "/repositories/{name}/compare",
            Viewer,
            "Whether it holds just these references",
            compare::compare,
        )
        .post("/repositories/{name}/scrub", Operator, "Scrubs all replicas now", repositories::scrub)
        .post("/repositories/{name}/remove", Operator, "Removes it; it can be brought back", removals::remove)
        .post("/repositories/{name}/undelete", Operator, "Brings a removed one back", removals::undelete)
        .post("/repositories/{name}/adopt", Operator, "Makes what one copy has definitive", adoptions::adopt)
        .post("/imports", Operator, "Plans an import: fileservers and grants", imports::plan)
        .post(
            "/imports/{id}/finish",
            Operator,
            "Makes the repository once a quorum of copies is there",
            imports::finish,
        )
        .post(
            "/imports/{id}/abandon",
            Operator,
            "Forgets an import that will not be finished",
            imports::abandon,
        )
}

fn parts_and_tokens(routes: Routes) -> Routes {
    routes
        .get("/parts", Viewer, "Who belongs to the fleet, with public keys", parts::list)
        .post("/parts", Admin, "Adds a controller, worker or router", parts::add)
        .post("/parts/{name}/withdraw", Admin, "Has nobody believe a part any more", parts::withdraw)
        .get("/audit", Viewer, "Who changed what, and why, latest first", past::changes)
        .get("/tokens", Admin, "Who may ask, without the tokens themselves", tokens::list)
        .post("/tokens", Admin, "Makes a token, and tells it this once", tokens::create)
        .post("/tokens/{name}/revoke", Admin, "Withdraws a token at once", tokens::revoke)
}
