//! Repeats a request's authorization. A client can stretch a request for as long as it keeps
//! sending, and would otherwise use access that it lost in the meantime.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use trued_db::serving::pushes::PushOrigin;
use trued_model::id::RepositoryId;
use trued_model::refusal::Refusal;
use trued_replication::push::{AccessCheck, access_revoked, authorizer_unavailable};
use trued_runtime::body::{ByteStream, with_recheck};

use crate::authorize::{
    Access, Allowance, AuthDecision, AuthTarget, Authorizer, ClientCredentials,
};
use crate::lfs::{Holder, LfsToken};

/// What a client presented to obtain access.
#[derive(Debug, Clone)]
pub(super) enum Proof {
    /// `None` for an anonymous client.
    Credentials(Option<ClientCredentials>),
    /// A token that was authentic and unexpired when the request started.
    LfsToken(LfsToken),
}

/// The access that one request claims.
#[derive(Debug)]
pub(super) struct AccessClaim {
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) access: Access,
    pub(super) proof: Proof,
    pub(super) address: IpAddr,
    /// What the first check allowed. Set before the request is dispatched.
    pub(super) granted: OnceLock<Allowance>,
    /// Set with `granted`, unless the request only reads.
    pub(super) origin: OnceLock<PushOrigin>,
    /// Why the request's body was cut off, if it was.
    pub(super) lost: OnceLock<Refusal>,
}

impl AccessClaim {
    pub(super) async fn decide(&self, target: AuthTarget<'_>) -> AuthDecision {
        self.decide_for(self.access, target).await
    }

    /// Returns whether the client also has `access`. An unavailable authorizer allows nothing.
    pub(super) async fn allows(&self, access: Access, target: AuthTarget<'_>) -> bool {
        matches!(self.decide_for(access, target).await, AuthDecision::Allowed(_))
    }

    async fn decide_for(&self, access: Access, target: AuthTarget<'_>) -> AuthDecision {
        let Self { authorizer, address, .. } = self;
        match &self.proof {
            Proof::Credentials(credentials) => {
                authorizer.authorize(access, target, credentials.as_ref(), *address).await
            }
            Proof::LfsToken(token) if target.id != Some(token.repository) => AuthDecision::Hidden,
            Proof::LfsToken(token) if access > token.access => AuthDecision::ReadOnly,
            Proof::LfsToken(token) => match &token.issued_to {
                Holder::Anonymous => authorizer.authorize(access, target, None, *address).await,
                Holder::Reference(reference) => {
                    authorizer.authorize_reference(access, target, reference, *address).await
                }
                Holder::Password(password) => {
                    authorizer.authorize(access, target, Some(password), *address).await
                }
            },
        }
    }

    /// Notes where the request comes from, for the push log.
    pub(super) async fn record_origin(&self) {
        let address = self.address.to_canonical();
        let credential = match &self.proof {
            Proof::Credentials(Some(credentials)) => {
                self.authorizer.credential_name(credentials, self.address).await
            }
            Proof::Credentials(None) | Proof::LfsToken(_) => None,
        };
        self.origin.get_or_init(|| PushOrigin { address, credential });
    }

    pub(super) async fn recheck(&self, target: AuthTarget<'_>) -> Result<(), Refusal> {
        match self.decide(target).await {
            // The request's refs were checked against the first limit.
            AuthDecision::Allowed(Allowance { refs: Some(refs), .. })
                if self.ref_limit() != Some(refs.as_slice()) =>
            {
                Err(access_revoked())
            }
            AuthDecision::Allowed(_) => Ok(()),
            AuthDecision::Unavailable => Err(authorizer_unavailable()),
            AuthDecision::Hidden
            | AuthDecision::UpstreamOnly(_)
            | AuthDecision::ReadOnly
            | AuthDecision::Unauthenticated => Err(access_revoked()),
        }
    }

    /// Makes a request body fail once the client has lost its access.
    pub(super) fn guard(self: &Arc<Self>, body: ByteStream, target: AuthTarget<'_>) -> ByteStream {
        let claim = Arc::clone(self);
        let name: Arc<str> = target.name.into();
        let id = target.id;
        with_recheck(body, move || {
            let claim = Arc::clone(&claim);
            let name = Arc::clone(&name);
            async move {
                let result = claim.recheck(AuthTarget { name: &name, id }).await;
                result.map_err(|error| io::Error::other(claim.lost.get_or_init(|| error).clone()))
            }
        })
    }
}

impl AccessCheck for AccessClaim {
    fn verify<'a>(
        &'a self,
        repository: RepositoryId,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(self.recheck(AuthTarget { name, id: Some(repository) }))
    }

    fn ref_limit(&self) -> Option<&[String]> {
        self.granted.get()?.refs.as_deref()
    }

    fn origin(&self) -> Option<&PushOrigin> {
        self.origin.get()
    }
}
