//! The registry of streams declared at run time through the control API, stored in its own SQLite database.
//!
//! A mutation is validated, stored with its idempotency receipt and acknowledged. A worker thread then carries it out
//! by calling the broker through [`StreamRuntime`].

mod book;
mod cursor;
mod definition;
mod error;
mod fault;
mod judge;
mod owner;
mod profile;
mod record;
mod runtime;
mod settings;
mod store;
#[cfg(test)]
pub(crate) mod tests;
mod worker;

pub use cursor::ListCursor;
pub use definition::{DefinitionRules, InitializationMode, StreamDefinition, StreamDefinitionLimits, json_member};
pub use error::RegistryError;
pub use fault::ControlApiError;
pub use judge::{AcceptedMutation, MutationContext, StreamMutation, revision_etag, validate_mutation};
pub use owner::{MutationRequest, StreamRegistry};
pub use profile::{HistoryGuard, StorageProfile};
pub use record::{
    ControlOperation, DesiredStreamState, ObservedStreamState, OperationKind, OperationStatus, RegistryRecord,
    StreamObservation,
};
pub use runtime::{DeclaredStreamSpec, StartedStream, StreamAdmission, StreamRuntime, TransitionError};
pub use settings::RegistrySettings;
pub use store::{
    MutationReceipt, REGISTRY_FILE, RETAINED_OPERATIONS, read_declaration, read_declarations, rebind_stream,
    undeclare_stream,
};
