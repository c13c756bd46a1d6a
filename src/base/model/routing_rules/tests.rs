//! Tests parsing and resolution of routing rules.

use super::*;
use crate::rng::Rng;
use proptest::prelude::*;

const READER: Reader<'_> = Reader { repository: "team/site", user: "ci" };

fn canary() -> Attributes {
    let labels = Labels([("canary".to_owned(), "a".to_owned())].into());
    Attributes { version: "1.2.0".to_owned(), labels }
}

fn fleet(canary: &Attributes) -> [ReadSource<'_>; 3] {
    [
        ReadSource { name: "fs-0", rack: "r0", attributes: None },
        ReadSource { name: "fs-1", rack: "r1", attributes: None },
        ReadSource { name: "fs-2", rack: "r1", attributes: Some(canary) },
    ]
}

#[test]
fn later_rules_win_and_everything_else_is_a_fallback() {
    let canary = canary();
    for (text, expected) in [
        ("# nothing\n\n", "[[0, 1, 2]]"),
        ("/read => /rack/r1", "[[1, 2], [0]]"),
        ("/read => /rack/r9 | /version/1.2.0 | /fileserver/fs-1", "[[2], [1], [0]]"),
        ("/read => /label/canary=b | /label/canary=a | /fail", "[[2]]"),
        ("/read => /rack/r9 | /fail", "[]"),
        ("/read => /rack/r0\n/read => /label/canary # try it", "[[2], [0], [1]]"),
        ("/read => /rack/r0\n/read user=ci repository=team/* => /rack/r1 | /fail", "[[1, 2]]"),
        ("/read => /rack/r0\n/read user=ci repository=* => /fail", "[[0], [1, 2]]"),
        ("/read => /x | /rack/r0\n/x user=ann => /fail", "[[0], [1, 2]]"),
        ("/read => 0 * /label/canary & 1 * /any", "[[0, 1], [2]]"),
        ("/read => 0 * /label/canary & 1 * /rack/r9", "[[0, 1, 2]]"),
        ("/read => 99 * /rack/r9 & 1 * /rack/r0", "[[0], [1, 2]]"),
        ("/read => 1 * /rack/r0 & 0 * /x\n/x => /label/canary | /fail", "[[0], [2], [1]]"),
    ] {
        let tiers = RuleSet::parse(text).unwrap().resolve(READER, &fleet(&canary), &Rng::new(1));
        assert_eq!(format!("{tiers:?}"), expected, "{text}");
    }
}

#[test]
fn the_canary_recipe_sends_a_tenth_of_reads_to_the_canary() {
    let page = include_str!("../../../../docs/how-to/route-reads.md");
    let recipe = page.split("```text\n").nth(1).unwrap().split("```").next().unwrap();
    let canary = canary();
    let rng = Rng::new(1);
    let sources = fleet(&canary);
    for text in [
        recipe,
        "/read => 90 * /any & 10 * /label/canary",
        "/read => 1 * /new & 9 * /any\n/new => /version/1.2.0 | /any",
    ] {
        let rules = RuleSet::parse(text).unwrap();
        let mut on_canary = 0;
        for _ in 0..5_000 {
            let tiers = rules.resolve(READER, &sources, &rng);
            assert!(tiers == [vec![2], vec![0, 1]] || tiers == [vec![0, 1], vec![2]], "{tiers:?}");
            on_canary += usize::from(tiers[0] == [2]);
        }
        assert!((400..=600).contains(&on_canary), "{on_canary}: {text}");
        assert_eq!(rules.resolve(READER, &sources[..2], &rng), [[0, 1]]);
        assert_eq!(rules.resolve(READER, &sources[2..], &rng), [[0]]);
    }
}

#[test]
fn explains_each_step_and_reports_paths_that_match_nothing() {
    let rules = RuleSet::parse("\n/read => /rack/r9 | 1 * /label/canary & 2 * /any").unwrap();
    let canary = canary();
    let Resolution { tiers, steps } = rules.explain(READER, &fleet(&canary));
    assert_eq!(tiers, [vec![0, 1], vec![2]]);
    let expected = [
        "line 2: /read => /rack/r9 | 1 * /label/canary & 2 * /any",
        "  /rack/r9 selects no replica",
        "  /label/canary selects fs-2",
        "  /any selects fs-0, fs-1, fs-2",
        "  66.7% go to fs-0, fs-1",
        "  33.3% go to fs-2",
    ];
    assert_eq!(steps, expected);
    assert_eq!(rules.unmatched(&fleet(&canary)), ["/rack/r9"]);
}

#[test]
fn errors_name_the_line_and_the_problem() {
    let chain = |length: usize, width: usize| {
        let link = |n: usize| format!("/n{n} => {}", vec![format!("/n{}", n + 1); width].join("|"));
        let links: Vec<_> = (2..length).map(link).collect();
        format!("/read => /n2\n{}\n/n{length} => /any", links.join("\n"))
    };
    assert!(RuleSet::parse(&chain(8, 1)).is_ok());
    assert!(RuleSet::parse(&"/read => /any\n".repeat(64)).is_ok());
    for (text, expected) in [
        ("\n/read /any", "line 2: expected NAME => DESTINATION"),
        ("/any => /rack/r1", "\"/any\" cannot name a rule"),
        ("/read repo=a => /any", "\"repo=a\" is not repository=PATTERN"),
        ("/read user= => /any", "a pattern must have"),
        ("/read user=a user=b => /any", "repeats a condition"),
        ("/read => /any |", "\"\" is not a target"),
        ("/read => /rack/", "\"/rack/\" is not a target"),
        ("/read => /rack/a /any", "is not a target"),
        ("/read => /label/a=b=c", "invalid label value"),
        ("/read => /canary", "no rule defines \"/canary\""),
        ("/reads => /any", "line 1: \"/reads\" is never used"),
        ("/read => /a\n/a => /read", "line 2: the rules form a cycle: /read => /a => /read"),
        ("/read => 10 * /label/canary | /any", "need two branches"),
        ("/read => 10 * /rack/a & /any", "\"/any\" has no weight"),
        ("/read => 0.1 * /rack/a & 0.9 * /any", "the weight \"0.1\" is not"),
        ("/read => 1000001 * /rack/a & 1 * /any", "from 0 to 1000000"),
        ("/read => 0 * /rack/a & 0 * /any", "above 0"),
        ("/read => 1 * /any & 1 * /fail", "cannot have a weight"),
        ("/read => /fail | /any", "nothing may follow /fail"),
        ("# \0", "control characters"),
        (chain(9, 1).as_str(), "line 8: names are nested more than 8 deep"),
        (chain(8, 9).as_str(), "more than 256 targets"),
        ("/read => /any\n".repeat(65).as_str(), "line 65: at most 64 rules"),
        (" ".repeat(MAX_RULES_BYTES + 1).as_str(), "exceed the limit"),
    ] {
        let error = RuleSet::parse(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

/// Generates a valid destination that may delegate to `name`.
fn destination(name: &'static str) -> impl Strategy<Value = String> {
    let paths = vec!["/any", "/rack/r1", "/rack/r9", "/fileserver/fs-0", "/label/canary", name];
    let target = || prop::sample::select(paths.clone());
    let split = (0..3_u8, target(), 1..3_u8, target()).prop_map(
        |(left_weight, left, right_weight, right)| {
            format!("{left_weight} * {left} & {right_weight} * {right}")
        },
    );
    let alternative = prop_oneof![target().prop_map(str::to_owned), split];
    (prop::collection::vec(alternative, 1..4), prop::bool::weighted(0.2))
        .prop_map(|(all, fails)| all.join(" | ") + if fails { " | /fail" } else { "" })
}

proptest! {
    #[test]
    fn rules_only_order_the_given_replicas_and_drop_none_without_fail(
        root in destination("/x"),
        nested in destination("/any"),
        count in 0..=3_usize,
        seed in any::<u64>(),
    ) {
        let text = format!("/read => /x\n/read => {root}\n/x => {nested}");
        let rules = RuleSet::parse(&text).unwrap();
        let canary = canary();
        let tiers = rules.resolve(READER, &fleet(&canary)[3 - count..], &Rng::new(seed));
        let mut chosen = tiers.concat();
        chosen.sort_unstable();
        prop_assert!(tiers.iter().all(|tier| !tier.is_empty()));
        prop_assert!(chosen.is_sorted_by(|left, right| left < right));
        prop_assert!(chosen.iter().all(|index| *index < count));
        prop_assert!(chosen.len() == count || text.contains("/fail"));
    }
}
