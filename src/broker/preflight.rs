//! Configuration checks that do not open the journal, as used by `--check`.

use std::net::SocketAddr;
use std::path::Path;

use streamcast_config::{BrokerConfig, ConfigKey, ConfigValueError, StreamConfig};
use streamcast_lake::{check_directory_unused, check_new_stream_location, default_table_prefix, file_uri_to_path};
use streamcast_proto::{Schema, is_s3_uri, schema_warnings};
use streamcast_shards::{ListenError, bind_listeners};
use streamcast_streams::{check_name, compile_schema, store_config};
use streamcast_sys::PanicMonitor;

use super::error::{BrokerError, UnusableSettingError};
use super::host::directories;
use super::relay::UpstreamGroup;
use super::security;

/// Validates the policy, keys, certificates, directories and stream schemas that `config` names, without changing
/// anything.
///
/// # Errors
/// Returns the first problem that would prevent the broker from starting.
pub(crate) fn check_config(config: &BrokerConfig) -> Result<(), BrokerError> {
    directories::check_directories(config)?;
    warn_of_ignored_keywords(config);
    security::open_authenticator(config, || (), &PanicMonitor::default())?;
    security::load_certificates(config, false)?;
    UpstreamGroup::load_all(config)?;
    let root = resolve_root(&config.root);
    // Check that the data root's path can be expressed as a `file://` URI, as stream metadata stores it. A dummy stream
    // name is used, so that the check runs even if no stream is configured.
    default_table_prefix(&root, "stream", "stream")?;
    for declared in &config.streams {
        check_name(declared)?;
        let is_new = !root.join(&declared.name).exists();
        compile_schema(declared, is_new)?;
        if declared.durable {
            default_table_prefix(&root, &declared.name, &declared.name)?;
            if is_new {
                check_new_stream_location(
                    &root,
                    &declared.name,
                    declared.published.as_deref().or(config.published.as_deref()),
                )?;
            }
        }
    }
    Ok(())
}

/// Warns of unenforced keywords in the configured JSON Schemas, which do not prevent an existing or live-only stream
/// from starting. They often mean a misplaced stream setting: TOML makes a key such as `published` part of the schema
/// if it is written below the schema's table header.
pub(crate) fn warn_of_ignored_keywords(config: &BrokerConfig) {
    for declared in &config.streams {
        let Some(document) = &declared.schema else { continue };
        for warning in schema_warnings(document) {
            tracing::warn!(stream = declared.name, "{warning}");
        }
        // Compile as live-only, because field names are checked when the stream starts.
        if let Err(error) = Schema::compile_new(document, false) {
            tracing::warn!(
                stream = declared.name,
                %error,
                "a schema keyword is not enforced, and a new stream or a migration refuses it; in TOML, stream and \
                 broker keys must come before the schema's tables"
            );
        }
    }
}

/// Warns if `busy_poll` does not apply to every shard and the writer.
pub(crate) fn warn_of_sleeping_threads(config: &BrokerConfig, plan: &streamcast_sys::ThreadCpuAssignment) {
    let shards = (0..plan.shards.len()).filter(|shard| !plan.may_shard_spin(*shard)).count();
    let writer = !plan.may_writer_spin();
    if config.busy_poll && (shards > 0 || writer) {
        tracing::warn!(shards, writer, "busy_poll is off for threads that share their core; see --background-cores");
    }
}

/// Lists problems that would stop the broker in the current environment. They are only warnings, because a service
/// manager may pass sockets and run the broker later, as another user or with other variables.
pub(crate) fn config_warnings(config: &BrokerConfig) -> impl Iterator<Item = ConfigValueError> {
    let conflict = config.control_listen.filter(|address| addresses_conflict(*address, config.listen)).map(|address| {
        let error = BrokerError::AddressConflict { address, listen: config.listen };
        UnusableSettingError::UnlessSocketActivated(error).for_key(ConfigKey::ControlListen)
    });
    let addresses = conflict.into_iter().chain(unavailable_addresses(config));
    addresses
        .chain(directories::unwritable_directories(config))
        .chain(unusable_table_locations(config))
        .chain(unusable_profiles(config))
}

/// Listen addresses that no local interface has. Ports are not checked: a broker that is about to be replaced may still
/// hold them.
fn unavailable_addresses(config: &BrokerConfig) -> impl Iterator<Item = ConfigValueError> {
    config.listen_addresses().filter_map(|(key, mut address)| {
        address.set_port(0);
        let Err(ListenError::Io { source, .. }) = bind_listeners(address, 1) else { return None };
        Some(UnusableSettingError::AddressNotLocal { ip: address.ip(), source }.for_key(key))
    })
}

/// Reports unusable table locations (`published`) of the configured streams: an invalid S3 configuration, or a local
/// directory that is already in use. Without opening the journal, this check cannot know whether the directory belongs
/// to the same stream.
fn unusable_table_locations(config: &BrokerConfig) -> impl Iterator<Item = ConfigValueError> {
    let root = resolve_root(&config.root);
    config.streams.iter().filter_map(move |StreamConfig { name, published, .. }| {
        let published = published.as_deref()?;
        let key = ConfigKey::stream(name, "published");
        if is_s3_uri(published) {
            Some(ConfigValueError::new(key, &store_config(config).s3_for(published).check().err()?))
        } else if root.join(name).exists() {
            None
        } else {
            let error = check_directory_unused(&root, name, published).err()?;
            Some(UnusableSettingError::UnlessStreamExists(error).for_key(key))
        }
    })
}

/// Reports the storage profiles and the default table location if they are unusable for new streams. They do not
/// prevent the broker from starting, because existing streams may use other locations.
fn unusable_profiles(config: &BrokerConfig) -> impl Iterator<Item = ConfigValueError> {
    let profiles = config.registry.iter().flat_map(|registry| &registry.profiles);
    let locations = profiles.map(|profile| (ConfigKey::Profile(profile.name.clone()), &profile.published));
    locations.chain([(ConfigKey::Published, &config.published)]).filter_map(|(key, published)| {
        let published = published.as_deref()?;
        Some(match file_uri_to_path(published) {
            Some(path) => {
                let source = directories::check_writable(&path).err()?;
                UnusableSettingError::NotWritable { path, role: "the table directory", source }.for_key(key)
            }
            None => ConfigValueError::new(key, &store_config(config).s3_for(published).check().err()?),
        })
    })
}

/// Whether binding one address prevents binding the other.
pub(crate) fn addresses_conflict(one: SocketAddr, other: SocketAddr) -> bool {
    // `[::]` also accepts IPv4 connections.
    let covers = |all: SocketAddr, ip: SocketAddr| all.ip().is_unspecified() && (all.is_ipv6() || ip.is_ipv4());
    one.port() != 0
        && one.port() == other.port()
        && (one.ip() == other.ip() || covers(one, other) || covers(other, one))
}

/// The data root's path as stream metadata will store it: canonical if the directory exists, otherwise absolute.
fn resolve_root(root: &Path) -> std::path::PathBuf {
    root.canonicalize().or_else(|_| std::path::absolute(root)).unwrap_or_else(|_| root.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_addresses_conflict() {
        for (one, other, conflict) in [
            ("127.0.0.1:80", "127.0.0.1:80", true),
            ("127.0.0.1:80", "127.0.0.1:81", false),
            ("127.0.0.1:80", "127.0.0.2:80", false),
            ("127.0.0.1:0", "127.0.0.1:0", false),
            ("0.0.0.0:80", "127.0.0.1:80", true),
            ("0.0.0.0:80", "[::1]:80", false),
            ("[::]:80", "127.0.0.1:80", true),
            ("[::]:80", "0.0.0.0:80", true),
            ("[::]:80", "[::1]:80", true),
        ] {
            let (one, other) = (one.parse().unwrap(), other.parse().unwrap());
            assert_eq!(
                (addresses_conflict(one, other), addresses_conflict(other, one)),
                (conflict, conflict),
                "{one} {other}"
            );
        }
    }
}
