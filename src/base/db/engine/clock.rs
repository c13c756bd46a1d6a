//! The database's clock, which all leases and recorded times use.

use trued_model::Timestamp;

use crate::engine::transaction::Tx;
use crate::{Database, Result};

const NOW: &str = r"/* clock::now */
    SELECT now
      FROM clock";

impl Database {
    /// Returns the current time by the database clock.
    pub async fn now(&self) -> Result<Timestamp> {
        self.read(NOW).scalar().await
    }
}

impl Tx {
    /// Returns the current time, which advances during the transaction.
    pub(crate) async fn now(&mut self) -> Result<Timestamp> {
        self.query(NOW).scalar().await
    }
}
