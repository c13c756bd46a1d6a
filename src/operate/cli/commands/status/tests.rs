//! Tests for the output, layout and exit code of `trued status`.

use super::*;
use trued_api_types::{
    BacklogSummary, CapacitySummary, FileserverSummary, GoalPause, HealthReport, TrafficSummary,
};
use trued_db::report::rows::{RepositoryCounts, RepositoryGroup};
use trued_model::exception::{Effect, Exception};
use trued_model::fleet::{Health, Intent};
use trued_model::goal::Severity;
use trued_model::grant::Role;
use trued_model::labels::Labels;

fn render(status: &FleetStatus, now: Timestamp) -> String {
    super::render(status, now, Extent::OneScreen, &|arguments| format!("trued {arguments}"))
}

fn status() -> FleetStatus {
    let goal = |name: &str, state, findings, error: Option<&str>| GoalSummary {
        group: trued_api_types::GoalGroup::Own,
        no_subjects: false,
        warns: true,
        slowed_to_ms: None,
        name: name.into(),
        state,
        findings,
        is_lower_bound: findings > 2,
        evaluated_at: Some(Timestamp::from_secs(1)),
        duration_ms: Some(Millis(2)),
        error: error.map(Into::into),
        severity: None,
        paused: None,
    };
    let server = |name: &str, health, counts| FileserverSummary {
        name: name.into(),
        rack: "rack-1".into(),
        zone: None,
        intent: Intent::Serve,
        health,
        counts_for_replication: counts,
        replicas: 1_200,
        disk_used: ByteSize::new(1),
        disk_free: ByteSize::new(2),
        inode_percent: None,
        weight: 100,
        labels: Labels::default(),
        maintenance: None,
        first_scan_percent: None,
    };
    FleetStatus {
        fleet_id: String::new(),
        revision_is_new: false,
        roles: vec![
            RoleCount { role: Role::Router, up: 1, down: vec![], maintenance: vec![] },
            RoleCount { role: Role::Agent, up: 1, down: vec!["fs-2".into()], maintenance: vec![] },
        ],
        repositories: Some(RepositoryCounts {
            counted_at: Timestamp::from_secs(39),
            healthy: 5,
            degraded: RepositoryGroup { count: 1_200, examples: vec![] },
            ..RepositoryCounts::default()
        }),
        capacity: CapacitySummary {
            total: ByteSize::new(100),
            used: ByteSize::new(25),
            free: ByteSize::new(65),
            max_utilization: 25,
            inodes_are_scarcer: false,
        },
        traffic: TrafficSummary {
            period_ms: Millis(120_000),
            requests: 400,
            bytes: ByteSize::new(600),
            cache_hits: 100,
            shed: 0,
            pushes: 8,
        },
        revision: 0,
        goals: vec![
            goal("racks-differ", GoalState::Met, 0, None),
            goal("replicas-match", GoalState::Unmet, 3, None),
            goal("replicas-suffice", GoalState::Unknown, 0, Some("timeout 30s")),
        ],
        backlog: BacklogSummary {
            total: 3,
            waiting: 1,
            running: 2,
            oldest_seconds: Some(70),
            ..BacklogSummary::default()
        },
        forecasts: vec![],
        fileservers: vec![
            server("fs-1", Health::Online, true),
            server("fs-2", Health::Offline, false),
        ],
        components: vec![],
        drains: vec![],
        breakers: vec![],
        backpressure: None,
        health: HealthReport {
            level: HealthLevel::Warning,
            codes: vec!["FILESERVER_DOWN".into()],
            details: vec![],
            muted: vec![],
        },
        exceptions: vec![],
        refused_owners: Vec::new(),
        notes: Vec::new(),
    }
}

#[test]
fn suggested_commands_include_data_directory() {
    let text =
        super::render(&status(), Timestamp::from_secs(39), Extent::OneScreen, &|arguments| {
            format!("trued --data /srv/x {arguments}")
        });
    for arguments in
        ["goal evaluate --dry-run replicas-match #", "backlog #", "goal show replicas-suffice #"]
    {
        assert!(text.contains(&format!(" trued --data /srv/x {arguments}")), "{text}");
    }
}

#[test]
fn long_capacity_line_is_not_truncated() {
    let mut status = status();
    status.capacity = CapacitySummary {
        total: ByteSize::gib(400),
        used: ByteSize::gib(100),
        free: ByteSize::gib(260),
        max_utilization: 91,
        inodes_are_scarcer: true,
    };
    let text = render(&status, Timestamp::from_secs(39));
    assert!(text.contains("fullest 91 % of inodes\n"), "{text}");
}

#[test]
fn output_fits_eighty_columns() {
    let text = render(&status(), Timestamp::from_secs(39));
    assert!(text.lines().all(|line| line.chars().count() <= WIDTH));
    insta::assert_snapshot!(text, @r"
    HEALTH      HEALTH_WARN   evaluated 38s ago
    UP          1/1 routers   1/2 fileservers
    REPOS       5 healthy   1,200 degraded   0 read-only   0 unavailable
    CAPACITY    25 B of 100 B used (25 %)   65 B free   fullest 25 %
    TRAFFIC     200 requests, 4 pushes, 300 B per minute   25 % cached
    GOALS       1 met   1 unmet   1 UNKNOWN
    BACKLOG     3   oldest 1m10s   2 running   1 waiting
      replicas-suffice is unknown: timeout 30s
      replicas-match is unmet, at least 3 findings
      → trued goal evaluate --dry-run replicas-match # show findings
      → trued backlog # show pending repairs
      → trued exception mute GOAL_UNMET:replicas-match --for 2h --reason TEXT
        mute the warning
      → trued goal show replicas-suffice # show the full error
      fs-2 is offline, 1,200 replicas, does not count
    ");
}

#[test]
fn output_fits_one_screen_and_keeps_each_kind_of_detail() {
    let mut bad = status();
    let goal = bad.goals[1].clone();
    let down = bad.fileservers[1].clone();
    bad.goals.extend((0..20).map(|n| GoalSummary { name: format!("goal-{n}"), ..goal.clone() }));
    bad.goals.push(GoalSummary { error: Some("z.sql:7:12: no".into()), ..goal });
    bad.fileservers
        .extend((3..=40).map(|n| FileserverSummary { name: format!("fs-{n}"), ..down.clone() }));
    bad.notes.push("a long note ".repeat(12));
    bad.backlog.stuck = 2;
    let text = render(&bad, Timestamp::EPOCH);
    assert!(
        text.lines().count() <= HEIGHT && text.lines().all(|line| line.chars().count() <= WIDTH),
        "{text}"
    );
    for expected in
        ["HEALTH", "z.sql:7:12", "fs-2 is offline", "NOTE", "2 stuck", "→ trued status --all # "]
    {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let all = super::render(&bad, Timestamp::EPOCH, Extent::All, &str::to_owned);
    assert!(
        all.contains("fs-40 is") && all.contains("goal-19 is") && !all.contains("--all"),
        "{all}"
    );
}

#[test]
fn shows_the_progress_of_a_first_scan() {
    let mut status = status();
    status.fileservers[0].first_scan_percent = Some(37);
    let text = render(&status, Timestamp::EPOCH);
    assert!(text.contains("fs-1 is scanning its disk after a start: 37 %"), "{text}");
}

#[test]
fn suggests_backlog_command_only_if_not_empty() {
    let text = render(
        &FleetStatus { backlog: BacklogSummary::default(), ..status() },
        Timestamp::from_secs(39),
    );
    assert!(
        text.contains("→ trued goal evaluate --dry-run replicas-match")
            && !text.contains("trued backlog"),
        "{text}"
    );
}

#[test]
fn shows_backlog_rate_eta_and_bottleneck() {
    let forecast = GoalForecast {
        goal: "replicas-match".into(),
        per_hour: 2_460,
        seconds: Some(4_980),
        bottleneck: Some("per_fileserver on fs-07".into()),
        blocked: None,
    };
    let mut report = FleetStatus { forecasts: vec![forecast.clone()], ..status() };
    assert!(
        !render(&report, Timestamp::from_secs(39)).contains("empty in"),
        "more findings may be uncounted"
    );
    report.goals[1].is_lower_bound = false;
    let text = render(&report, Timestamp::from_secs(39));
    assert!(
        text.lines().all(|line| line.chars().count() <= WIDTH) && text.lines().count() <= 24,
        "{text}"
    );
    let lines: Vec<_> = text.lines().skip(6).take(5).collect();
    insta::assert_snapshot!(lines.join("\n"), @r"
    BACKLOG     3   oldest 1m10s   2 running   1 waiting
                done 41/min   empty in ~1h23m
      replicas-suffice is unknown: timeout 30s
      replicas-match is unmet, 3 findings, done in ~1h23m; limited by per_fileserver
        on fs-07
    ");
    let pause = GoalPause {
        by: "ann".into(),
        reason: "x".into(),
        until: None,
        since: Timestamp::EPOCH,
        no_effect: false,
    };
    report.goals[1].paused = Some(pause);
    let text = render(&report, Timestamp::from_secs(39));
    assert!(
        !text.contains("met in") && !text.contains("empty in"),
        "a paused goal has no forecast: {text}"
    );
    report.goals[1].paused = None;
    report.forecasts.push(GoalForecast {
        goal: "b".into(),
        per_hour: 0,
        seconds: None,
        ..forecast
    });
    assert!(
        render(&report, Timestamp::EPOCH).contains("            done 41/min\n"),
        "one goal has no estimate"
    );
}

#[test]
fn first_screen_says_what_is_wrong_who_is_affected_and_what_is_being_done() {
    let cause = |code: &str, message: &str, impact: Option<&str>, action: &str| RaisedCode {
        code: code.into(),
        is_error: true,
        message: message.into(),
        impact: impact.map(Into::into),
        action: Some(action.into()),
        hint: "trued why group/application".into(),
    };
    let restoring = "restoring replicas: 1,200 repairs queued, 2 running, done in ~1h23m";
    let waiting = "waiting for fs-2 until fleet.grace ends, then re-replicating";
    let pushes = "pushes fail for group/application";
    let degraded = "degraded but still writable: group/first, group/last and 1,198 more";
    let mut report = status();
    report.health.details = vec![
        cause("REPOSITORY_READ_ONLY", "1 repository has no write quorum", Some(pushes), restoring),
        cause("LAST_REPLICA", "1 repository has only one healthy replica left", None, restoring),
        cause("FILESERVER_DOWN", "no response from fs-2", Some(degraded), waiting),
    ];
    let unmet = report.goals[1].clone();
    report.goals.extend((0..9).map(|n| GoalSummary { name: format!("g-{n}"), ..unmet.clone() }));
    let text = render(&report, Timestamp::from_secs(99));
    assert!(text.lines().count() <= HEIGHT && !text.contains("racks-differ"), "{text}");
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in ["no response from fs-2", pushes, degraded, restoring, waiting, "counted 1m00s"]
    {
        assert_eq!(words.matches(expected).count(), 1, "{expected}: {text}");
    }
}

#[test]
fn warning_without_code_names_its_goals() {
    let mut report = status();
    report.health.codes.clear();
    let text = render(&report, Timestamp::from_secs(39));
    let causes = " ago\n  unmet goals: replicas-match\n  unknown goals: replicas-suffice\nUP ";
    assert!(text.contains(causes), "{text}");
    report.goals.truncate(2);
    report.goals[1].severity = Some(Severity::Routine);
    report.goals[1].warns = false;
    assert!(
        render(&report, Timestamp::from_secs(39)).contains(" ago\nUP "),
        "routine work is no cause"
    );
}

#[test]
fn routine_work_is_collapsed_and_exits_with_zero() {
    let mut report = status();
    report.goals.truncate(2);
    report.goals[1].severity = Some(Severity::Routine);
    report.goals[1].warns = false;
    report.backlog.routine = 3;
    report.health.level = HealthLevel::Ok;
    let text = render(&report, Timestamp::from_secs(39));
    assert!(text.contains("1 met   0 unmet   1 routine\n"), "{text}");
    assert!(text.contains(" 3 (3 routine) ") && !text.contains("replicas-match"), "{text}");
    assert_eq!(exit_code(&report), Exit::Done);
}

#[test]
fn goal_that_is_off_is_neither_met_nor_a_problem() {
    let mut report = status();
    report.goals.truncate(1);
    report.goals[0].state = GoalState::Off;
    report.health.level = HealthLevel::Ok;
    let text = render(&report, Timestamp::from_secs(39));
    assert!(text.contains("0 met   0 unmet   1 off\n") && !text.contains("racks-"), "{text}");
    assert_eq!(exit_code(&report), Exit::Done);
}

#[test]
fn shows_circuit_breaker_with_count_and_reason() {
    let breaker = CircuitBreakerStatus {
        name: "goal:a".into(),
        reason: "120 unexplained findings".into(),
        since: Timestamp::EPOCH,
        tripped: true,
        approved_at: None,
        held: 120,
    };
    let long = CircuitBreakerStatus {
        reason: format!("{}its end", "much ".repeat(20)),
        ..breaker.clone()
    };
    let text = render(
        &FleetStatus { breakers: vec![breaker.clone(), long], ..status() },
        Timestamp::EPOCH,
    );
    assert!(text.contains("\nBREAKER     goal:a blocks 120: 120 unexplained findings\n"), "{text}");
    assert!(text.contains("its end"), "{text}");
    let approved = CircuitBreakerStatus {
        tripped: false,
        approved_at: Some(Timestamp::from_millis(1)),
        ..breaker
    };
    assert!(format_breaker(&approved).contains("approved by an operator"));
}

#[test]
fn shows_backpressure_and_database_outage() {
    let backpressure = BackpressureStatus {
        name: "sql".into(),
        rate_percent: 12,
        round_trip_ms: Some(Millis(212)),
        lag_ms: Millis::ZERO,
    };
    assert_eq!(
        format_backpressure(&backpressure),
        "sql throttles dispatch and evaluation to 12 %: database latency is 212 ms"
    );
    let code = |code: &str| RaisedCode {
        code: code.into(),
        is_error: true,
        message: "some message".into(),
        impact: None,
        action: None,
        hint: "some hint".into(),
    };
    let health = HealthReport {
        level: HealthLevel::Error,
        codes: vec!["DATABASE_DOWN".into()],
        details: vec![code("DATABASE_DOWN"), code("BREAKER_OPEN")],
        muted: vec![],
    };
    let down =
        FleetStatus { goals: vec![], backlog: BacklogSummary::default(), health, ..status() };
    let text = render(&down, Timestamp::EPOCH);
    assert!(
        text.contains("  DATABASE_DOWN: some message\n    → some hint\n  BREAKER_OPEN: some"),
        "{text}"
    );
    assert!(text.contains("GOALS       UNKNOWN   0 of 0 met at the last evaluation\n"), "{text}");
    assert_eq!(exit_code(&down), Exit::Unknown);
    let unread = render(&FleetStatus { roles: vec![], ..down }, Timestamp::EPOCH);
    assert!(unread.contains("GOALS       UNKNOWN\n") && !unread.contains("evaluated"), "{unread}");
}

#[test]
fn shows_remaining_mute_time() {
    let mut report = status();
    report.exceptions.push(Exception {
        id: 1,
        effect: Effect::Mute { code: "REDIS_DOWN".into() },
        author: "ann".into(),
        reason: "it is moved".into(),
        until: Some(Timestamp::from_secs(3_661)),
        since: Timestamp::from_millis(1),
    });
    let text = render(&report, Timestamp::from_secs(1));
    assert!(
        text.contains("\nEXCEPTION   REDIS_DOWN is muted for 1h01m (ann: it is moved)\n"),
        "{text}"
    );
}

#[test]
fn shows_revision_and_pause_of_met_goal() {
    let mut report = status();
    report.goals.truncate(1);
    report.revision = 7;
    report.goals[0].paused = Some(GoalPause {
        by: "local".into(),
        reason: "a rack moves".into(),
        until: Some(Timestamp::from_secs(99)),
        since: Timestamp::from_millis(1),
        no_effect: false,
    });
    let text = render(&report, Timestamp::from_secs(39));
    let lines: Vec<_> =
        text.lines().filter(|line| line.contains("GOALS") || line.starts_with("  ")).collect();
    insta::assert_snapshot!(lines.join("\n"), @r"
    GOALS       1 met   0 unmet   1 paused   revision 7
      racks-differ is met
        PAUSED for 1m00s by local: a rack moves
      fs-2 is offline, 1,200 replicas, does not count
    ");
}

#[test]
fn pause_without_repair_is_not_highlighted() {
    let mut report = status();
    let pause = GoalPause {
        by: "ann".into(),
        reason: "known".into(),
        until: Some(Timestamp::from_secs(99)),
        since: Timestamp::from_millis(1),
        no_effect: true,
    };
    report.goals.truncate(2);
    report.goals.iter_mut().for_each(|goal| goal.paused = Some(pause.clone()));
    let text = render(&report, Timestamp::from_secs(39));
    let expected = "  replicas-match is unmet, at least 3 findings\n    no repair to block; \
                    paused for 1m00s by ann: known\n";
    assert!(text.contains(expected) && !text.contains("PAUSED"), "{text}");
    assert!(
        text.contains("GOALS       1 met   1 unmet\n") && !text.contains("racks-differ"),
        "{text}"
    );
}

#[test]
fn unknown_exit_code_takes_precedence_over_open() {
    let mut report = status();
    assert_eq!(exit_code(&report), Exit::Unknown);
    report.goals.pop();
    assert_eq!(exit_code(&report), Exit::Open);
    report.goals.pop();
    report.backlog = BacklogSummary::default();
    report.health.level = HealthLevel::Error;
    assert_eq!(exit_code(&report), Exit::Open, "every goal is met, but the fleet is unhealthy");
    report.health.level = HealthLevel::Ok;
    assert_eq!(exit_code(&report), Exit::Done);
    report.health.codes = vec!["DATABASE_DOWN".into()];
    assert_eq!(exit_code(&report), Exit::Unknown, "no evaluation can be recorded");
}

#[test]
fn json_format_is_stable() {
    let json = serde_json::to_string(&status()).unwrap();
    let expected = concat!(
        r#"{"fleet_id":"","roles":[{"role":"router","up":1,"down":[]},{"role":"agent","up":1,"#,
        r#""down":["fs-2"]}],"repositories":{"counted_at":39000,"healthy":5,"#,
        r#""degraded":{"count":1200,"examples":[]},"read_only":{"count":0,"examples":[]},"#,
        r#""unavailable":{"count":0,"examples":[]},"under_replicated":{"count":0,"examples":[]},"#,
        r#""last_replica":{"count":0,"examples":[]},"#,
        r#""no_replica":{"count":0,"examples":[]}},"capacity":{"total":100,"used":25,"free":65,"#,
        r#""max_utilization":25},"traffic":{"period_ms":120000,"requests":400,"bytes":600,"#,
        r#""cache_hits":100,"shed":0,"pushes":8},"revision":0,"revision_is_new":false,"#,
        r#""goals":[{"name":"racks-differ","group":"own","state":"met","#,
        r#""findings":0,"is_lower_bound":false,"evaluated_at":1000,"duration_ms":2,"error":null,"#,
        r#""severity":null,"warns":true},"#,
        r#"{"name":"replicas-match","group":"own","state":"unmet","findings":3,"#,
        r#""is_lower_bound":true,"evaluated_at":1000,"duration_ms":2,"error":null,"#,
        r#""severity":null,"warns":true},"#,
        r#"{"name":"replicas-suffice","group":"own","#,
        r#""state":"unknown","findings":0,"is_lower_bound":false,"evaluated_at":1000,"#,
        r#""duration_ms":2,"error":"timeout 30s","#,
        r#""severity":null,"warns":true}],"backlog":{"total":3,"waiting":1,"ready":0,"#,
        r#""running":2,"held":0,"stuck":0,"routine":0,"oldest_seconds":70},"forecasts":[],"#,
        r#""fileservers":[{"name":"fs-1","rack":"rack-1","intent":"serve","health":"online","#,
        r#""counts_for_replication":true,"replicas":1200,"disk_used":1,"disk_free":2,"#,
        r#""weight":100,"labels":{}},{"name":"fs-2","rack":"rack-1","intent":"serve","#,
        r#""health":"offline","counts_for_replication":false,"replicas":1200,"disk_used":1,"#,
        r#""disk_free":2,"weight":100,"labels":{}}],"components":[],"drains":[],"breakers":[],"#,
        r#""backpressure":null,"health":{"level":"HEALTH_WARN","codes":["FILESERVER_DOWN"],"#,
        r#""details":[]},"refused_owners":[],"exceptions":[],"notes":[]}"#,
    );
    assert_eq!(json, expected);
}

#[test]
fn leased_fileserver_is_shown_as_planned_maintenance() {
    let mut status = status();
    status.fileservers[1].maintenance = Some(trued_api_types::MaintenanceLease {
        until: Timestamp::from_secs(600),
        by: "ann".into(),
        reason: Some("kernel".into()),
    });
    let text = render(&status, Timestamp::EPOCH);
    let expected = "  fs-2 is offline, planned maintenance for 10m00s by ann: kernel\n";
    assert!(text.contains(expected), "{text}");
}

#[test]
fn quiesced_fileserver_is_shown() {
    let mut status = status();
    status.fileservers[0].intent = Intent::Quiesce;
    let text = render(&status, Timestamp::EPOCH);
    assert!(text.contains("  fs-1 is quiesced\n"), "{text}");
}

#[test]
fn drain_shows_eta() {
    let drain = DrainSummary {
        name: "fs-07".into(),
        percent: 61,
        left: 120,
        seconds_left: Some(2_400),
        processes: 0,
        lost: false,
    };
    let moving = "  fs-07 is evacuating: 61 %, empty in ~40m00s";
    assert_eq!(format_drain(&drain), moving);
    let stalled = DrainSummary { seconds_left: None, ..drain.clone() };
    assert_eq!(format_drain(&stalled), "  fs-07 is evacuating: 61 %");
    assert_eq!(format_drain(&DrainSummary { left: 0, ..drain }), "  fs-07 is evacuating: empty");
}

#[test]
fn long_error_does_not_hide_the_next() {
    let error = |code: &str| RaisedCode {
        code: code.into(),
        is_error: true,
        message: "some message".into(),
        impact: Some("many words ".repeat(35)),
        action: None,
        hint: "some hint".into(),
    };
    let mut report = status();
    report.health.details = vec![error("REPOSITORY_READ_ONLY"), error("LAST_REPLICA")];
    let text = render(&report, Timestamp::from_secs(39));
    assert!(text.lines().count() <= HEIGHT, "{text}");
    assert!(text.contains("  LAST_REPLICA: some message\n"), "{text}");
}

#[test]
fn goal_with_a_health_code_is_listed_and_suggested_first() {
    let mut report = status();
    let severity = Some(Severity::LfsLost);
    report.goals[2] = GoalSummary { name: "urgent".into(), severity, ..report.goals[1].clone() };
    let text = render(&report, Timestamp::from_secs(39));
    assert!(text.find("urgent is").unwrap() < text.find("replicas-match is").unwrap(), "{text}");
    assert!(text.contains("goal evaluate --dry-run urgent"), "{text}");
}

#[tokio::test]
async fn waits_for_first_evaluations_but_not_for_failed_or_overdue_ones() {
    let cases = [(true, None, 2), (true, Some("timed out"), 1), (false, None, 1)];
    for (revision_is_new, error, expected) in cases {
        let requests = std::cell::Cell::new(0);
        let fetch = async || {
            let mut current = FleetStatus { revision_is_new, ..status() };
            if requests.replace(requests.get() + 1) == 0 {
                current.goals[0].state = GoalState::Unknown;
                current.goals[0].error = error.map(Into::into);
            }
            anyhow::Ok(current)
        };
        after_first_evaluations(fetch).await.unwrap();
        assert_eq!(requests.get(), expected);
    }
}

#[test]
fn expensive_goal_is_listed_even_if_met() {
    let mut status = status();
    status.goals.retain(|goal| goal.state == GoalState::Met);
    status.goals[0].slowed_to_ms = Some(Millis(600_000));
    let text = render(&status, Timestamp::from_secs(2));
    assert!(text.contains("is met; its query is expensive"), "{text}");
}
