//! Configuration of the registry.

use std::collections::{BTreeMap, BTreeSet};

use super::definition::StreamDeclarationConstraints;
use super::profile::FullHistoryRequirement;

/// Identity, limits and storage profiles of the control API.
#[derive(Debug, Clone)]
pub struct StreamRegistrySettings {
    /// Name of this broker. A registry can be opened only with the id that created it.
    pub broker_id: String,
    /// Maximum size of a control request body in bytes.
    pub control_max_bytes: usize,
    /// Limit on concurrent mutations, and on the number of streams with a pending operation.
    pub max_pending: usize,
    /// Storage profiles and message size limit against which declarations are validated.
    pub rules: StreamDeclarationConstraints,
    /// History guards by stream name.
    pub history_guards: BTreeMap<String, FullHistoryRequirement>,
    /// Names of the streams in the configuration file, which cannot be declared.
    pub static_names: BTreeSet<String>,
}

impl StreamRegistrySettings {
    /// Returns the defaults for a broker without a registry: the id `static` and no storage profiles.
    #[must_use]
    pub fn new(transport_max_bytes: u32) -> Self {
        Self {
            broker_id: "static".to_owned(),
            control_max_bytes: 262_144,
            max_pending: 32,
            rules: StreamDeclarationConstraints { profiles: BTreeMap::new(), transport_max_bytes },
            history_guards: BTreeMap::new(),
            static_names: BTreeSet::new(),
        }
    }
}
