//! The registry of streams declared at run time through the control API, stored in the journal.
//!
//! A mutation is validated, stored with its idempotency receipt and acknowledged. A worker thread then carries it out
//! by calling the broker through [`StreamLifecycleController`].

pub(crate) mod api_error;
pub(crate) mod cursor;
pub(crate) mod definition;
pub(crate) mod error;
mod external;
pub(crate) mod handle;
pub(crate) mod profile;
pub(crate) mod record;
pub(crate) mod runtime;
pub(crate) mod settings;
pub(crate) mod state;
pub(crate) mod store;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod validate;
pub(crate) mod worker;

pub use api_error::ControlApiError;
pub(crate) use cursor::StreamListCursor;
pub use definition::{StreamCreationPolicy, StreamDeclarationConstraints, StreamDefinition, StreamDefinitionLimits};
pub use error::StreamRegistryError;
pub use external::ExternalChangeGuard;
pub(crate) use handle::IdempotentStreamChangeRequest;
pub use handle::StreamRegistry;
pub use profile::{FullHistoryRequirement, StorageProfile};
pub(crate) use record::StreamChangeKind;
pub use record::{DesiredStreamState, StreamRegistryRecord};
pub use runtime::{
    OpenStreamParams, StartedStreamIdentity, StreamLifecycleController, StreamReadWriteAccess, StreamStateChangeError,
};
pub use settings::StreamRegistrySettings;
pub(crate) use store::StoredIdempotentResponse;
pub use store::{check_registry, read_declaration, read_declarations, sync_declaration};
pub(crate) use validate::{StreamChangeRequest, revision_etag};
