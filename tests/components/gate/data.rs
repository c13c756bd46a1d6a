//! Data files: what queries see of them, and what changing them needs.

use std::fmt::Write as _;

use serde_json::json;
use trued_admin::reconciliation::goal_tools::query;
use trued_admin::reconciliation::revisions::apply;
use trued_api_types::{ApplyRequest, ChangeSource, QueryRequest};
use trued_db::testing;
use trued_goals::session::RecheckBatcher;
use trued_model::finding::Subject;
use trued_model::operator::{Operator, OperatorRole};
use trued_testkit::on_each_engine;

use super::{Fleet, path_of};

const FILE: &str = "data/Customers.csv";
const OWNERS: &str = "owner\napp\narchive\neu\nlarge\nprod\nteam\ntmp\n";
const LEAVERS: &str = "-- repair: remove-repository
-- breaker: none
SELECT id AS repository_id
  FROM repositories
 WHERE removed_at IS NULL AND owner NOT IN (SELECT owner FROM data_customers);";

fn with_data(text: &str) -> ChangeSource {
    ChangeSource::Edit([(FILE.to_owned(), text.to_owned())].into())
}

impl Fleet {
    async fn store(&self, role: OperatorRole, source: ChangeSource, confirm: Option<u64>) {
        let base = self.admin.definitions.refresh().await.unwrap().revision;
        let request = ApplyRequest { confirm, ..ApplyRequest::new(source, base, "test".into()) };
        apply(&self.admin, Operator { name: "olga".into(), role }, request).await.unwrap();
    }

    async fn allowance(&self) -> Option<i64> {
        let sql = "SELECT budget_allowance FROM goal_states WHERE goal = 'leavers'";
        testing::query(&self.admin.db, sql).scalar().await.unwrap()
    }

    async fn sql(&self, text: &str) -> Result<serde_json::Value, String> {
        let request = QueryRequest { query: text.to_owned(), path: None, limit: None };
        query(&self.admin, request).await.map(|it| json!(it.rows)).map_err(|error| error.message)
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn new_data_needs_only_what_its_effects_need() {
    let fleet = Fleet::populated(100).await;
    let files = [(path_of("leavers"), LEAVERS.to_owned()), (FILE.to_owned(), OWNERS.to_owned())];
    fleet.store(OperatorRole::Admin, ChangeSource::Edit(files.into()), Some(0)).await;
    fleet.store(OperatorRole::Operator, with_data(&format!("{OWNERS}new\n")), None).await;
    assert_eq!(fleet.allowance().await, Some(0));

    let without_tmp = OWNERS.replace("tmp\n", "t");
    for (text, expected) in [
        ("", "the file is empty"),
        ("owner\n", "an admin and --confirm 7"),
        (&without_tmp, "an admin and --confirm 1"),
    ] {
        let message = fleet.try_apply(with_data(text)).await.unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
    let only_goal = ChangeSource::Files([(path_of("leavers"), LEAVERS.to_owned())].into());
    let message = fleet.try_apply(only_goal).await.unwrap_err().message;
    assert!(message.contains("apply data/customers.csv"), "{message}");
    fleet.store(OperatorRole::Admin, with_data(&without_tmp), Some(1)).await;
    assert_eq!(fleet.allowance().await, Some(1));
}

on_each_engine! {
    #[ignore = "slow"]
    async fn queries_read_typed_columns_of_large_and_empty_files(scratch) {
        let fleet = Fleet::in_database(scratch, 100).await;
        fleet.populate().await;
        let mut text = "Owner;Seats;Renewal;Signed;Code;Active\nprod;1;1970-01-02;07/01/2027;007;FALSE\n".to_owned();
        for n in 1..100_000 {
            writeln!(text, "o'{n};2;2027-01-07;;8;TRUE").unwrap();
        }
        let goal = "SELECT r.id AS repository_id FROM repositories r
                      JOIN data_customers c ON c.owner = r.owner WHERE c.renewal < :now;";
        let files = [(FILE, text.as_str()), ("data/none.csv", "rack,day"), ("goals/due.sql", goal)];
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
        trued_revisions::testing::install(&fleet.admin.db, files.into()).await;

        let sql = "SELECT CAST(sum(SEATS) AS BIGINT), min(renewal), min(code) FROM data_customers";
        assert_eq!(fleet.sql(sql).await, Ok(json!([[199_999, 86_400_000, "007"]])));
        let sql = "SELECT owner FROM data_customers WHERE NOT active";
        assert_eq!(fleet.sql(sql).await, Ok(json!([["prod"]])));
        let sql = "SELECT count(*) FROM data_none WHERE day < :now AND rack = 'a'";
        assert_eq!(fleet.sql(sql).await, Ok(json!([[0]])));
        for (sql, expected) in [
            ("SELECT 1 FROM data_customers WHERE signed < :now", "has \"07/01/2027\" on line 2"),
            ("SELECT 1 FROM data_customers c WHERE c.renewal < '2027-01-01'", "param: date"),
            ("SELECT 1 FROM (SELECT * FROM data_customers) c WHERE c.signed < 5", "on line 2"),
            ("SELECT 1 FROM data_customers c WHERE NOT c.code", "text is used as a condition"),
            ("SELECT 1 FROM data_customers WHERE seats < :now", "not a date"),
            ("SELECT plan FROM data_customers", "has the columns owner, seats, renewal"),
        ] {
            let message = fleet.sql(sql).await.unwrap_err();
            assert!(message.contains(expected), "{message}");
        }

        let goal = &fleet.admin.definitions.current().goals["due"];
        let (rows, _) = fleet.admin.source.collect(goal, 10).await.unwrap();
        let [due] = rows.as_slice() else { panic!("{rows:?}") };
        let other = Subject::Repository(trued_model::id::RepositoryId(1));
        let batcher = RecheckBatcher::new(fleet.admin.source.clone());
        let subjects = [&other, &due.subject, &other, &due.subject];
        let found = subjects.map(|subject| batcher.recheck_batched(goal, subject));
        assert_eq!(futures::future::join_all(found).await, [false, true, false, true].map(Some));
    }
}
