//! What a start would refuse, as far as it shows without the data root's journal.

use std::net::SocketAddr;
use std::path::Path;

use super::error::BrokerError;
use super::{access, build, directories};
use crate::config::{Config, Refusal, Setting};
use crate::lake::documents;

/// Looks at what a configuration names: policy and keys, certificates, addresses, the data root's path, and the columns of
/// the streams. Nothing is changed.
///
/// # Errors
/// The first thing that would keep a broker from starting.
pub fn check(config: &Config) -> Result<(), BrokerError> {
    directories::check(config)?;
    access::gate(config)?;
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

/// What would keep a broker from starting here and now, but not one that a service manager starts: that may pass it sockets, and
/// run it as another user.
pub fn doubts(config: &Config) -> impl Iterator<Item = Refusal> {
    let one_address = config.control_listen.filter(|address| excludes(*address, config.listen)).map(|address| {
        let error = BrokerError::OneAddress { address, listen: config.listen };
        Refusal {
            setting: Setting::ControlListen,
            message: format!("{error}, unless a service manager passes the sockets"),
        }
    });
    one_address.into_iter().chain(directories::unwritable(config))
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
