//! Service manager notifications (sd_notify(3)).

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use sd_notify::NotifyState;

/// Sends `state` to `$NOTIFY_SOCKET` if that is set. A failure does not affect the broker.
pub(crate) fn notify(state: NotifyState<'_>) {
    let socket = std::env::var("NOTIFY_SOCKET").unwrap_or_default();
    let sent = match socket.strip_prefix('@') {
        Some(name) => notify_abstract(name, &state),
        None => sd_notify::notify(&[state]),
    };
    if let Err(error) = sent {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}

/// Sends a systemd notification to a Unix socket in the abstract namespace, which the `sd-notify` crate does not
/// support.
fn notify_abstract(name: &str, state: &NotifyState<'_>) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(name)?;
    UnixDatagram::unbound()?.send_to_addr(state.to_string().as_bytes(), &address).map(drop)
}
