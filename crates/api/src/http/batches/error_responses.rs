//! The error statuses and codes of each batch API route, for the OpenAPI document. The Python tests provoke each of
//! them and check that no others occur.

use std::collections::BTreeMap;

use utoipa::IntoResponses;
use utoipa::openapi::{RefOr, Response};

use crate::http::openapi::{AUTHENTICATION_ERRORS, error_responses};

type StatusAndCode = (u16, &'static str);

const QUOTA_ERROR: StatusAndCode = (429, "quota_exceeded");
const BODY_ERRORS: &[StatusAndCode] = &[
    (400, "invalid_json"),
    (400, "invalid_request"),
    (413, "request_too_large"),
    (415, "identity_encoding_required"),
    (503, "unavailable"),
];
const LARGE_BODY_ERRORS: &[StatusAndCode] = &[(409, "idempotency_key_reused"), (429, "too_many_requests")];
const STREAM_ERRORS: &[StatusAndCode] = &[
    (400, "invalid_request"),
    (404, "stream_not_found"),
    (409, "stream_not_durable"),
    (410, "stream_deleted"),
    (503, "unavailable"),
];

macro_rules! error_responses {
    ($(#[$about:meta] $name:ident: $($codes:expr),+;)+) => {$(
        #[$about]
        pub(crate) struct $name;

        impl IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                error_responses("BatchError", &[AUTHENTICATION_ERRORS, $($codes),+].concat())
            }
        }
    )+};
}

error_responses! {
    /// Error responses of reading a stream's retention.
    GetRetentionErrors: STREAM_ERRORS;
    /// Error responses of setting a stream's retention.
    SetRetentionErrors: STREAM_ERRORS, BODY_ERRORS, &[(409, "history_is_guarded")];
    /// Error responses of listing named cursors.
    ListCursorsErrors: STREAM_ERRORS;
    /// Error responses of storing a named cursor.
    SetCursorErrors: STREAM_ERRORS, BODY_ERRORS, &[(409, "too_many_cursors")];
    /// Error responses of deleting a named cursor.
    DeleteCursorErrors: STREAM_ERRORS;
    /// Error responses of reading the forming rows of a view.
    FormingErrors: STREAM_ERRORS, &[(400, "invalid_where"), (409, "no_windows"), (429, "too_many_requests"), QUOTA_ERROR];
    /// Error responses of listing streams.
    ListStreamsErrors: &[(400, "invalid_request")];
    /// Error responses of creating a stream.
    CreateStreamErrors: BODY_ERRORS, &[(400, "invalid_name"), (400, "invalid_validator"), (400, "invalid_view"), (409, "stream_exists"), (422, "invalid_schema"), QUOTA_ERROR];
    /// Error responses of getting a stream.
    GetStreamErrors: STREAM_ERRORS;
    /// Error responses of setting a stream's validator.
    UpdateStreamErrors: STREAM_ERRORS, BODY_ERRORS, &[(400, "invalid_validator"), (409, "stream_is_view")];
    /// Error responses of deleting a stream.
    DeleteStreamErrors: STREAM_ERRORS, &[(409, "stream_is_configured"), (409, "stream_is_declared"), (409, "stream_is_taken_over")];
    /// Error responses of inserting entries.
    InsertErrors: STREAM_ERRORS, BODY_ERRORS, LARGE_BODY_ERRORS, &[(409, "stream_retired"), (409, "stream_is_view"), (422, "validation_failed"), QUOTA_ERROR];
    /// Error responses of reading entries.
    ReadErrors: STREAM_ERRORS, &[
        (400, "invalid_cursor"),
        (400, "invalid_where"),
        (410, "cursor_expired"),
        (429, "too_many_requests"),
        QUOTA_ERROR,
    ];
    /// Error responses of erasing entries.
    EraseErrors: STREAM_ERRORS, BODY_ERRORS, LARGE_BODY_ERRORS, &[
        (400, "invalid_entry_id"),
        (400, "invalid_where"),
        (409, "history_is_guarded"),
        (409, "stream_is_view"),
    ];
    /// Error responses of listing erasures.
    ListErasuresErrors: STREAM_ERRORS;
}
