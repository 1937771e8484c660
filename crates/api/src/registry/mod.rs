//! The registry of streams declared at run time through the control API, stored in its own SQLite database.
//!
//! A mutation is validated, stored with its idempotency receipt and acknowledged. A worker thread then carries it out
//! by calling the broker through [`StreamRuntime`].

pub(crate) mod api_error;
pub(crate) mod cursor;
pub(crate) mod definition;
pub(crate) mod error;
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
pub use definition::{
    StreamDeclarationConstraints, StreamDefinition, StreamDefinitionLimits, StreamInitializationMode,
};
pub use error::RegistryError;
pub(crate) use handle::MutationRequest;
pub use handle::StreamRegistry;
pub use profile::{FullHistoryRequirement, StorageProfile};
pub(crate) use record::OperationKind;
pub use record::{DesiredStreamState, RegistryRecord};
pub use runtime::{DeclaredStreamSpec, StartedStream, StreamReadWriteAccess, StreamRuntime, TransitionError};
pub use settings::RegistrySettings;
pub(crate) use store::MutationReceipt;
pub use store::{REGISTRY_FILE, read_declaration, read_declarations, rebind_stream, undeclare_stream};
pub(crate) use validate::{StreamMutation, revision_etag};
