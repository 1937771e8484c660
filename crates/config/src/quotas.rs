//! The `[quotas]` section: limits per principal, and per address for anonymous clients.

use std::collections::BTreeMap;

use serde::Deserialize;
use streamcast_auth::{Quota, QuotaConfig, QuotaLimits};

use super::values::{BoundedBytes, BoundedInt, TomlTable};

type QuotaCount = BoundedInt<0, 1_000_000_000>;

/// Defines a section with a key for each quota. `#[serde(flatten)]` would lose the error for unknown keys.
macro_rules! quota_section {
    ($(#[$about:meta])* $name:ident { $($more:tt)* }) => {
        $(#[$about])*
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(super) struct $name {
            connections: Option<QuotaCount>,
            waiting_readers: Option<QuotaCount>,
            feeds: Option<QuotaCount>,
            publish_rows_per_s: Option<QuotaCount>,
            publish_bytes_per_s: Option<BoundedBytes<0, { 1 << 34 }>>,
            streams: Option<QuotaCount>,
            publisher_ids: Option<QuotaCount>,
            idempotency_keys_per_hour: Option<QuotaCount>,
            $($more)*
        }

        impl $name {
            fn limits(&self) -> QuotaLimits {
                QuotaLimits::default()
                    .with(Quota::Connections, self.connections.map(BoundedInt::get))
                    .with(Quota::WaitingReaders, self.waiting_readers.map(BoundedInt::get))
                    .with(Quota::Feeds, self.feeds.map(BoundedInt::get))
                    .with(Quota::PublishRows, self.publish_rows_per_s.map(BoundedInt::get))
                    .with(Quota::PublishBytes, self.publish_bytes_per_s.map(BoundedInt::get))
                    .with(Quota::Streams, self.streams.map(BoundedInt::get))
                    .with(Quota::PublisherIds, self.publisher_ids.map(BoundedInt::get))
                    .with(Quota::IdempotencyKeys, self.idempotency_keys_per_hour.map(BoundedInt::get))
            }
        }
    };
}

quota_section! {
    /// A `[quotas.principals.NAME]` section, as written.
    PrincipalQuotasTomlSection {}
}

quota_section! {
    /// The `[quotas]` section, as written.
    QuotasTomlSection {
        #[serde(default)]
        principals: BTreeMap<String, TomlTable<PrincipalQuotasTomlSection>>,
    }
}

impl QuotasTomlSection {
    pub(super) fn resolve(self) -> QuotaConfig {
        let limits = self.limits();
        QuotaConfig {
            limits,
            principals: self.principals.into_iter().map(|(name, it)| (name, it.0.limits())).collect(),
        }
    }
}
