//! OpenAPI schemas and error responses of the control API.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use streamcast_streams::ControlApiError;
use utoipa::openapi::header::HeaderBuilder;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{AdditionalProperties, Object, ObjectBuilder, Type};
use utoipa::openapi::{ContentBuilder, Ref, RefOr, Required, Response, ResponseBuilder, Schema as ApiSchema};
use utoipa::{IntoParams, IntoResponses, OpenApi, ToSchema};

use crate::http::openapi::{AUTHENTICATION_ERRORS, error_responses};
use crate::http::response::ErrorEnvelope;

/// OpenAPI description of the control API's routes.
#[derive(OpenApi)]
#[openapi(
    paths(
        super::routes::capabilities,
        super::routes::list,
        super::routes::view,
        super::routes::define,
        super::routes::desire,
        super::routes::migrate,
        super::routes::operation
    ),
    components(schemas(ErrorEnvelope, super::routes::Receipt)),
    tags((name = "control", description = "Declare, serve, stop, migrate and retire streams at run time"))
)]
pub(crate) struct ControlRoutesOpenApiDoc;

/// Declaration of a stream: its schema, storage and limits.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "used only for its OpenAPI schema")]
#[schema(as = Declaration)]
pub(crate) struct DeclareStreamRequestDoc {
    /// The stream's columns as a JSON Schema. Keywords that would have no effect are rejected.
    #[schema(schema_with = row_schema)]
    schema: Value,
    /// Name of one of the broker's storage profiles.
    storage_profile: String,
    /// Columns by which the Iceberg tables are sorted. They must be distinct and declared in the schema.
    #[schema(required = false)]
    sort_by: Vec<String>,
    /// Key columns for `snapshot=latest`. If absent, the stream keeps its stored key.
    #[schema(required = false, max_items = 16)]
    key: Vec<String>,
    /// The event-time column, or null for none. If absent, the stream keeps its stored setting.
    #[schema(required = false)]
    time: Option<String>,
    /// Columns by which duplicate rows are dropped. If absent, the stream keeps its stored ones.
    #[schema(required = false)]
    unique: Vec<String>,
    /// Microseconds for which a stored row makes its duplicates be dropped; at first 10 minutes.
    #[schema(required = false, minimum = 1_000)]
    unique_window_us: i64,
    /// Whether the stream must already exist (`open_existing`) or is created when it is first started.
    #[schema(required = false, default = "open_existing", schema_with = initialization)]
    initialization: String,
    /// Whether publishers may use sequence numbers for exactly-once delivery.
    #[schema(required = false, default = false)]
    exactly_once: bool,
    /// Whether subscribers that replay old rows may be served from the stream's Iceberg table.
    #[schema(required = false, default = true)]
    replay_published: bool,
    /// Whether frames of several publishers may share a transaction.
    #[schema(required = false, default = true)]
    group_commit: bool,
    /// Maximum number of rows that a replay may reach back; null for no limit.
    #[schema(required = false, default = 100_000, minimum = 0, nullable)]
    max_replay: Option<i64>,
    #[schema(required = false, inline)]
    limits: StreamLimitsOpenApiDoc,
}

/// Backlog and size limits of the stream.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "used only for its OpenAPI schema")]
#[schema(as = Limits)]
pub(crate) struct StreamLimitsOpenApiDoc {
    /// Maximum number of frames that a subscriber may lag behind.
    #[schema(required = false, default = 8_192, minimum = 1)]
    max_backlog: i64,
    /// Maximum number of rows from all publishers waiting for the writer.
    #[schema(required = false, default = 65_536, minimum = 1)]
    max_inbound: i64,
    /// Maximum number of unacknowledged frames per publisher.
    #[schema(required = false, default = 64, minimum = 1)]
    max_in_flight: i64,
    /// Maximum size of a publish frame in bytes. Defaults to, and may not exceed, the broker's `transport_max_bytes`.
    #[schema(required = false, minimum = 1)]
    max_message_bytes: u32,
}

/// Request to set the desired state of a stream.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "used only for its OpenAPI schema")]
#[schema(as = DesiredState)]
pub(crate) struct SetStreamStateRequestDoc {
    #[schema(schema_with = desired)]
    state: String,
}

/// Request to start a new log with a different schema or sort order.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "used only for its OpenAPI schema")]
#[schema(as = Migration)]
pub(crate) struct SchemaMigrationRequestDoc {
    /// Current UUID of the stream, which guards against migrating another stream of the same name.
    stream_id: String,
    /// The stream's columns after the migration, as a JSON Schema.
    #[schema(schema_with = row_schema)]
    schema: Value,
    /// Columns by which the stream's Iceberg table is sorted after the migration.
    sort_by: Vec<String>,
}

fn string_enum(list: &[&str]) -> Object {
    ObjectBuilder::new().schema_type(Type::String).enum_values(Some(list.iter().copied())).build()
}

fn initialization() -> Object {
    string_enum(&["open_existing", "create_if_absent"])
}

fn desired() -> Object {
    string_enum(&["serving", "stopped", "retired"])
}

/// Describes a stream schema in outline only, as its rules are too interdependent to express in JSON Schema.
fn row_schema() -> ApiSchema {
    // Allow additional properties explicitly, because some OpenAPI client generators reject them by default.
    let open = || {
        ObjectBuilder::new().schema_type(Type::Object).additional_properties(Some(AdditionalProperties::FreeForm(true)))
    };
    let properties = open().description(Some("The columns in order, each with the JSON Schema of its values"));
    let required = utoipa::openapi::ArrayBuilder::new().items(Object::with_type(Type::String));
    open()
        .property("type", string_enum(&["object"]))
        .property("properties", properties)
        .property("required", required)
        .required("properties")
        .into()
}

/// OpenAPI parameter for the `Idempotency-Key` header.
pub(crate) struct IdempotencyKeyHeader;

impl IntoParams for IdempotencyKeyHeader {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let text = ObjectBuilder::new()
            .schema_type(Type::String)
            .min_length(Some(1))
            .max_length(Some(128))
            .pattern(Some("^[!-~]+$"));
        let key = ParameterBuilder::new()
            .name("Idempotency-Key")
            .parameter_in(ParameterIn::Header)
            .required(Required::True)
            .description(Some("A retry with the same key gets the original response and has no further effect"))
            .schema(Some(text));
        vec![key.build()]
    }
}

/// OpenAPI parameters for the `If-Match` and `If-None-Match` headers.
pub(crate) struct PreconditionHeaders;

impl IntoParams for PreconditionHeaders {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let described = [
            ("If-Match", "Current ETag of the stream; required to change an existing stream"),
            ("If-None-Match", "`*`; required to declare a new stream"),
        ];
        let field = |(name, description)| {
            let field = ParameterBuilder::new().name(name).parameter_in(ParameterIn::Header);
            let field = field.required(Required::False).description(Some(description));
            field.schema(Some(Object::with_type(Type::String))).build()
        };
        described.map(field).into()
    }
}

/// OpenAPI description of the 200 and 202 responses to an accepted mutation.
pub(crate) struct Http200Or202ResponseDocs;

/// OpenAPI description of the 202 response to a migration, which is never a no-op.
pub(crate) struct MigrationAcceptedResponseDoc;

impl IntoResponses for MigrationAcceptedResponseDoc {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        Http200Or202ResponseDocs::responses().into_iter().filter(|(status, _)| status == "202").collect()
    }
}

impl IntoResponses for Http200Or202ResponseDocs {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        let described = [
            ("200", "The stream is already in the requested state"),
            ("202", "The operation is stored and runs in the background"),
        ];
        let describe = |(status, description): (&str, &str)| {
            let header = || HeaderBuilder::new().schema(Some(Object::with_type(Type::String))).build();
            let response = ResponseBuilder::new()
                .description(description)
                .content("application/json", json_content("Receipt"))
                .header("ETag", header())
                .header("Location", header());
            (status.to_owned(), RefOr::T(response.build()))
        };
        described.map(describe).into()
    }
}

macro_rules! error_responses {
    ($(#[$about:meta] $name:ident: [$($list:expr),*], $($fault:ident),+;)+) => {$(
        #[$about]
        pub(crate) struct $name;

        impl IntoResponses for $name {
            fn responses() -> BTreeMap<String, RefOr<Response>> {
                let lists: &[&[ControlApiError]] = &[$($list,)* &[$(ControlApiError::$fault),+]];
                let faults = lists.concat();
                let codes: Vec<_> = faults.into_iter().map(|error| (super::status::status_of(error), error.code())).collect();
                error_responses("ErrorEnvelope", &[AUTHENTICATION_ERRORS, codes.as_slice()].concat())
            }
        }
    )+};
}

/// Errors that any control API mutation can return.
const MUTATION_ERRORS: &[ControlApiError] = &[
    ControlApiError::QueryNotAllowed,
    ControlApiError::IdempotencyKeyRequired,
    ControlApiError::InvalidIdempotencyKey,
    ControlApiError::JsonRequired,
    ControlApiError::IdentityEncodingRequired,
    ControlApiError::BodyTooLarge,
    ControlApiError::InvalidJson,
    ControlApiError::ControlBusy,
    ControlApiError::ControlEnded,
    ControlApiError::StaticStream,
    ControlApiError::ManagementDisabled,
    ControlApiError::IdempotencyMismatch,
    ControlApiError::BrokerStopping,
    ControlApiError::InvalidName,
    ControlApiError::PreconditionRequired,
    ControlApiError::PreconditionFailed,
    ControlApiError::TransitionPending,
    ControlApiError::HistoryPrefixProtected,
    ControlApiError::OperationQueueFull,
    ControlApiError::InternalError,
];

error_responses! {
    /// Error responses of getting the broker's capabilities or the caller's access.
    CallerInfoErrors: [], Forbidden, BrokerUnavailable;
    /// Error responses of listing streams.
    ListStreamsErrors: [], InvalidPagination, CollectionChanged, ProfileRevisionChanged, BrokerUnavailable;
    /// Error responses of listing principals and keys.
    ListAccessErrors: [], InvalidPagination;
    /// Error responses of getting a stream.
    GetStreamErrors: [], UnknownStream, ProfileRevisionChanged, BrokerUnavailable;
    /// Error responses of getting an operation.
    GetOperationErrors: [], UnknownOperation, BrokerUnavailable;
    /// Error responses of declaring a stream.
    DeclareStreamErrors: [MUTATION_ERRORS], InvalidDeclaration, MustBeStopped, MigrationRequired, ImmutableStorage,
        ForeignStream, QuotaExceeded;
    /// Error responses of setting a stream's desired state.
    SetDesiredStateErrors: [MUTATION_ERRORS], UnknownStream, InvalidDesired, RetiredStream, UnboundStream;
    /// Error responses of migrating a stream.
    MigrateStreamErrors: [MUTATION_ERRORS], UnknownStream, InvalidMigration, InvalidDeclaration, IdentityMismatch, MustBeStopped;
}

fn json_content(schema: &str) -> utoipa::openapi::Content {
    ContentBuilder::new().schema(Some(Ref::from_schema_name(schema))).build()
}
