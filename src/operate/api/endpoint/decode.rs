//! Decodes the path parameter and the request of an operation. Each decoder also states its schema,
//! so the OpenAPI document describes what the server accepts.

use super::OperationSchemas;
use crate::auth::csrf;
use crate::error::ApiError;
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::rejection::MissingJsonContentType;
use axum::extract::{FromRequest as _, FromRequestParts as _, Path, Query, Request};
use axum::http::Uri;
use serde::de::DeserializeOwned;
use trued_api_types::operation::encoding;
use utoipa::ToSchema;

/// A request that has been received but not yet decoded.
pub(crate) struct RawRequest {
    /// The path parameter, unescaped. Empty if the route has none.
    parameter: String,
    uri: Uri,
    /// The body, if the operation takes JSON.
    json: Bytes,
    /// The body of any other operation.
    pub(super) unread_body: Body,
}

impl RawRequest {
    pub(super) async fn read(request: Request, has_json_body: bool) -> Result<Self, ApiError> {
        let (mut parts, body) = request.into_parts();
        let parameter = Option::<Path<String>>::from_request_parts(&mut parts, &())
            .await
            .map_err(|rejection| ApiError::bad_request(rejection.body_text()))?
            .map(|Path(parameter)| parameter)
            .unwrap_or_default();
        let uri = parts.uri.clone();
        if !has_json_body {
            return Ok(Self { parameter, uri, json: Bytes::new(), unread_body: body });
        }
        if csrf::media_type(&parts.headers) != "application/json" {
            return Err(ApiError::bad_request(MissingJsonContentType::default().body_text()));
        }
        let json = Bytes::from_request(Request::from_parts(parts, body), &())
            .await
            .map_err(|rejection| ApiError::bad_request(rejection.body_text()))?;
        Ok(Self { parameter, uri, json, unread_body: Body::empty() })
    }

    fn query<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        match Query::<T>::try_from_uri(&self.uri) {
            Ok(Query(query)) => Ok(query),
            Err(rejection) => Err(ApiError::bad_request(rejection.body_text())),
        }
    }
}

/// A type of path parameter.
pub(crate) trait DecodeParameter: Sized {
    fn decode(raw: &RawRequest) -> Result<Self, ApiError>;
    fn describe(schemas: &mut OperationSchemas);
}

impl DecodeParameter for () {
    fn decode(_: &RawRequest) -> Result<Self, ApiError> {
        Ok(())
    }

    fn describe(_: &mut OperationSchemas) {}
}

impl DecodeParameter for String {
    fn decode(raw: &RawRequest) -> Result<Self, ApiError> {
        Ok(raw.parameter.clone())
    }

    fn describe(schemas: &mut OperationSchemas) {
        schemas.set_parameter::<Self>();
    }
}

impl DecodeParameter for i64 {
    fn decode(raw: &RawRequest) -> Result<Self, ApiError> {
        let text = &raw.parameter;
        // Worded like axum's other rejections of a path.
        text.parse().map_err(|_| {
            ApiError::bad_request(format!("Invalid URL: Cannot parse `{text}` to a `i64`"))
        })
    }

    fn describe(schemas: &mut OperationSchemas) {
        schemas.set_parameter::<Self>();
    }
}

/// An encoding that can carry a request of type `T`.
pub(crate) trait DecodeRequest<T> {
    const HAS_JSON_BODY: bool = false;

    fn decode(raw: &RawRequest) -> Result<T, ApiError>;
    fn describe(schemas: &mut OperationSchemas);
}

impl DecodeRequest<()> for encoding::Empty {
    fn decode(_: &RawRequest) -> Result<(), ApiError> {
        Ok(())
    }

    fn describe(_: &mut OperationSchemas) {}
}

impl<T: DeserializeOwned + ToSchema> DecodeRequest<T> for encoding::Query {
    fn decode(raw: &RawRequest) -> Result<T, ApiError> {
        raw.query()
    }

    fn describe(schemas: &mut OperationSchemas) {
        schemas.set_query::<T>();
    }
}

impl<T: DeserializeOwned + ToSchema> DecodeRequest<T> for encoding::Json {
    const HAS_JSON_BODY: bool = true;

    fn decode(raw: &RawRequest) -> Result<T, ApiError> {
        match Json::<T>::from_bytes(&raw.json) {
            Ok(Json(request)) => Ok(request),
            Err(rejection) => Err(ApiError::bad_request(rejection.body_text())),
        }
    }

    fn describe(schemas: &mut OperationSchemas) {
        schemas.set_json_body::<T>();
    }
}

impl<T: DeserializeOwned + ToSchema> DecodeRequest<T> for encoding::Upload {
    fn decode(raw: &RawRequest) -> Result<T, ApiError> {
        raw.query()
    }

    fn describe(schemas: &mut OperationSchemas) {
        schemas.set_query::<T>();
        schemas.set_binary_body();
    }
}
