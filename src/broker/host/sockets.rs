//! The broker's sockets. Addresses are bound first, so that a conflict leaves the data root untouched; `listen` is
//! called only when the broker is ready to serve.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use streamcast_config::BrokerConfig;
use streamcast_shards::{BoundListeners, ListenError, bind_listeners, inherited_listeners};

use super::unix_socket::UnixSocketListener;
use crate::broker::error::BrokerError;
use crate::broker::preflight::addresses_conflict;
use crate::broker::security;

/// Roles of the listeners in the handover list of an upgrade.
const BOUND_ROLE: &str = "listener";
const ACTIVATED_ROLE: &str = "activated_listener";
const CONTROL_ROLE: &str = "control_listener";
const UNIX_ROLE: &str = "unix_listener";

/// Sockets that are bound or inherited, before the broker accepts connections.
pub(crate) struct BoundSockets {
    /// The distinct addresses on which streams are served; never empty.
    pub(crate) addresses: Vec<SocketAddr>,
    origin: InheritedOrBoundListeners,
    control: Option<(SocketAddr, InheritedOrBoundListeners)>,
    /// The Unix socket from before a restart. A new one is bound only when it can listen, because another broker would
    /// take a socket that refuses connections for a stale one.
    unix: Option<Arc<UnixSocketListener>>,
}

enum InheritedOrBoundListeners {
    /// Listening sockets inherited through systemd socket activation; they stay open after the broker exits.
    Inherited(Vec<TcpListener>),
    /// Listening sockets from before a restart in this process.
    Retained(Vec<TcpListener>),
    Bound(BoundListeners),
}

impl InheritedOrBoundListeners {
    fn listen(self) -> Result<Vec<TcpListener>, ListenError> {
        match self {
            Self::Inherited(listeners) | Self::Retained(listeners) => Ok(listeners),
            Self::Bound(bound) => bound.listen(),
        }
    }
}

/// Duplicates of a broker's listening sockets. They keep accept queues open while the broker restarts.
pub(crate) struct RetainedListeners {
    addresses: Vec<SocketAddr>,
    main: Vec<TcpListener>,
    control: Option<(SocketAddr, TcpListener)>,
    unix: Option<Arc<UnixSocketListener>>,
    are_inherited: bool,
}

impl RetainedListeners {
    /// Returns every socket with its role, for the next program of this process.
    pub(crate) fn descriptors(&self) -> Vec<(&'static str, BorrowedFd<'_>)> {
        let Self { addresses: _, main, control, unix, are_inherited } = self;
        let role = if *are_inherited { ACTIVATED_ROLE } else { BOUND_ROLE };
        let control = control.iter().map(|(_, listener)| (CONTROL_ROLE, listener.as_fd()));
        let unix = unix.iter().map(|listener| (UNIX_ROLE, listener.as_fd()));
        main.iter().map(|listener| (role, listener.as_fd())).chain(control).chain(unix).collect()
    }

    /// Returns the listeners for streams, that of the control API, and the Unix socket.
    pub(crate) fn listeners(&self) -> (&[TcpListener], Option<&TcpListener>, Option<&UnixSocketListener>) {
        (&self.main, self.control.as_ref().map(|(_, listener)| listener), self.unix.as_deref())
    }

    /// The inverse of [`Self::descriptors`]. Descriptors of other roles are closed.
    ///
    /// # Errors
    /// Fails if there is no listener for streams, or a descriptor is not a socket.
    pub(crate) fn from_descriptors(descriptors: Vec<(String, OwnedFd)>) -> io::Result<Self> {
        let mut found =
            Self { addresses: Vec::new(), main: Vec::new(), control: None, unix: None, are_inherited: false };
        for (role, fd) in descriptors {
            match role.as_str() {
                BOUND_ROLE | ACTIVATED_ROLE => {
                    let listener = TcpListener::from(fd);
                    let address = listener.local_addr()?;
                    if !found.addresses.contains(&address) {
                        found.addresses.push(address);
                    }
                    found.main.push(listener);
                    found.are_inherited = role == ACTIVATED_ROLE;
                }
                CONTROL_ROLE => {
                    let listener = TcpListener::from(fd);
                    found.control = Some((listener.local_addr()?, listener));
                }
                UNIX_ROLE => found.unix = Some(Arc::new(UnixSocketListener::inherit(fd)?)),
                _ => {}
            }
        }
        if found.main.is_empty() { Err(io::Error::other("no listener")) } else { Ok(found) }
    }

    /// Returns the sockets for one start of the broker.
    ///
    /// # Errors
    /// Fails if no file descriptor is free.
    pub(crate) fn reopen(&self) -> Result<BoundSockets, BrokerError> {
        let main = self.main.iter().map(duplicate).collect::<Result<_, _>>()?;
        let control = self.control.as_ref().map(|(address, listener)| {
            Ok::<_, BrokerError>((*address, InheritedOrBoundListeners::Retained(vec![duplicate(listener)?])))
        });
        let origin = match self.are_inherited {
            true => InheritedOrBoundListeners::Inherited(main),
            false => InheritedOrBoundListeners::Retained(main),
        };
        Ok(BoundSockets {
            addresses: self.addresses.clone(),
            origin,
            control: control.transpose()?,
            unix: self.unix.clone(),
        })
    }
}

fn duplicate(listener: &TcpListener) -> Result<TcpListener, BrokerError> {
    let address = listener.local_addr().unwrap_or(([0; 4], 0).into());
    Ok(listener.try_clone().map_err(|source| ListenError::Io { address, source })?)
}

/// Listening sockets, ready to be handed to the shards and the HTTP server.
pub(crate) struct ListeningSockets {
    /// The TCP listeners of each shard thread: at least one, and more if systemd passed more sockets than there are
    /// shards.
    pub(crate) shards: Vec<Vec<TcpListener>>,
    /// The control API's listener, if it has a separate address.
    pub(crate) control: Option<TcpListener>,
    /// The Unix socket for clients, if one is configured.
    pub(crate) unix: Option<Arc<UnixSocketListener>>,
    /// Whether the listeners come from socket activation, where pending connections wait for the next broker process.
    pub(crate) are_inherited: bool,
}

impl ListeningSockets {
    /// Duplicates the sockets, which have the given addresses.
    ///
    /// # Errors
    /// Fails if no file descriptor is free.
    pub(crate) fn retain(
        &self,
        addresses: &[SocketAddr],
        control: Option<SocketAddr>,
    ) -> Result<RetainedListeners, BrokerError> {
        Ok(RetainedListeners {
            addresses: addresses.to_vec(),
            main: self.shards.iter().flatten().map(duplicate).collect::<Result<_, _>>()?,
            control: control.zip(self.control.as_ref().map(duplicate).transpose()?),
            unix: self.unix.clone(),
            are_inherited: self.are_inherited,
        })
    }
}

impl BoundSockets {
    /// Adopts the sockets passed by a service manager if `may_inherit`, or binds the configured address.
    ///
    /// # Errors
    /// Fails if an address is in use, or is not loopback and there is no policy.
    pub(crate) fn open(config: &BrokerConfig, shards: usize, may_inherit: bool) -> Result<Self, BrokerError> {
        let mut addresses = Vec::new();
        let origin = match may_inherit.then(|| inherited_listeners(shards)).flatten() {
            Some(inherited) => {
                let listeners = inherited?;
                for listener in &listeners {
                    let refused = |source| ListenError::Io { address: config.listen, source };
                    let address = listener.local_addr().map_err(refused)?;
                    if !addresses.contains(&address) {
                        addresses.push(address);
                    }
                }
                InheritedOrBoundListeners::Inherited(listeners)
            }
            None => {
                let bound = bind_listeners(config.listen, shards)?;
                addresses.push(bound.address());
                InheritedOrBoundListeners::Bound(bound)
            }
        };
        security::check_addresses(config, addresses.iter().copied().chain(config.control_listen))?;
        if let Some(address) = config.control_listen
            && let Some(listen) = addresses.iter().copied().find(|listen| addresses_conflict(address, *listen))
        {
            return Err(BrokerError::AddressConflict { address, listen });
        }
        let control = config.control_listen.map(|address| bind_listeners(address, 1)).transpose();
        let control = control.map_err(BrokerError::ControlAddress)?;
        let control = control.map(|it| (it.address(), InheritedOrBoundListeners::Bound(it)));
        config.unix_socket.as_deref().map(UnixSocketListener::check).transpose()?;
        Ok(Self { addresses, origin, control, unix: None })
    }

    /// The control API's address, if it has a separate one.
    pub(crate) fn control_address(&self) -> Option<SocketAddr> {
        self.control.as_ref().map(|(address, _)| *address)
    }

    /// Starts listening. New connections wait in the accept queue from here on.
    ///
    /// # Errors
    /// Fails if another process began to listen on the address first.
    pub(crate) fn listen(self, config: &BrokerConfig, shards: usize) -> Result<ListeningSockets, BrokerError> {
        let are_inherited = matches!(self.origin, InheritedOrBoundListeners::Inherited(_));
        let unix = match (self.unix, &config.unix_socket) {
            (None, Some(path)) => Some(Arc::new(UnixSocketListener::listen(path, config.unix_socket_mode)?)),
            (retained, _) => retained,
        };
        let listeners = self.origin.listen()?;
        let control = self.control.map(|(_, it)| it.listen()).transpose().map_err(BrokerError::ControlAddress)?;
        Ok(ListeningSockets {
            shards: distribute(listeners, shards),
            control: control.and_then(|mut one| one.pop()),
            unix,
            are_inherited,
        })
    }
}

/// Listens on `postgres_listen`, if it is set. The socket is not kept over a restart, which closes all sessions anyway.
///
/// # Errors
/// Fails if the address is in use, also by one of `own`, or is not loopback and there is no policy.
pub(crate) fn listen_for_postgres(
    config: &BrokerConfig,
    own: &BoundSockets,
) -> Result<Option<(SocketAddr, TcpListener)>, BrokerError> {
    let Some(address) = config.postgres_listen else { return Ok(None) };
    security::check_addresses(config, [address].into_iter())?;
    // The broker's own sockets share their addresses, so the kernel would not refuse this one.
    if own.addresses.iter().copied().chain(own.control_address()).any(|other| addresses_conflict(address, other)) {
        return Err(BrokerError::PostgresAddress(ListenError::Io { address, source: io::ErrorKind::AddrInUse.into() }));
    }
    let bound = bind_listeners(address, 1).map_err(BrokerError::PostgresAddress)?;
    let address = bound.address();
    Ok(bound.listen().map_err(BrokerError::PostgresAddress)?.pop().map(|listener| (address, listener)))
}

/// Distributes listeners over the shards round-robin.
fn distribute<T>(listeners: Vec<T>, shards: usize) -> Vec<Vec<T>> {
    let mut distribute: Vec<Vec<T>> = (0..shards).map(|_| Vec::new()).collect();
    for (index, listener) in listeners.into_iter().enumerate() {
        distribute[index % shards].push(listener);
    }
    distribute
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_are_distributed_round_robin() {
        assert_eq!(distribute(vec![1, 2, 3], 1), [vec![1, 2, 3]]);
        assert_eq!(distribute(vec![1, 2, 3], 2), [vec![1, 3], vec![2]]);
        assert_eq!(distribute(vec![1, 2, 3], 3), [[1], [2], [3]]);
    }
}
