//! Lists the refs of a replica.

use super::call;
use super::{AgentClient, CallError, GrantSpec};
use trued_model::fleet::ObjectFormat;
use trued_model::grant::{Action, Endpoint};
use trued_model::id::RepositoryId;
use trued_model::push::RefListing;
use reqwest::Method;
use std::time::Duration;

impl AgentClient {
    /// Fetches HEAD and all refs of a replica within `timeout`. The caller compares their checksum
    /// to tell whether they are authoritative.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn list_refs(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        format: ObjectFormat,
        timeout: Duration,
    ) -> Result<RefListing, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Read, Some(id)));
        let path = format!("/v1/repositories/{id}/references");
        let text = self.call(agent, &grant, Method::GET, &path).send_for_ref_list(timeout).await?;
        RefListing::parse(&text, format).map_err(|error| call::invalid_response(agent, &error))
    }
}
