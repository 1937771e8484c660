//! What a start would refuse, as far as it shows without the data root's journal.

use std::net::SocketAddr;
use std::path::Path;

use streamcast_lake::documents;
use streamcast_proto::schema::Schema;
use streamcast_proto::stream::place::is_in_bucket;
use streamcast_shards::listen::{self, ListenError};
use streamcast_sys::telemetry::Vitals;

use super::error::BrokerError;
use super::{access, build, directories, tables};
use crate::config::{Config, Refusal, Setting, StreamConfig};

/// Looks at what a configuration names: policy and keys, certificates, addresses, the data root's path, and the columns of
/// the streams. Nothing is changed.
///
/// # Errors
/// The first thing that would keep a broker from starting.
pub fn check(config: &Config) -> Result<(), BrokerError> {
    directories::check(config)?;
    report_ignored(config);
    access::gate(config, || (), &Vitals::default())?;
    access::certificates(config, false)?;
    let root = resolved(&config.root);
    // Its documents name it, whatever streams there will be.
    documents::default_prefix(&root, "stream", "stream")?;
    for declared in &config.streams {
        build::check_name(declared)?;
        let is_new = !root.join(&declared.name).exists();
        build::compile(declared, is_new)?;
        if declared.durable {
            documents::default_prefix(&root, &declared.name, &declared.name)?;
            if is_new {
                documents::check_new(&root, &declared.name, declared.published.as_deref())?;
            }
        }
    }
    Ok(())
}

/// Warns of words in schemas that have no effect. In TOML every key below a table of a schema is such a word, `published` too.
pub(super) fn report_ignored(config: &Config) {
    for declared in &config.streams {
        let Some(mut document) = declared.schema.clone() else { continue };
        if let Some(root) = document.as_object_mut() {
            // Nobody expects anything of `$schema` or `$id`.
            root.retain(|word, _| !word.starts_with('$'));
        }
        if let Err(error) = Schema::compile_strict(&document, declared.durable) {
            tracing::warn!(
                stream = declared.name,
                %error,
                "a part of a schema is passed over; keys of the stream or the broker have to stand above the schema's tables"
            );
        }
    }
}

/// What would keep a broker from starting or publishing here and now, but perhaps not one that a service manager starts: that may pass
/// it sockets, and run it later, as another user and in another environment.
pub fn doubts(config: &Config) -> impl Iterator<Item = Refusal> {
    let one_address = config.control_listen.filter(|address| excludes(*address, config.listen)).map(|address| {
        let error = BrokerError::OneAddress { address, listen: config.listen };
        Refusal {
            setting: Setting::ControlListen,
            message: format!("{error}, unless a service manager passes the sockets"),
        }
    });
    let addresses = one_address.into_iter().chain(absent_addresses(config));
    addresses.chain(directories::unwritable(config)).chain(places(config)).chain(profiles(config))
}

/// Addresses that no interface has. Their ports are not asked for: the broker that is to be replaced may have them.
fn absent_addresses(config: &Config) -> impl Iterator<Item = Refusal> {
    let addresses = [(Setting::Listen, Some(config.listen)), (Setting::ControlListen, config.control_listen)];
    addresses.into_iter().filter_map(|(setting, address)| {
        let mut address = address?;
        address.set_port(0);
        let Err(ListenError::Refused { source, .. }) = listen::bind(address, 1) else { return None };
        let message = format!("cannot listen on {} here and now: {source}; name an address of this host", address.ip());
        Some(Refusal { setting, message })
    })
}

/// Where streams could not publish: a bucket that there is no way to, or a directory that is in use. Only the journal knows whether
/// that is by this very stream.
fn places(config: &Config) -> impl Iterator<Item = Refusal> {
    let root = resolved(&config.root);
    config.streams.iter().filter_map(move |StreamConfig { name, published, .. }| {
        let published = published.as_deref()?;
        let message = if is_in_bucket(published) {
            tables::s3(config).check().err()?.to_string()
        } else if root.join(name).exists() {
            return None;
        } else {
            let error = documents::check_unused(&root, name, published).err()?;
            format!("unless the journal has this stream already, a start is refused: {error}")
        };
        Some(Refusal { setting: Setting::stream(name, "published"), message })
    })
}

/// Storage profiles under which no stream could be made. A start goes on, for those that it has may be elsewhere.
fn profiles(config: &Config) -> impl Iterator<Item = Refusal> {
    config.registry.iter().flat_map(|registry| &registry.profiles).filter_map(|profile| {
        let message = match documents::local_path(profile.published.as_deref()?) {
            Some(path) => format!(
                "{}: this user cannot keep tables there: {}",
                path.display(),
                directories::may_write(&path).err()?
            ),
            None => tables::s3(config).check().err()?.to_string(),
        };
        Some(Refusal { setting: Setting::Profile(profile.name.clone()), message })
    })
}

/// Whether a socket on one address leaves the other to nobody else.
pub(super) fn excludes(one: SocketAddr, other: SocketAddr) -> bool {
    // `[::]` takes what comes by IPv4 as well.
    let covers = |all: SocketAddr, ip: SocketAddr| all.ip().is_unspecified() && (all.is_ipv6() || ip.is_ipv4());
    one.port() != 0
        && one.port() == other.port()
        && (one.ip() == other.ip() || covers(one, other) || covers(other, one))
}

/// The data root as its documents will name it; the links of one that is still to be made are not known.
fn resolved(root: &Path) -> std::path::PathBuf {
    root.canonicalize().or_else(|_| std::path::absolute(root)).unwrap_or_else(|_| root.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_sockets_need_two_addresses() {
        for (one, other, excluded) in [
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
            assert_eq!((excludes(one, other), excludes(other, one)), (excluded, excluded), "{one} {other}");
        }
    }
}
