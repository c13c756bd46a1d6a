//! Names the function of [`trued_admin`] that handles each operation.

use super::endpoint::Endpoint;
use trued_admin::access::{branch_rules, components, ssh_keys, tokens};
use trued_admin::content::{
    adopt, backups, compare, forks, imports, interrupted, lfs, lfs_store, mirrors, populate,
    purges, push_log, recovery, refs, removals, repositories, rewind,
};
use trued_admin::fleet::{drains, fileservers, labels, maintenance_leases};
use trued_admin::monitoring::status;
use trued_admin::reconciliation::{
    backlog, circuit_breakers, convergence, goal_tools, goals, plans, policy, revisions, undo, why,
    work,
};
use trued_admin::traffic::{routing, top, webhooks};
use trued_admin::{audit_log, exceptions, inventory, policy_recovery, restores};

/// Expands to an exhaustive `match` on each area's enum, so the compiler reports an operation that
/// is missing here.
macro_rules! dispatch {
    ($($area:ident { $($operation:ident => $handler:path,)+ })+) => {{
        let mut endpoints = Vec::new();
        $(for operation in trued_api_types::$area::ALL {
            endpoints.push(match operation {
                $(trued_api_types::$area::$operation => {
                    Endpoint::new::<trued_api_types::$operation, _, _>($handler)
                })+
            });
        })+
        endpoints
    }};
}

/// Returns every operation of the API with its handler.
#[expect(clippy::too_many_lines, reason = "a table with one line per operation")]
pub(crate) fn endpoints() -> Vec<Endpoint> {
    dispatch! {
        BackupOperation {
            StartRestore => restores::start,
            FollowRestore => restores::follow,
            FinishRestore => recovery::finish_restore,
            RestorePolicy => policy_recovery::restore,
            RequestBackup => backups::request,
            RestoreInPlace => rewind::request,
        }
        BranchRuleOperation {
            ListBranchRules => branch_rules::list,
            SetBranchRule => branch_rules::set,
            RemoveBranchRule => branch_rules::remove,
        }
        ComponentOperation {
            ListComponents => components::list,
            AddComponent => components::add,
            RevokeComponent => components::revoke,
            RotateKey => components::rotate,
        }
        ExceptionOperation {
            ListExceptions => exceptions::list,
            AddException => exceptions::add,
            EndException => exceptions::end,
        }
        DrainOperation {
            ListDrains => drains::list,
            EvacuateFileservers => drains::evacuate,
            MarkLost => drains::lost,
            AcceptEmpty => drains::accept_empty,
            TakeMaintenanceLease => maintenance_leases::request,
            ReleaseMaintenanceLeases => maintenance_leases::release,
        }
        FileserverOperation {
            ListFileservers => fileservers::list,
            AddFileserver => fileservers::add,
            GetFileserver => fileservers::show,
            SetIntent => fileservers::set_intent,
            SetUrl => fileservers::set_url,
            SetWeight => fileservers::set_weight,
            SetZone => fileservers::set_zone,
        }
        ForkOperation {
            ForkRepository => forks::create,
            ListForks => forks::list,
        }
        GoalOperation {
            ListGoals => goals::list,
            GetGoal => goals::show,
            CheckGoal => goals::check,
            EvaluateGoals => goals::evaluate,
            RunGoal => goals::run,
            UndoGoal => undo::undo,
        }
        HistoryOperation {
            ListAuditLog => audit_log::list,
            ListEvents => trued_admin::monitoring::events::list,
            ListFinishedAttempts => work::ended,
            ListRepositoryPushes => push_log::list,
            ListPushes => push_log::list_all,
            UndoPush => push_log::undo::one,
            UndoPushes => push_log::undo::many,
        }
        ImportOperation {
            ImportRepository => imports::import,
            ListInterruptedImports => interrupted::list,
            AbandonImport => interrupted::abandon,
            AdoptFork => interrupted::adopt,
            PopulateRepository => populate::populate,
            CompareRefs => compare::compare,
        }
        InventoryOperation {
            VerifyInventory => inventory::verify::online,
        }
        LabelOperation {
            LabelFileservers => labels::change_fileservers,
            LabelRepositories => labels::change_repositories,
        }
        LfsOperation {
            UploadLfsObject => lfs::upload,
            FindMissingLfsObjects => lfs::missing,
            GetLfsStore => lfs_store::show,
            SetLfsStore => lfs_store::set,
        }
        MirrorOperation {
            ListMirrors => mirrors::list,
            AddMirror => mirrors::add,
            GetMirror => mirrors::show,
            SetMirror => mirrors::set,
            SyncMirror => mirrors::sync,
            RemoveMirror => mirrors::remove,
        }
        GoalToolOperation {
            ExplainGoal => goal_tools::explain,
            ListEvaluations => goal_tools::history,
            ListViews => goal_tools::views,
            RunQuery => goal_tools::query,
        }
        PurgeOperation {
            PurgeUnreachable => purges::request,
            GetPurgeProgress => purges::progress,
            PurgeLfs => purges::purge_lfs,
        }
        RefOperation {
            SetHead => refs::set_head,
            UpdateRefs => refs::change,
        }
        RemovalOperation {
            RemoveRepository => removals::remove,
            UndeleteRepository => removals::undelete,
            RenameRepository => removals::rename,
            AdoptReplica => adopt::adopt,
        }
        RepositoryOperation {
            ListRepositories => repositories::list,
            GetRepository => repositories::show,
            ListLaggingReplicas => repositories::lagging,
            ScrubRepository => repositories::scrub,
            SetReplicationFactor => repositories::set_replication_factor,
        }
        RevisionOperation {
            PlanChange => plans::plan,
            ApplyRevision => revisions::apply,
            GetPolicy => policy::show,
            ListRevisions => revisions::list,
            GetRevision => revisions::show,
            GetConvergence => convergence::show,
        }
        RoutingOperation {
            ExplainRoute => routing::explain,
            IssueRouteOverride => routing::issue_override,
        }
        SshKeyOperation {
            ListSshKeys => ssh_keys::list,
            AddSshKey => ssh_keys::add,
            RemoveSshKey => ssh_keys::remove,
        }
        StatusOperation {
            GetStatus => status::read,
        }
        TokenOperation {
            ListTokens => tokens::list,
            CreateToken => tokens::create_and_deliver,
            RevokeToken => tokens::revoke,
        }
        TrafficOperation {
            GetTraffic => top::report,
        }
        WebhookOperation {
            UnsubscribeWebhook => webhooks::unsubscribe,
        }
        SubjectOperation {
            ExplainSubject => why::show,
        }
        WorkOperation {
            ListBacklog => backlog::list,
            ListBacklogIds => work::ids,
            GetFinding => work::show,
            RetryFindings => work::retry,
            CancelFindings => work::cancel,
            BumpFindings => work::bump,
            ListAttempts => work::attempts,
            ListRepairs => work::repairs,
            GetRepair => work::repair,
            ApproveBreakers => circuit_breakers::approve,
        }
    }
}
