//! Records how the objects of replicas are stored, as their agents report it after a write.

use sqlx::types::Json;
use trued_model::ByteSize;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::PackStats;

use crate::Result;
use crate::engine::transaction::Tx;

/// This rewrites the rows' index entries anyway, so it sets their size, unless `bytes` is zero.
pub(crate) async fn record(
    tx: &mut Tx,
    repository: RepositoryId,
    reports: &[(FileserverId, PackStats)],
    bytes: ByteSize,
) -> Result<()> {
    if reports.is_empty() {
        return Ok(());
    }
    let sql = r"/* pack_stats::record */
        UPDATE replicas
           SET packs = CAST(t.value->1->>'packs' AS BIGINT),
               loose = CAST(t.value->1->>'loose' AS BIGINT),
               indexed = CAST(t.value->1->>'indexed' AS BOOLEAN),
               unpacked_bytes = CAST(t.value->1->>'unpacked_bytes' AS BIGINT),
               old_packs = CAST(t.value->1->>'old_packs' AS BIGINT),
               base_id = t.value->1->'base'->>'id',
               shared_bytes = COALESCE(CAST(t.value->1->'base'->>'bytes' AS BIGINT), 0),
               bytes = CASE WHEN CAST($3 AS BIGINT) > 0 THEN $3 ELSE bytes END
          FROM {sqlite: json_each($2) t}
               {postgres: jsonb_array_elements($2) t (value)}
         WHERE replicas.repository_id = $1
           AND replicas.fileserver_id = CAST(t.value->>0 AS BIGINT)";
    tx.query(sql).bind(repository).bind(Json(reports)).bind(bytes).execute().await?;
    Ok(())
}
