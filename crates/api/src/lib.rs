mod batches;
mod http;
mod registry;

pub use batches::waiters::CommitEvent;
pub use batches::write::retention::RetentionStatus;
pub use batches::{
    BatchApiError, BatchService, CommitWaiters, HTTP_SHARD_ID, InitialValidator, StreamCreation, StreamDirectory,
};
pub use http::console::{CONSOLE_STREAM, is_internal_stream};
pub use http::server::AdoptError;
pub use http::settings::HttpLimits;
pub use http::{
    HttpServerError, HttpServerHandle, HttpSettings, HttpUpgradeRequest, is_reserved_path, start_http_server,
};
pub use registry::definition::{DefinitionRules, InitializationMode, StreamDefinitionLimits};
pub use registry::{
    ControlApiError, DeclaredStreamSpec, DesiredStreamState, HistoryGuard, REGISTRY_FILE, RegistryError,
    RegistryRecord, RegistrySettings, StartedStream, StorageProfile, StreamAdmission, StreamDefinition, StreamRegistry,
    StreamRuntime, TransitionError, read_declaration, read_declarations, rebind_stream, undeclare_stream,
};
