//! Route table of `/api/v1`: the path, required role and summary of each route.

use super::handlers::{
    adopt, backlog, circuit_breakers, compare, components, debug_rules, drains, dry_run,
    fileservers, git_tokens, goals, history, imports, join_tokens, labels, lfs, limits,
    maintenance_leases, mirrors, mutes, overrides, populate, prunes, push_log, quotas, refs,
    removals, repositories, routing, ssh_keys, status, tokens, top, webhooks, why, work,
};
use super::routes::RouteTable;
use trued_model::operator::OperatorRole::{Admin, Operator, Viewer};

/// Returns all v1 routes.
#[must_use]
pub fn routes() -> RouteTable {
    let routes = add_fleet_routes(add_goal_routes(add_work_routes(RouteTable::default())));
    add_access_routes(add_policy_routes(add_purge_routes(add_repository_routes(
        add_mirror_routes(add_push_log_routes(routes)),
    ))))
}

fn add_purge_routes(routes: RouteTable) -> RouteTable {
    let path = "/repositories/{name}/purge-unreachable";
    routes
        .get(path, Viewer, "Get the progress of the last purge", prunes::progress)
        .post(path, Admin, "Permanently delete unreachable objects", prunes::request)
        .post("/repositories/{name}/purge-lfs", Admin, "Permanently delete LFS objects", lfs::purge)
}

fn add_work_routes(routes: RouteTable) -> RouteTable {
    routes
        .get("/status", Viewer, "Get the fleet status", status::show)
        .post(
            "/health/{name}/mute",
            Operator,
            "Mute a health code or unmet goal temporarily",
            mutes::mute,
        )
        .post(
            "/health/{name}/unmute",
            Operator,
            "Unmute a health code or unmet goal",
            mutes::unmute,
        )
        .get("/why", Viewer, "Explain the state of a repository, replica or fileserver", why::show)
        .get("/lagging-replicas", Viewer, "List out-of-sync replicas", repositories::lagging)
        .get("/top", Viewer, "List the heaviest repositories, users and addresses", top::show)
        .get("/backlog", Viewer, "List open findings that need a repair", backlog::list)
        .get("/backlog/ids", Viewer, "List the IDs of findings that match a filter", work::ids)
        .post(
            "/backlog/retry",
            Operator,
            "Retry selected findings that are stuck or backing off",
            work::retry,
        )
        .post("/backlog/cancel", Operator, "Cancel the attempts of selected findings", work::cancel)
        .post("/backlog/bump", Operator, "Change the priority of selected findings", work::bump)
        .get("/backlog/{id}", Viewer, "Get a finding with its history", work::show)
        .get("/attempts", Viewer, "List queued and running attempts", work::attempts)
        .get("/attempts/ended", Viewer, "List finished attempts, newest first", work::ended)
        .post("/attempts/{id}/cancel", Operator, "Cancel an attempt", work::cancel_attempt)
        .get("/repairs", Viewer, "List repairs with their effective limits", work::repairs)
        .get("/repairs/{name}", Viewer, "Get a repair with its effective limits", work::repair)
        .get("/limits", Viewer, "List limits with their values, sources and ranges", limits::list)
        .put(
            "/limits/{name}",
            Operator,
            "Set or remove a run-time override of a limit",
            limits::set,
        )
        .post(
            "/breakers/approve",
            Operator,
            "Release circuit breakers until their cause clears",
            circuit_breakers::approve,
        )
}

fn add_goal_routes(routes: RouteTable) -> RouteTable {
    routes
        .get("/goals", Viewer, "List goals and their states", goals::list)
        .post("/goals/check", Viewer, "Check a goal file", goals::check)
        .post("/goals/evaluate", Operator, "Evaluate goals immediately", goals::evaluate)
        // A check only prepares the query, but a diff runs arbitrary SQL and so needs the operator
        // role.
        .post(
            "/goals/diff",
            Operator,
            "Compare an edited goal with the running version; changes nothing",
            dry_run::diff,
        )
        .get("/goals/{name}", Viewer, "Get a goal with its query", goals::show)
        .get("/goals/{name}/run", Viewer, "List a goal's current violations", goals::run)
        .get("/goals/{name}/explain", Viewer, "Get the query plan of a goal", dry_run::explain)
        .get(
            "/goals/{name}/history",
            Viewer,
            "List a goal's evaluations, newest first",
            dry_run::history,
        )
        .post(
            "/goals/{name}/pause",
            Operator,
            "Pause a goal's repairs temporarily",
            overrides::pause,
        )
        .post("/goals/{name}/resume", Operator, "Resume a paused goal", overrides::resume)
        .put(
            "/goals/{name}/settings",
            Operator,
            "Set or unset overrides of a goal file",
            overrides::set,
        )
}

fn add_fleet_routes(routes: RouteTable) -> RouteTable {
    routes
        .get("/fileservers", Viewer, "List fileservers", fileservers::list)
        .post("/fileservers", Admin, "Add a fileserver", fileservers::add)
        .get("/fileservers/{name}", Viewer, "Get a fileserver", fileservers::show)
        .put(
            "/fileservers/{name}/intent",
            Operator,
            "Set a fileserver's intent",
            fileservers::set_intent,
        )
        .put(
            "/fileservers/{name}/url",
            Admin,
            "Set the URL of a fileserver's agent",
            fileservers::set_url,
        )
        .post(
            "/fileservers/{name}/lost",
            Operator,
            "Mark a fileserver as permanently lost",
            drains::lost,
        )
        .post(
            "/fileservers/{name}/accept-empty",
            Operator,
            "Confirm a disk replacement and rebuild its replicas",
            drains::accept_empty,
        )
        .get("/drains", Viewer, "List evacuations with progress and blockers", drains::list)
        .post("/drains", Operator, "Evacuate fileservers, all or none", drains::begin)
        .post(
            "/maintenance-leases",
            Operator,
            "Take a maintenance lease if the fileservers can be stopped safely",
            maintenance_leases::request,
        )
        .post(
            "/maintenance-leases/release",
            Operator,
            "Release maintenance leases",
            maintenance_leases::release,
        )
}

fn add_repository_routes(routes: RouteTable) -> RouteTable {
    routes
        .get("/repositories", Viewer, "List repositories by name", repositories::list)
        .get(
            "/repositories/{name}",
            Viewer,
            "Get a repository with its replicas",
            repositories::show,
        )
        .put(
            "/repositories/{name}/replication-factor",
            Operator,
            "Set a repository's replication factor",
            repositories::set_replication_factor,
        )
        // Git tokens and SSH keys grant access by name.
        .put("/repositories/{name}/name", Admin, "Rename a repository", removals::rename)
        .put("/repositories/{name}/head", Operator, "Point HEAD at another branch", refs::set_head)
        .post(
            "/repositories/{name}/refs",
            Operator,
            "Update refs by compare-and-swap",
            refs::change,
        )
        .stream(
            "/repositories/{name}/populate",
            Operator,
            "Populate an empty repository",
            populate::populate,
        )
        .stream(
            "/repositories/{name}/compare",
            Viewer,
            "Compare a repository with a ref list",
            compare::compare,
        )
        .post("/repositories/{name}/backup", Operator, "Back up now", repositories::back_up)
        .post("/repositories/{name}/scrub", Operator, "Scrub all replicas now", repositories::scrub)
        .post(
            "/repositories/{name}/remove",
            Operator,
            "Remove a repository; it can be restored",
            removals::remove,
        )
        .post(
            "/repositories/{name}/undelete",
            Operator,
            "Restore a removed repository; a new name requires admin",
            removals::undelete,
        )
        .post(
            "/repositories/{name}/adopt",
            Operator,
            "Make one replica authoritative",
            adopt::adopt,
        )
        .put("/repositories/{name}/lfs-objects", Operator, "Store a Git LFS object", lfs::upload)
        .post(
            "/repositories/{name}/lfs-objects/missing",
            Operator,
            "Select the Git LFS objects that are not stored",
            lfs::missing,
        )
        .post("/imports", Operator, "Plan an import and get its grants", imports::plan)
        .post(
            "/imports/{id}/finish",
            Operator,
            "Finish an import once a quorum of replicas exists",
            imports::finish,
        )
        .post("/imports/{id}/abandon", Operator, "Abandon an unfinished import", imports::abandon)
}

fn add_push_log_routes(routes: RouteTable) -> RouteTable {
    routes
        .get(
            "/repositories/{name}/pushes",
            Viewer,
            "List a repository's pushes, newest first",
            push_log::list,
        )
        .post("/repositories/{name}/undo", Operator, "Revert a push", push_log::undo)
        .get("/pushes", Viewer, "List the pushes to all repositories", push_log::list_all)
        .post("/pushes/undo", Operator, "Revert pushes to any repositories", push_log::undo_many)
}

fn add_mirror_routes(routes: RouteTable) -> RouteTable {
    routes
        .get("/mirrors", Viewer, "List mirrors with their lag", mirrors::list)
        .post("/mirrors", Admin, "Make a repository a mirror", mirrors::add)
        .get("/mirrors/{name}", Viewer, "Get a mirror with its lag", mirrors::show)
        .put("/mirrors/{name}", Admin, "Change a mirror or its credentials", mirrors::set)
        // A forge stores the token for this route, so the route needs the least role.
        .post("/mirrors/{name}/sync", Viewer, "Pull a mirror now", mirrors::sync)
        .post("/mirrors/{name}/remove", Admin, "Stop mirroring and accept pushes", mirrors::remove)
}

fn add_policy_routes(routes: RouteTable) -> RouteTable {
    routes
        .get("/quotas", Viewer, "List the default quotas and their overrides", quotas::list)
        .post("/quotas/set", Operator, "Override a quota temporarily", quotas::set)
        .post("/quotas/unset", Operator, "Remove a quota override", quotas::unset)
        .get("/routing/rules", Viewer, "Get the routing rules", routing::show)
        .put("/routing/rules", Operator, "Replace the routing rules", routing::set)
        .get("/routing/explain", Viewer, "Explain the routing of a repository", routing::explain)
        .post("/routing/overrides", Operator, "Issue a routing override", routing::issue_override)
        .get("/debug-rules", Viewer, "List debug rules", debug_rules::list)
        .post("/debug-rules/add", Admin, "Log, delay or fail some reads", debug_rules::add)
        .post("/debug-rules/remove", Admin, "Remove a debug rule", debug_rules::remove)
        .post(
            "/labels/fileservers",
            Operator,
            "Set or remove labels of fileservers, all or none",
            labels::fileservers,
        )
        .post(
            "/labels/repositories",
            Operator,
            "Set or remove labels of repositories, all or none",
            labels::repositories,
        )
        .put(
            "/fileservers/{name}/weight",
            Operator,
            "Set a fileserver's placement weight",
            fileservers::set_weight,
        )
        .get(
            "/default-replication-factor",
            Viewer,
            "Get the replication factor of new repositories",
            repositories::default_replication_factor,
        )
        .put(
            "/default-replication-factor",
            Operator,
            "Set the replication factor of new repositories",
            repositories::set_default_replication_factor,
        )
}

fn add_access_routes(routes: RouteTable) -> RouteTable {
    routes
        .get("/components", Viewer, "List components with their public keys", components::list)
        .post("/components", Admin, "Add a controller, worker or router", components::add)
        .post("/components/{name}/revoke", Admin, "Revoke a component", components::revoke)
        .post("/components/{name}/rotate", Admin, "Rotate a component's key", components::rotate)
        .get("/audit", Viewer, "List the audit log, newest first", history::changes)
        .get("/tokens", Admin, "List tokens, without their secrets", tokens::list)
        .post("/tokens", Admin, "Create a token; the secret is returned only once", tokens::create)
        .post("/tokens/{name}/revoke", Admin, "Revoke a token immediately", tokens::revoke)
        .get("/join-tokens", Admin, "List join tokens, without their secrets", join_tokens::list)
        .post(
            "/join-tokens",
            Admin,
            "Create a join token; the secret is returned only once",
            join_tokens::create,
        )
        .post("/join-tokens/{name}/revoke", Admin, "Revoke a join token", join_tokens::revoke)
        .get("/git-tokens", Admin, "List Git tokens, without their secrets", git_tokens::list)
        .post(
            "/git-tokens",
            Admin,
            "Create a Git token; the secret is returned only once",
            git_tokens::create,
        )
        .post("/git-tokens/{name}/revoke", Admin, "Revoke a Git token", git_tokens::revoke)
        .get("/ssh-keys", Admin, "List the SSH keys of Git clients", ssh_keys::list)
        .post("/ssh-keys", Admin, "Add an SSH key", ssh_keys::add)
        .post("/ssh-keys/remove", Admin, "Remove an SSH key", ssh_keys::remove)
        .post("/webhooks/unsubscribe", Admin, "Discard push events", webhooks::unsubscribe)
}
