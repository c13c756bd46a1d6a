//! Links an alarm to the pages that show its cause.

use super::layout::url_encode;
use trued_api_types::HealthCode;
use trued_model::humanize::truncate;

const MAX_MESSAGE_CHARS: usize = 300;

/// A part of a message, with a page if it is a name.
pub struct Segment {
    pub text: String,
    pub url: Option<String>,
}

/// The kind of object that the message of a health code names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Named {
    Fileservers,
    Goals,
    Others,
}

/// The list that shows more about a health code.
pub struct Place {
    pub url: &'static str,
    pub label: &'static str,
    pub named: Named,
}

pub fn place_of(code: &str) -> Option<Place> {
    use HealthCode as Code;
    let place = |url, label, named| Some(Place { url, label, named });
    let repositories = |url| place(url, "Show the repositories", Named::Others);
    match code.parse().ok()? {
        Code::NoReplica | Code::RepositoryUnavailable => {
            repositories("/repositories?which=unavailable")
        }
        Code::RepositoryReadOnly => repositories("/repositories?which=read-only"),
        Code::LastReplica | Code::RepositoryDegraded => {
            repositories("/repositories?which=under-replicated")
        }
        Code::FileserverDown
        | Code::FileserverEmpty
        | Code::DiskFailing
        | Code::KeysOutdated
        | Code::ControllerPartitioned => {
            place("/fileservers", "Show the fileservers", Named::Fileservers)
        }
        Code::DiskFull | Code::DiskNearlyFull | Code::HeadroomLow => {
            place("/fileservers?by=fill", "Show the disks", Named::Fileservers)
        }
        Code::RoutersDown | Code::ComponentDown | Code::ClockSkewed => {
            place("/fileservers#services", "Show the components", Named::Others)
        }
        Code::Saturated => place("/traffic", "Show the traffic", Named::Fileservers),
        Code::RequestsFailing => place("/traffic", "Show the traffic", Named::Others),
        Code::GoalBroken | Code::GoalsUnconfirmed | Code::HealingPaused => {
            place("/goals", "Show the goals", Named::Goals)
        }
        Code::BreakerOpen | Code::BacklogStalled | Code::BackupsBehind => {
            place("/backlog", "Show the backlog", Named::Goals)
        }
        _ => None,
    }
}

/// Links each of `names` in a message to `prefix` followed by the name.
pub fn link_names(message: &str, prefix: &str, names: &[&str]) -> Vec<Segment> {
    let is_in_name = |c: char| c.is_alphanumeric() || "-_./".contains(c);
    let message: Vec<_> = truncate(message, MAX_MESSAGE_CHARS).chars().collect();
    let runs = message.chunk_by(|a, b| is_in_name(*a) == is_in_name(*b));
    let segment = |run: &[char]| {
        let text = String::from_iter(run);
        let url = names.contains(&text.as_str()).then(|| format!("{prefix}{}", url_encode(&text)));
        Segment { text, url }
    };
    runs.map(segment).collect()
}
