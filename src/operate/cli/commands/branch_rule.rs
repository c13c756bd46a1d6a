//! `trued branch-rule`: protects branches and tags from force pushes, deletion and other users.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output;
use clap::{Args, Subcommand};
use trued_admin::AdminError;
use trued_api_types::{
    BranchRuleDefinition, BranchRuleDetails, BranchRuleList, BranchRuleQuery, ChangeResponse,
    ListBranchRules, RemoveBranchRule, RemoveBranchRuleRequest, SetBranchRule,
    SetBranchRuleRequest,
};
use trued_model::labels::Labels;

#[derive(Debug, Args)]
pub struct BranchRuleCommand {
    #[command(subcommand)]
    pub subcommand: BranchRuleSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum BranchRuleSubcommand {
    /// List branch rules.
    #[command(after_help = examples(&["trued branch-rule list team/site"]))]
    List {
        /// Only the rules that apply to this repository.
        #[arg(value_name = "NAME")]
        repository: Option<String>,
    },
    /// Create a branch rule, or replace the one with this name.
    ///
    /// By default, a rule forbids force pushes and deletion in all repositories. Every matching
    /// rule applies, starting with the next push. In patterns, `*` matches within one path
    /// component and `**` matches anything.
    #[command(after_help = examples(&[
        "trued branch-rule set main --branch main",
        "trued branch-rule set releases --label tier=prod --ref 'refs/tags/v*' --user release-bot",
    ]))]
    Set {
        /// Name of the rule, which a refused pusher sees.
        name: String,
        #[command(flatten)]
        rule: RuleArgs,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove a branch rule.
    #[command(after_help = examples(&["trued branch-rule remove releases --reason 'moved to CI'"]))]
    Remove {
        /// Name of the rule.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// What a rule protects, and how.
#[derive(Debug, Args)]
pub struct RuleArgs {
    /// Only repositories whose name matches. May be repeated.
    #[arg(long = "repo", value_name = "PATTERN")]
    pub repositories: Vec<String>,
    /// Only repositories with this label. May be repeated; all must match.
    #[arg(long = "label", value_name = "KEY[=VALUE]")]
    pub labels: Vec<String>,
    /// Branches to protect, by name or pattern, such as main. May be repeated.
    #[arg(long = "branch", value_name = "BRANCH", required_unless_present = "refs")]
    pub branches: Vec<String>,
    /// Refs to protect, by full name or pattern, such as refs/tags/v1. May be repeated.
    #[arg(long = "ref", value_name = "REF")]
    pub refs: Vec<String>,
    /// Only users with this name or pattern may change the refs. May be repeated.
    #[arg(long = "user", value_name = "USER")]
    pub users: Vec<String>,
    /// No client may change the refs.
    #[arg(long, conflicts_with_all = ["users", "allow_force_push", "allow_deletion"])]
    pub read_only: bool,
    /// Allow rewriting a branch and moving a tag.
    #[arg(long)]
    pub allow_force_push: bool,
    /// Allow deleting the refs.
    #[arg(long)]
    pub allow_deletion: bool,
}

impl RuleArgs {
    fn into_definition(self) -> Result<BranchRuleDefinition, AdminError> {
        if let Some(full) = self.branches.iter().find(|branch| branch.starts_with("refs/")) {
            return Err(AdminError::bad_request(format!("--branch {full} is a full ref name"))
                .hint("pass it with --ref"));
        }
        let mut labels = Labels::default();
        for label in &self.labels {
            let (key, value) = label.split_once('=').unwrap_or((label.as_str(), ""));
            if labels.0.insert(key.to_owned(), value.to_owned()).is_some() {
                let message = format!("label {key:?} is given more than once");
                return Err(AdminError::bad_request(message).hint("set one rule for each value"));
            }
        }
        let branches = self.branches.iter().map(|branch| format!("refs/heads/{branch}"));
        let limits_users = self.read_only || !self.users.is_empty();
        Ok(BranchRuleDefinition {
            repositories: self.repositories,
            labels,
            refs: branches.chain(self.refs).collect(),
            allow_force_push: self.allow_force_push,
            allow_deletion: self.allow_deletion,
            users: limits_users.then_some(self.users),
        })
    }
}

pub async fn run(global: &GlobalArgs, args: BranchRuleCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let changed: ChangeResponse = match args.subcommand {
        BranchRuleSubcommand::List { repository } => {
            let query = BranchRuleQuery { repository };
            let list = client.call_with(ListBranchRules, &query).await?;
            output::print_value(global.output, &list, || format_list(&list))?;
            return Ok(Exit::Done);
        }
        BranchRuleSubcommand::Set { name, rule, change: ChangeArgs { reason, dry_run } } => {
            let definition = rule.into_definition()?;
            let request = SetBranchRuleRequest { name, definition, reason, dry_run };
            client.call_with(SetBranchRule, &request).await?
        }
        BranchRuleSubcommand::Remove { name, change: ChangeArgs { reason, dry_run } } => {
            let request = RemoveBranchRuleRequest { name, reason, dry_run };
            client.call_with(RemoveBranchRule, &request).await?
        }
    };
    output::print_change(global.output, &changed)
}

fn format_list(list: &BranchRuleList) -> String {
    if list.rules.is_empty() {
        return "no branch rules".to_owned();
    }
    let header = ["NAME", "REPOSITORIES", "LABELS", "REFS", "USERS", "FORCE PUSH", "DELETION"];
    output::table(&header, list.rules.iter().map(format_row))
}

fn format_row(details: &BranchRuleDetails) -> Vec<String> {
    let rule = &details.definition;
    let join = |patterns: &[String], empty: &str| {
        if patterns.is_empty() { empty.to_owned() } else { patterns.join(",") }
    };
    let permission = |is_allowed: bool| if is_allowed { "allowed" } else { "forbidden" };
    vec![
        details.name.clone(),
        join(&rule.repositories, "**"),
        rule.labels.to_string(),
        rule.refs.join(","),
        rule.users.as_deref().map_or_else(|| "(all)".to_owned(), |users| join(users, "(nobody)")),
        permission(rule.allow_force_push).to_owned(),
        permission(rule.allow_deletion).to_owned(),
    ]
}
