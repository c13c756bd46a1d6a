//! Decides generated rounds, without a database.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use trued_goals::SqlEngine;
use trued_model::circuit_breaker::{self, CircuitBreaker};
use trued_model::id::{FindingId, RepositoryId};
use trued_planner::RepairSet;
use trued_planner::testing::{fleet, replica_finding, repository, under_replicated};
use trued_revisions::Definitions;

use super::*;
use crate::dispatch::oscillation::ChangeHistory;
use crate::dispatch::placement_rules::relational::JudgeState;
use crate::testing::at;

const REPOSITORIES: i64 = 6;
const SURPLUS_GOAL: &str = "fileservers-evacuate";

/// Odd repositories lack a replica, and even ones have one too many. Nothing stops their repairs.
fn snapshot() -> Snapshot {
    let definitions = Arc::new(Definitions::builtin(SqlEngine::Sqlite));
    let mut fleet = fleet(5, 5);
    for id in 1..=REPOSITORIES {
        let hosts: &[i64] = if id % 2 == 1 { &[1, 2] } else { &[1, 2, 3, 4] };
        fleet.repositories.insert(RepositoryId(id), repository(id, hosts));
        fleet.rule_results.insert(RepositoryId(id), Vec::new());
    }
    Snapshot {
        candidates: 0,
        now: at(1_000_000),
        seed: 1,
        repairs: RepairSet::clone(&definitions.repairs),
        definitions,
        fleet_in_flight: 100,
        fleet,
        running: Vec::new(),
        started: BTreeMap::new(),
        held_goals: BTreeSet::new(),
        breakers: Vec::new(),
        clock_allows_deletions: true,
        unheard: BTreeSet::new(),
        judge: JudgeState::default(),
        history: ChangeHistory::default(),
    }
}

fn surplus(id: i64, repository: i64) -> Finding {
    replica_finding(id, Step::Remove, repository, 4)
}

fn notification(id: i64, repository: i64) -> Finding {
    Finding { repair: Some("notify".to_owned()), ..under_replicated(id, repository) }
}

fn tripped(goal: &str) -> CircuitBreaker {
    CircuitBreaker {
        name: circuit_breaker::name_for_goal(goal),
        since: at(0),
        reason: "too many findings".to_owned(),
        clear_count: 0,
        clear_since: None,
        approved_at: None,
        tripped: true,
    }
}

fn outcome(snapshot: &Snapshot, finding: &Finding) -> Result<Assignment, Wait> {
    decide(snapshot, vec![finding.clone()]).remove(0).outcome
}

#[test]
fn first_check_that_stops_a_finding_gives_its_reason() {
    let finding = surplus(1, 2);
    let mut snapshot = snapshot();
    outcome(&snapshot, &finding).unwrap();

    Arc::make_mut(&mut snapshot.definitions).goals.remove(&finding.goal);
    let wait = |snapshot: &Snapshot| outcome(snapshot, &finding).unwrap_err();
    assert!(matches!(wait(&snapshot), Wait::Until(_, Deferral::Waiting { .. })));
    snapshot.fleet.relational_rules.insert("apart".to_owned());
    assert!(matches!(wait(&snapshot), Wait::Ruling(_)));
    snapshot.fleet_in_flight = 0;
    assert!(matches!(wait(&snapshot), Wait::AtLimit(Deferral::FleetAtLimit { .. })));
    snapshot.clock_allows_deletions = false;
    assert!(matches!(wait(&snapshot), Wait::Pending(Pending::Clock)));
    snapshot.breakers.push(tripped(&finding.goal));
    assert!(matches!(wait(&snapshot), Wait::Breaker(_)));
    snapshot.judge.has_new_rulings = true;
    assert!(matches!(wait(&snapshot), Wait::Pending(Pending::OtherStep)));
    snapshot.fleet.rule_results.clear();
    assert!(matches!(wait(&snapshot), Wait::Pending(Pending::RowRules)));
    snapshot.held_goals.insert(finding.goal.clone());
    assert!(matches!(wait(&snapshot), Wait::GoalHeld));
}

#[test]
fn blocked_finding_takes_no_slot() {
    let mut snapshot = Snapshot { fleet_in_flight: 1, ..snapshot() };
    snapshot.held_goals.insert(SURPLUS_GOAL.to_owned());
    snapshot.unheard.insert(FindingId(2));
    let urgent = |finding| Finding { priority: 900, ..finding };
    let findings = vec![urgent(surplus(1, 2)), urgent(notification(2, 3)), under_replicated(3, 1)];
    let decisions = decide(&snapshot, findings);
    let started = decisions.iter().filter(|decision| decision.outcome.is_ok());
    assert_eq!(started.map(|decision| decision.finding.id.0).collect::<Vec<_>>(), [3]);
}

#[test]
fn proposal_keeps_the_other_findings_of_its_repository_ready() {
    let mut snapshot = snapshot();
    snapshot.fleet.relational_rules.insert("apart".to_owned());
    let decisions = decide(&snapshot, vec![under_replicated(1, 1), under_replicated(2, 1)]);
    assert!(matches!(decisions[0].outcome, Err(Wait::Ruling(_))));
    assert!(matches!(decisions[1].outcome, Err(Wait::Pending(Pending::OtherStep))));
}

/// The conditions that can stop a finding.
const OBSTACLES: [fn(&mut Snapshot); 9] = [
    |snapshot| snapshot.held_goals.extend([SURPLUS_GOAL.to_owned()]),
    |snapshot| snapshot.breakers.push(tripped(&under_replicated(1, 1).goal)),
    |snapshot| snapshot.fleet.rule_results.retain(|id, _| id.0 > 2),
    |snapshot| snapshot.fleet.relational_rules.extend(["apart".to_owned()]),
    |snapshot| snapshot.judge.has_new_rulings = true,
    |snapshot| snapshot.judge.is_bypassed = true,
    |snapshot| snapshot.judge.ruled_repositories.extend([RepositoryId(4)]),
    |snapshot| snapshot.clock_allows_deletions = false,
    |snapshot| snapshot.fleet_in_flight = 2,
];

proptest! {
    #[test]
    #[ignore = "slow"]
    fn every_finding_starts_or_gets_exactly_one_reason(
        kinds in prop::collection::vec((0..4, 1..=REPOSITORIES), 0..30),
        obstacles in prop::sample::subsequence(OBSTACLES.to_vec(), 0..=OBSTACLES.len()),
        seed: u64,
    ) {
        let mut snapshot = Snapshot { seed, ..snapshot() };
        for obstacle in obstacles {
            obstacle(&mut snapshot);
        }
        let finding = |(id, (kind, repository))| match kind {
            0 => under_replicated(id, repository),
            1 => surplus(id, repository),
            2 => notification(id, repository),
            _ => replica_finding(id, Step::Verify, repository, 1),
        };
        let findings: Vec<_> = (1..).zip(kinds).map(finding).collect();
        snapshot.unheard = findings.iter().step_by(5).map(|finding| finding.id).collect();

        let decisions = decide(&snapshot, findings.clone());
        let mut decided: Vec<_> = decisions.iter().map(|one| one.finding.clone()).collect();
        decided.sort_by_key(|finding| finding.id);
        prop_assert_eq!(decided, findings);

        let mut busy = BTreeSet::new();
        for Decision { finding, outcome } in &decisions {
            let Ok(assignment) = outcome else { continue };
            let subject = (finding.subject.repository(), assignment.step.only_reports());
            prop_assert!(busy.insert(subject), "two attempts for one repository");
            prop_assert!(!snapshot.held_goals.contains(&finding.goal));
            prop_assert!(snapshot.clock_allows_deletions || !assignment.step.depends_on_clock());
            prop_assert!(!snapshot.unheard.contains(&finding.id));
        }
        prop_assert!(busy.len() <= snapshot.fleet_in_flight as usize);
    }
}
