//! A change of labels needs what an edit with the same effect needs.

use trued_admin::error::{AdminError, ErrorKind};
use trued_admin::fleet::labels::{change_fileservers, change_repositories};
use trued_api_types::LabelRequest;
use trued_model::labels::LabelChange;
use trued_model::operator::{Operator, OperatorRole};
use trued_testkit::on_each_engine;

use super::{Fleet, path_of, text_of};

const EXPIRY: &str = "-- repair: remove-repository
SELECT id AS repository_id
  FROM repositories
 WHERE id IN (SELECT repository_id FROM repository_labels WHERE key = 'expire' AND value = 'yes')
   AND last_used_at < :now - 3600000;";

const ONE_ON_HDD: &str = "-- kind: placement
SELECT p.repository_id
  FROM placements p
  LEFT JOIN fileserver_labels l
    ON l.fileserver_id = p.fileserver_id AND l.key = 'disk' AND l.value = 'hdd'
 WHERE p.owner = 'team'
 GROUP BY p.repository_id
HAVING count(l.value) = 0;";

async fn label(
    fleet: &Fleet,
    role: OperatorRole,
    command: &str,
    confirm: Option<u64>,
) -> Result<(), AdminError> {
    let mut names: Vec<_> = command.split(' ').map(str::to_owned).collect();
    let LabelChange { set, remove } = LabelChange::parse(&[names.pop().unwrap()]).unwrap();
    let request = LabelRequest { names, set, remove, confirm, reason: None, dry_run: false };
    let operator = Operator { name: "olga".into(), role };
    if command.starts_with("fs-") {
        change_fileservers(&fleet.admin, operator, request).await.map(drop)
    } else {
        change_repositories(&fleet.admin, operator, request).await.map(drop)
    }
}

on_each_engine! {
    async fn labels_that_make_a_relational_rule_lose_a_zone_need_an_admin(scratch) {
        let fleet = Fleet::in_database(scratch, 100).await;
        fleet.populate().await;
        // `team/docs` is on 2, 4 and 6. The hard disks are on 5 to 8.
        fleet.execute("UPDATE racks SET zone = CASE WHEN id IN (2, 5) THEN 'a' WHEN id IN (4, 7) THEN 'b' ELSE 'c' END").await;
        let two_on_hdd = ONE_ON_HDD.replace("= 0;", "< 2;");
        let install = |rule: &str| {
            let files = [(path_of("on-hdd"), rule.to_owned())];
            trued_revisions::testing::install(&fleet.admin.db, files.into())
        };

        install(ONE_ON_HDD).await;
        // Another hard disk is in the same zone.
        label(&fleet, OperatorRole::Operator, "fs-6 disk-", None).await.unwrap();
        label(&fleet, OperatorRole::Operator, "fs-4 fs-6 disk=hdd", None).await.unwrap();

        install(&two_on_hdd).await;
        let command = "fs-4 fs-5 fs-7 disk=ssd";
        let error = label(&fleet, OperatorRole::Operator, command, None).await.unwrap_err();
        let effect = "would move 1 repository into fewer racks or zones (team/docs)";
        assert!(error.kind == ErrorKind::NeedsAdmin && error.message.contains(effect), "{error:?}");
    }

    async fn labels_that_delete_or_lose_a_zone_need_an_admin_and_a_number(scratch) {
        let fleet = Fleet::in_database(scratch, 100).await;
        fleet.populate().await;
        // The archive is on 5, 6 and 7, in three zones. Zone a has enough hard disks for it.
        fleet.execute("UPDATE racks SET zone = CASE id WHEN 6 THEN 'b' WHEN 7 THEN 'c' ELSE 'a' END").await;
        let rule = (path_of("archive-on-hdd"), text_of("archive-on-hdd"));
        let files = [rule, (path_of("expiry"), EXPIRY.to_owned())];
        trued_revisions::testing::install(&fleet.admin.db, files.into()).await;

        for harmless in ["fs-4 disk=hdd", "fs-6 fs-7 team=a", "prod/api expire=no", "fs-5 disk-"] {
            label(&fleet, OperatorRole::Operator, harmless, None).await.unwrap();
        }
        label(&fleet, OperatorRole::Operator, "fs-5 disk=hdd", None).await.unwrap();
        for (command, effect) in [
            ("fs-6 fs-7 disk=HDD", "would move 1 repository into fewer racks or zones (archive/2019)"),
            ("prod/api expire=yes", "expiry would run remove-repository for 1 subject"),
        ] {
            let error = label(&fleet, OperatorRole::Operator, command, Some(1)).await.unwrap_err();
            assert!(error.kind == ErrorKind::NeedsAdmin && error.message.contains(effect), "{error:?}");
            let error = label(&fleet, OperatorRole::Admin, command, None).await.unwrap_err();
            assert!(error.kind == ErrorKind::Unsafe && error.message.contains("--confirm 1"), "{error:?}");
            label(&fleet, OperatorRole::Admin, command, Some(1)).await.unwrap();
        }
    }
}
