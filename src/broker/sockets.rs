//! Where a broker listens. Its addresses are taken first of all, so that a start which is refused for want of one leaves the
//! data root as it was; it listens when it is about to serve.

use std::net::{SocketAddr, TcpListener};

use streamcast_shards::listen::{self, Bound, ListenError};

use super::access;
use super::check::excludes;
use super::error::BrokerError;
use crate::config::Config;

/// Addresses that are taken.
pub(super) struct Sockets {
    /// Where streams are served, each address once. There is one at least.
    pub(super) addresses: Vec<SocketAddr>,
    served: Served,
    control: Option<Bound>,
}

enum Served {
    /// Listeners of a service manager, which stay when the broker ends.
    Passed(Vec<TcpListener>),
    Bound(Bound),
}

/// Listeners that nobody accepts from yet.
pub(super) struct Listening {
    /// Those of each shard: one at least, and more where a service manager has passed more than there are shards.
    pub(super) shards: Vec<Vec<TcpListener>>,
    /// That of the control API, if it has an address of its own.
    pub(super) control: Option<TcpListener>,
    /// Whether those of the shards are a service manager's, where callers wait for the next broker.
    pub(super) are_passed: bool,
}

impl Sockets {
    /// Takes over what a service manager has passed, or the address that the configuration says.
    ///
    /// # Errors
    /// When an address is in use, or may not be served.
    pub(super) fn open(config: &Config, shards: usize) -> Result<Self, BrokerError> {
        let mut addresses = Vec::new();
        let served = match listen::inherited(shards) {
            Some(inherited) => {
                let listeners = inherited?;
                for listener in &listeners {
                    let refused = |source| ListenError::Refused { address: config.listen, source };
                    let address = listener.local_addr().map_err(refused)?;
                    if !addresses.contains(&address) {
                        addresses.push(address);
                    }
                }
                Served::Passed(listeners)
            }
            None => {
                let bound = listen::bind(config.listen, shards)?;
                addresses.push(bound.address());
                Served::Bound(bound)
            }
        };
        access::check_addresses(config, addresses.iter().copied().chain(config.control_listen))?;
        if let Some(address) = config.control_listen
            && let Some(listen) = addresses.iter().copied().find(|listen| excludes(address, *listen))
        {
            return Err(BrokerError::OneAddress { address, listen });
        }
        let control = config.control_listen.map(|address| listen::bind(address, 1)).transpose();
        Ok(Self { addresses, served, control: control.map_err(BrokerError::ControlAddress)? })
    }

    /// Where the control API has an address of its own.
    pub(super) fn control_address(&self) -> Option<SocketAddr> {
        self.control.as_ref().map(Bound::address)
    }

    /// Listens: who connects from here on waits until he is accepted.
    ///
    /// # Errors
    /// When somebody else was faster.
    pub(super) fn listen(self, shards: usize) -> Result<Listening, BrokerError> {
        let are_passed = matches!(self.served, Served::Passed(_));
        let listeners = match self.served {
            Served::Passed(listeners) => listeners,
            Served::Bound(bound) => bound.listen()?,
        };
        let control = self.control.map(Bound::listen).transpose().map_err(BrokerError::ControlAddress)?;
        Ok(Listening { shards: divided(listeners, shards), control: control.and_then(|mut one| one.pop()), are_passed })
    }
}

/// Deals listeners out, one after the other.
fn divided<T>(listeners: Vec<T>, shards: usize) -> Vec<Vec<T>> {
    let mut divided: Vec<Vec<T>> = (0..shards).map(|_| Vec::new()).collect();
    for (index, listener) in listeners.into_iter().enumerate() {
        divided[index % shards].push(listener);
    }
    divided
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listener_has_a_shard_and_every_shard_a_listener() {
        assert_eq!(divided(vec![1, 2, 3], 1), [vec![1, 2, 3]]);
        assert_eq!(divided(vec![1, 2, 3], 2), [vec![1, 3], vec![2]]);
        assert_eq!(divided(vec![1, 2, 3], 3), [[1], [2], [3]]);
    }
}
