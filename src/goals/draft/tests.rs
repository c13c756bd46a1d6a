use super::*;
use crate::Goal;
use crate::fixture::{FileserverRow, Fixture, ReplicaRow};
use crate::lint::lint;
use std::path::Path;

const SMALL: Draft<'_> = Draft {
    name: "repositories-are-small",
    summary: None,
    why: None,
    subject: SubjectKind::Repository,
    condition: "bytes > :size",
    params: &[],
};

fn query(draft: Draft<'_>) -> String {
    let text = draft.texts().unwrap().goal;
    text.lines().filter(|line| !line.starts_with("--")).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_first_goal_of_the_page_is_what_its_command_writes() {
    let page = include_str!("../../../docs/writing-a-goal.md");
    let (_, first) = page.split_once("```sql\n").unwrap();
    let params = [("size".to_owned(), "1GiB".to_owned())];
    let summary = Some("No repository is larger than :size.");
    let made = Draft { params: &params, summary, ..SMALL }.texts().unwrap().goal;
    assert_eq!(first.split("```").next().unwrap(), made);
}

#[test]
fn what_is_drafted_reads_well_and_needs_no_remark() {
    let about = [
        (SubjectKind::Repository, "bytes > 5"),
        (SubjectKind::Replica, "packs > 50 OR NOT in_sync"),
        (SubjectKind::Fileserver, "health <> 'online'"),
    ];
    for (subject, condition) in about {
        let texts = Draft { subject, condition, why: Some("It is so."), ..SMALL }.texts().unwrap();
        for engine in [SqlEngine::Sqlite, SqlEngine::Postgres] {
            let path = Path::new("repositories-are-small.sql");
            let goal = Goal::parse(path, &texts.goal, engine).unwrap();
            assert_eq!(goal.summary, "Repositories are small.");
            assert_eq!(lint(&goal, engine, None), []);
        }
        let fixture = Fixture::parse_for(Path::new("x.toml"), &texts.fixture, subject).unwrap();
        assert_eq!(fixture.case.iter().map(|case| case.expect.len()).collect::<Vec<_>>(), [0, 1]);
    }
    assert!(Draft { subject: SubjectKind::Key, ..SMALL }.texts().is_none());
}

#[test]
fn a_summary_becomes_a_sentence() {
    for said in ["no repository is large", "No repository is large", " no repository is large. "] {
        let made = Draft { summary: Some(said), ..SMALL }.texts().unwrap().goal;
        assert!(made.contains("-- summary:    No repository is large.\n"), "{made}");
    }
}

#[test]
fn a_condition_stays_whole_and_what_it_compares_is_shown() {
    let of = |condition| query(Draft { condition, ..SMALL });
    let (bytes, name) = (", 'bytes ' || CAST(bytes AS TEXT)", ", 'name ' || CAST(name AS TEXT) AS reason");
    let both = format!("{bytes} || ', ' || 'wanted ' || CAST(wanted AS TEXT) AS reason");
    let text = |shown: &str, asked: &str| {
        format!(
            "SELECT id AS repository_id{shown}\n  FROM repositories\n WHERE {asked} AND removed_at IS NULL;"
        )
    };
    assert_eq!(of(" bytes > 5 "), text(&format!("{bytes} AS reason"), "bytes > 5"));
    assert_eq!(of("bytes > 5 OR wanted < 3"), text(&both, "(bytes > 5 OR wanted < 3)"));
    assert_eq!(of("(bytes > 5 or wanted < 3)"), text("", "(bytes > 5 or wanted < 3)"));
    let other = "NOT EXISTS (SELECT 1 FROM replicas r WHERE r.repository_id = id)";
    assert_eq!(of(other), text("", other));
    assert_eq!(of("id <> 7 AND name LIKE 'a%'"), text(name, "id <> 7 AND name LIKE 'a%'"));
    assert_eq!(of("name = 'a"), text("", "name = 'a"), "the engine says what is wrong with it");
    let replicas = query(Draft { subject: SubjectKind::Replica, condition: "fileserver_id = 1", ..SMALL });
    assert!(replicas.starts_with("SELECT repository_id, fileserver_id\n"), "{replicas}");
}

#[test]
fn what_was_meant_otherwise_is_told_in_words_of_the_command_line() {
    let size = [("size".to_owned(), "1GiB".to_owned())];
    let slip = |condition, params| Draft { condition, params, ..SMALL }.slip().unwrap_or_default();
    assert_eq!(slip("bytes > :size AND created_at < :now", &size), "");
    assert!(slip("bytes", &size).ends_with("stands in quotes, such as --where 'bytes > :size'"));
    assert!(slip("bytes > ':size'", &size).starts_with("':size' is a text: write :size in the condition"));
    assert!(slip("bytes > :size", &[]).starts_with("nothing says what :size is: add --param size=VALUE"));
    let said = "SQL has no units: write --where 'bytes > :most' and --param most=2GiB";
    for condition in ["bytes > 2GiB", "bytes > 2 GiB"] {
        assert_eq!(slip(condition, &[]), said);
    }
    let named = "SQL has no units: write --where \"name <> 'p' AND bytes > :most\" and --param most=2GiB";
    assert_eq!(slip("name <> 'p' AND bytes > 2GiB", &[]), named);
    assert_eq!(slip("bytes > 1 AND name = '1GiB'", &[]), "");
    assert!(slip("name <> '1GiB' AND bytes > 1GiB", &[]).contains("name <> '1GiB' AND bytes > :most"));
}

#[test]
fn a_parameter_that_is_written_as_elsewhere_is_told_with_the_whole_condition() {
    for (condition, param, meant) in [
        ("bytes > :max-size", "max-size", "--where 'bytes > :max_size' and --param max_size=1GiB"),
        ("bytes > :Size", "Size", "--where 'bytes > :size' and --param size=1GiB"),
        ("bytes > :max-size", "max_size", "write --where 'bytes > :max_size'"),
        ("bytes > :Size", "size", "write --where 'bytes > :size'"),
        ("bytes > {size}", "size", "`{size}` is written :size here: write --where 'bytes > :size'"),
        ("bytes > ${size}", "size", "`${size}` is written :size here"),
        ("bytes > $size", "", "write --where 'bytes > :size' and --param size=VALUE"),
        ("bytes > size", "size", "write --where 'bytes > :size'"),
        ("bytes > :1GiB", "", "write --where 'bytes > :most' and --param most=1GiB"),
        ("bytes > '1GiB", "", "write --where 'bytes > :most' and --param most=1GiB"),
        ("size > 1GiB", "", "write --where 'bytes > :most' and --param most=1GiB"),
        ("bytes > 1GiB", "size", "write --where 'bytes > :size' and --param size=1GiB"),
        ("bytes > :most", "size", "the condition names :most, and --param gives size"),
        ("bytes > 5", "size", "does not name :size; write it where its value is meant"),
        ("bytes", "", "compares nothing; one with < or > stands in quotes"),
        ("bytes > :size", "1st", "\"1st\" is none"),
    ] {
        let given = [param].into_iter().filter(|name| !name.is_empty());
        let params: Vec<_> = given.map(|name| (name.to_owned(), "1GiB".to_owned())).collect();
        let said = Draft { condition, params: &params, ..SMALL }.slip().unwrap_or_default();
        assert!(said.contains(meant), "{condition} with {param}: {said}");
    }
    for plain in ["name = '$size {size} :Size'", "CAST(bytes AS TEXT) <> 'a' AND created_at < :now"] {
        assert_eq!(Draft { condition: plain, ..SMALL }.slip(), None, "{plain}");
    }
}

#[test]
fn what_has_no_place_in_a_condition_is_told() {
    let size = [("size".to_owned(), "1GiB".to_owned())];
    let colon = [(":size".to_owned(), "1GiB".to_owned())];
    let slip = |condition, params| Draft { condition, params, ..SMALL }.slip().unwrap_or_default();
    assert_eq!(slip("bytes > :size", &colon), "write --param size=1GiB, without the colon");
    for whole in ["WHERE bytes > :size", "select id from repositories where bytes > :size"] {
        assert!(slip(whole, &size).starts_with("give only what stands behind WHERE"), "{whole}");
    }
    assert!(slip("bytes > :size;", &size).starts_with("leave out the semicolon"));
    assert!(
        slip("bytes > :size; DELETE FROM repositories", &size).starts_with("a goal only reads, with one")
    );
    assert!(slip(" ", &[]).starts_with("the condition is empty"));
    assert!(slip("Count(*) > 1", &[]).starts_with("count() is of many rows"));
    assert!(slip("max(bytes) > :size", &size).starts_with("max() is of many rows"));
    assert_eq!(slip("max(bytes, wanted) > :size", &size), "");
    assert_eq!(slip("wanted > (SELECT count(*) FROM replicas) AND name <> ';'", &[]), "");
}

/// The keys that a draft's fixture lists.
fn listed(subject: SubjectKind) -> Vec<String> {
    let (_, keys) = rows(subject).unwrap().cases.split_once("keys: ").unwrap();
    let keys = keys.split_once(".\n").unwrap().0.replace("\n#", "");
    keys.split(", ").map(|key| key.trim().to_owned()).collect()
}

#[test]
fn the_keys_that_a_fixture_lists_are_those_there_are() {
    let keys = |row: serde_json::Value| row.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    let case = Fixture::parse(Path::new("x.toml"), REPOSITORIES).unwrap().case.remove(0);
    for (subject, row) in [
        (SubjectKind::Repository, serde_json::to_value(&case.repositories[0]).unwrap()),
        (SubjectKind::Replica, serde_json::to_value(ReplicaRow::default()).unwrap()),
        (SubjectKind::Fileserver, serde_json::to_value(FileserverRow::default()).unwrap()),
    ] {
        let (mut known, mut said) = (keys(row), listed(subject));
        known.sort();
        said.sort();
        assert_eq!(known, said);
    }
}
