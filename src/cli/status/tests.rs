//! What `status` prints, in which columns, and with which code it ends.

use super::*;
use crate::http::shapes::{Backlog, FileserverRow, HealthReport, PartRow, PausedGoal};
use crate::model::fleet::{Health, Intent};
use crate::model::grant::Role;

fn render(status: &Status, now: Millis) -> String {
    super::render(status, now, false, &|words| format!("trued {words}"))
}

fn status() -> Status {
    let goal = |name: &str, state, findings, error: Option<&str>| GoalRow {
        name: name.into(),
        state,
        findings,
        at_least: findings > 2,
        evaluated_at: Some(1_000),
        took_ms: Some(2),
        error: error.map(Into::into),
        file_error: None,
        no_version: false,
        paused: None,
    };
    let server = |name: &str, health, counts| FileserverRow {
        name: name.into(),
        rack: "rack-1".into(),
        intent: Intent::Serve,
        health,
        counts,
        replicas: 1_200,
        disk_used: 1,
        disk_free: 2,
    };
    Status {
        goals: vec![
            goal("racks-differ", GoalState::Met, 0, None),
            goal("replicas-match", GoalState::Unmet, 3, None),
            goal("replicas-suffice", GoalState::Unknown, 0, Some("timeout 30s")),
        ],
        backlog: Backlog { total: 3, waiting: 1, running: 2, oldest_seconds: Some(70), ..Backlog::default() },
        forecasts: vec![],
        fileservers: vec![server("fs-1", Health::Online, true), server("fs-2", Health::Offline, false)],
        parts: vec![],
        drains: vec![],
        brakes: vec![],
        pressure: None,
        health: HealthReport {
            level: "HEALTH_WARN".into(),
            codes: vec!["FILESERVER_SILENT".into()],
            details: vec![],
            muted: vec![],
        },
        notes: Vec::new(),
    }
}

#[test]
fn the_commands_to_copy_are_for_the_fleet_that_was_asked() {
    let text = super::render(&status(), 39_000, false, &|words| format!("trued --data /srv/x {words}"));
    for words in ["goal run replicas-match #", "backlog #", "goal show replicas-suffice #"] {
        assert!(text.contains(&format!(" trued --data /srv/x {words}")), "{text}");
    }
}

#[test]
fn the_glance_fits_eighty_columns() {
    let text = render(&status(), 39_000);
    assert!(text.lines().all(|line| line.chars().count() <= WIDTH));
    insta::assert_snapshot!(text, @r"
    HEALTH      HEALTH_WARN   evaluated 38s ago   FILESERVER_SILENT
    GOALS       1 met   1 unmet   1 UNKNOWN
    BACKLOG     3   oldest 1m10s   2 running   1 waiting
    FILESERVERS 1 online   1 offline
      replicas-suffice is unknown: timeout 30s
      replicas-match is unmet, at least 3 findings
      → trued goal run replicas-match # its findings
      → trued backlog # those to repair
      → trued health mute GOAL_UNMET:replicas-match --for 2h --reason TEXT
        no warning of it
      → trued goal show replicas-suffice # its error, whole
      fs-2 is offline, 1,200 copies, does not count
    ");
}

#[test]
fn the_glance_fits_a_screen_however_much_is_wrong_and_has_some_of_each_kind() {
    let mut bad = status();
    let (goal, away) = (bad.goals[1].clone(), bad.fileservers[1].clone());
    bad.goals.extend((0..20).map(|n| GoalRow { name: format!("goal-{n}"), ..goal.clone() }));
    bad.goals.push(GoalRow { file_error: Some("z.sql:7:12: no".into()), ..goal });
    bad.fileservers.extend((3..=40).map(|n| FileserverRow { name: format!("fs-{n}"), ..away.clone() }));
    bad.notes.push("a long note ".repeat(12));
    bad.backlog.stuck = 2;
    let text = render(&bad, 0);
    assert!(
        text.lines().count() <= HEIGHT && text.lines().all(|line| line.chars().count() <= WIDTH),
        "{text}"
    );
    for told in ["HEALTH", "z.sql:7:12", "fs-2 is offline", "NOTE", "STUCK", "→ trued status --all # "] {
        assert!(text.contains(told), "{told}: {text}");
    }
    let all = super::render(&bad, 0, true, &str::to_owned);
    assert!(all.contains("fs-40 is") && all.contains("goal-19 is") && !all.contains("--all"), "{all}");
}

#[test]
fn the_backlog_is_named_only_where_it_has_something() {
    let text = render(&Status { backlog: Backlog::default(), ..status() }, 39_000);
    assert!(text.contains("→ trued goal run replicas-match") && !text.contains("trued backlog"), "{text}");
}

#[test]
fn a_backlog_that_goes_says_how_fast_until_when_and_which_limit_binds() {
    let told = ForecastRow {
        goal: "replicas-match".into(),
        per_hour: 2_460,
        seconds: Some(4_980),
        least_seconds: Some(4_000),
        most_seconds: Some(6_600),
        binds: Some("per_fileserver on fs-07".into()),
    };
    let mut one = Status { forecasts: vec![told.clone()], ..status() };
    let text = render(&one, 39_000);
    assert!(text.lines().all(|line| line.chars().count() <= WIDTH) && text.lines().count() <= 24, "{text}");
    let lines: Vec<_> = text.lines().skip(2).take(6).collect();
    insta::assert_snapshot!(lines.join("\n"), @r"
    BACKLOG     3   oldest 1m10s   2 running   1 waiting
                done 41/min   empty in ~1h23m (1h06m to 1h50m)
    FILESERVERS 1 online   1 offline
      replicas-suffice is unknown: timeout 30s
      replicas-match is unmet, at least 3 findings, met in ~1h23m; per_fileserver on
        fs-07 binds
    ");
    let pause =
        PausedGoal { by: "ann".into(), reason: "x".into(), until: None, since: 0, holds_nothing: false };
    one.goals[1].paused = Some(pause);
    let text = render(&one, 39_000);
    assert!(
        !text.contains("met in") && !text.contains("empty in"),
        "a paused goal is not met by itself: {text}"
    );
    one.goals[1].paused = None;
    one.forecasts.push(ForecastRow { goal: "b".into(), per_hour: 0, seconds: None, ..told });
    assert!(render(&one, 0).contains("            done 41/min\n"), "of one goal nobody knows");
}

#[test]
fn the_controller_that_answers_is_named_where_there_are_several_parts_of_a_kind() {
    let part = |name: &str, role, seen_at: Option<Millis>| PartRow {
        name: name.into(),
        role,
        seen_at,
        silent: seen_at != Some(0),
        answers: name == "c-2",
    };
    let [controller, worker, router] =
        [("c-2", Role::Controller), ("w-1", Role::Worker), ("r-1", Role::Router)]
            .map(|(name, role)| part(name, role, Some(0)));
    let mut one = Status { parts: vec![controller, worker, router], ..status() };
    assert!(!render(&one, 0).contains("PARTS"), "one machine has one of each");
    one.parts.push(part("c-1", Role::Controller, Some(0)));
    let told = "\nPARTS       c-2 answers   2 controllers   1 worker   1 router\n";
    let text = render(&one, 0);
    assert!(text.contains(told) && !text.contains("silent"), "{text}");
    one.parts.extend([part("w-2", Role::Worker, Some(1_000)), part("r-2", Role::Router, None)]);
    let text = render(&one, 721_000);
    let told = "2 workers   2 routers\n  silent: worker w-2 for 12m00s, router r-2 since it was added\n";
    assert!(text.contains(told), "{text}");
}

#[test]
fn a_brake_is_shown_with_what_it_holds_and_saw() {
    let brake = BrakeRow {
        name: "goal:a".into(),
        reason: "120 unexplained findings".into(),
        since: 0,
        holds: true,
        approved: None,
        held: 120,
    };
    let long = BrakeRow { reason: format!("{}its end", "much ".repeat(20)), ..brake.clone() };
    let text = render(&Status { brakes: vec![brake.clone(), long], ..status() }, 0);
    assert!(text.contains("\nBRAKE       goal:a holds 120: 120 unexplained findings\n"), "{text}");
    assert!(text.contains("its end"), "{text}");
    let approved = BrakeRow { holds: false, approved: Some(1), ..brake };
    assert!(held(&approved).contains("released by a person"));
}

#[test]
fn a_slow_database_is_shown_by_its_brake_and_one_that_is_away_by_its_code() {
    let pressure = PressureRow { name: "sql".into(), pace: 12, round_trip_ms: Some(212), lag_ms: 0 };
    assert_eq!(slowed(&pressure), "sql holds dispatch and evaluation at 12 %: SQL answers in 212 ms");
    let code =
        |code: &str| HealthCode { code: code.into(), sentence: "it is so".into(), hint: "mend it".into() };
    let health = HealthReport {
        level: "HEALTH_ERR".into(),
        codes: vec!["SQL_AWAY".into()],
        details: vec![code("SQL_AWAY"), code("GOAL_BRAKED")],
        muted: vec![],
    };
    let away = Status { goals: vec![], backlog: Backlog::default(), health, ..status() };
    let text = render(&away, 0);
    assert!(text.contains("  SQL_AWAY: it is so\n  → mend it\n  → mend it\n"), "{text}");
    assert!(text.contains("GOALS       NOT KNOWN now   0 of 0 met when they last were\n"), "{text}");
    assert_eq!(exit(&away), Exit::Unknown);
}

#[test]
fn a_muted_code_is_told_with_the_time_that_is_left() {
    let mut one = status();
    one.health.muted.push(MutedCode {
        code: "REDIS_AWAY".into(),
        sentence: None,
        by: "ann".into(),
        reason: "it is moved".into(),
        until: 3_661_000,
        since: 1,
    });
    let text = render(&one, 1_000);
    assert!(text.contains("\nMUTED       REDIS_AWAY for 1h01m by ann: it is moved\n"), "{text}");
}

#[test]
fn a_pause_and_a_bad_file_stand_out_on_a_goal_that_is_met() {
    let mut one = status();
    one.goals.truncate(1);
    one.goals[0].file_error = Some("goals/racks-differ.sql:7:12: no such column: rack".into());
    one.goals[0].error = one.goals[0].file_error.clone();
    one.goals[0].paused = Some(PausedGoal {
        by: "local".into(),
        reason: "a rack moves".into(),
        until: Some(99_000),
        since: 1,
        holds_nothing: false,
    });
    let text = render(&one, 39_000);
    let lines: Vec<_> =
        text.lines().filter(|line| line.contains("GOALS") || line.starts_with("  ")).collect();
    insta::assert_snapshot!(lines.join("\n"), @"
    GOALS       1 met   0 unmet   1 paused   1 with a bad file
      racks-differ is met
        its file is not what runs: goals/racks-differ.sql:7:12: no such column: rack
        PAUSED for 1m00s by local: a rack moves
      → trued goal show racks-differ # its error, whole
      fs-2 is offline, 1,200 copies, does not count
    ");
}

#[test]
fn a_pause_that_has_no_repair_to_hold_is_not_told_as_one_that_holds() {
    let mut one = status();
    let pause = PausedGoal {
        by: "ann".into(),
        reason: "known".into(),
        until: Some(99_000),
        since: 1,
        holds_nothing: true,
    };
    one.goals.truncate(2);
    one.goals.iter_mut().for_each(|goal| goal.paused = Some(pause.clone()));
    let text = render(&one, 39_000);
    let told = "  replicas-match is unmet, at least 3 findings\n    no repair, so nothing is held; paused for 1m00s \
                by ann: known\n";
    assert!(text.contains(told) && !text.contains("PAUSED"), "{text}");
    assert!(text.contains("GOALS       1 met   1 unmet\n") && !text.contains("racks-differ"), "{text}");
}

#[test]
fn a_bad_file_of_a_goal_that_never_ran_is_not_told_as_an_edit() {
    let mut one = status();
    one.goals.truncate(1);
    one.goals[0].file_error = Some("goals/racks-differ.sql:7:12: no".into());
    one.goals[0].no_version = true;
    let text = render(&one, 39_000);
    assert!(text.contains("    its file does not check, and no version of it runs:\n"), "{text}");
    assert!(!text.contains("is not what runs"), "{text}");
    assert_eq!(exit(&one), Exit::Unknown, "its state is of another day");
}

#[test]
fn unknown_goes_before_open_findings() {
    let mut one = status();
    assert_eq!(exit(&one), Exit::Unknown);
    one.goals.pop();
    assert_eq!(exit(&one), Exit::Open);
    one.goals.pop();
    assert_eq!(exit(&one), Exit::Open);
    one.backlog = Backlog::default();
    assert_eq!(exit(&one), Exit::Done);
    one.health.codes = vec!["SQL_AWAY".into()];
    assert_eq!(exit(&one), Exit::Unknown, "nobody can have looked");
}

#[test]
fn the_json_has_the_promised_shape() {
    let json = serde_json::to_string(&status()).unwrap();
    insta::assert_snapshot!(json, @r#"{"goals":[{"name":"racks-differ","state":"met","findings":0,"at_least":false,"evaluated_at":1000,"took_ms":2,"error":null},{"name":"replicas-match","state":"unmet","findings":3,"at_least":true,"evaluated_at":1000,"took_ms":2,"error":null},{"name":"replicas-suffice","state":"unknown","findings":0,"at_least":false,"evaluated_at":1000,"took_ms":2,"error":"timeout 30s"}],"backlog":{"total":3,"waiting":1,"ready":0,"running":2,"held":0,"stuck":0,"oldest_seconds":70},"forecasts":[],"fileservers":[{"name":"fs-1","rack":"rack-1","intent":"serve","health":"online","counts":true,"replicas":1200,"disk_used":1,"disk_free":2},{"name":"fs-2","rack":"rack-1","intent":"serve","health":"offline","counts":false,"replicas":1200,"disk_used":1,"disk_free":2}],"parts":[],"drains":[],"brakes":[],"pressure":null,"health":{"level":"HEALTH_WARN","codes":["FILESERVER_SILENT"],"details":[]},"notes":[]}"#);
}
