//! Coordination with changes that the stream manager makes to a declared stream outside the control API.

use streamcast_proto::DiagnosticDisplayExt as _;

use super::error::StreamRegistryError;
use super::handle::StreamRegistry;
use super::record::StreamChangeStatus;
use super::runtime::StreamLifecycleController;
use super::worker;

/// Excludes control operations on one stream. When dropped, it reloads the stream's declaration from the journal, and
/// starts or stops the stream as declared. Drop it only after the lock on the stream's name.
#[must_use]
pub(crate) struct ExternalChangeGuard<'a> {
    runtime: &'a dyn StreamLifecycleController,
    registry: StreamRegistry,
    name: String,
}

impl StreamRegistry {
    /// Prepares to migrate, retire, revive, restore or delete a stream outside the control API. Until the guard is
    /// dropped, requests that change the stream get `transition_pending`. An operation that has failed is no obstacle.
    ///
    /// # Errors
    /// [`StreamRegistryError::OperationPending`] if another change of a declared stream is queued or running.
    pub(crate) fn begin_external_change<'a>(
        &self,
        name: &str,
        runtime: &'a dyn StreamLifecycleController,
    ) -> Result<ExternalChangeGuard<'a>, StreamRegistryError> {
        // A request holds the store lock from its validation until it is visible in `state`.
        let _store = self.0.store();
        let mut state = self.0.state();
        let pending = state.records.get(name).and_then(|record| state.pending_of(record));
        let is_changing = state.records.contains_key(name) && state.external_changes.iter().any(|other| other == name);
        if is_changing || pending.is_some_and(|operation| operation.status != StreamChangeStatus::Failed) {
            return Err(StreamRegistryError::OperationPending { name: name.to_owned() });
        }
        state.external_changes.push(name.to_owned());
        Ok(ExternalChangeGuard { runtime, registry: self.clone(), name: name.to_owned() })
    }
}

impl ExternalChangeGuard<'_> {
    /// Takes over a declaration that was added to the journal under this guard, as a restore does. It must have no
    /// pending operation.
    ///
    /// # Errors
    /// Fails if the journal cannot be read or the declaration is corrupt.
    pub(crate) fn load_declaration(&self) -> Result<(), StreamRegistryError> {
        let inner = &self.registry.0;
        let Some(store) = inner.store() else { return Ok(()) };
        if let Some(record) = store.declaration(&self.name)? {
            let mut state = inner.state();
            state.records.insert(self.name.clone(), record);
            state.collection += 1;
        }
        Ok(())
    }

    fn reload(&self) -> Result<(), StreamRegistryError> {
        let inner = &self.registry.0;
        let Some(store) = inner.store().filter(|_| self.registry.declares(&self.name)) else { return Ok(()) };
        let stored = store.declaration(&self.name)?;
        inner.state().reload(&self.name, stored.clone());
        drop(store);
        if !inner.queue().open {
            return Ok(());
        }
        match stored {
            Some(record) if record.pending.is_none() => worker::settle(inner, self.runtime, record),
            Some(_) => {}
            None => self.runtime.release_unless_served(&self.name),
        }
        Ok(())
    }
}

impl Drop for ExternalChangeGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.reload() {
            tracing::error!(stream = self.name, error = %error.coded(), "cannot reload the stream's declaration");
        }
        let mut state = self.registry.0.state();
        if let Some(position) = state.external_changes.iter().position(|name| *name == self.name) {
            state.external_changes.swap_remove(position);
        }
    }
}
