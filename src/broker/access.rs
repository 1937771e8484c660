//! Who is let in: the gate of a configuration, and reading its files again.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;

use streamcast_auth::{Gate, PolicySources};
use streamcast_session::tls::{Certificates, Handshaken, KernelTls, Record, TlsFiles};
use streamcast_shards::Encryption;
use streamcast_sys::telemetry::{Telemetry, Vitals};

use super::error::BrokerError;
use crate::config::{Config, ConfigFile, KernelUse};

/// The gate that a configuration asks for. A registry without a policy is this very host's to manage. It checks
/// credentials on threads that call `settle` first.
pub(super) fn gate(
    config: &Config,
    settle: impl Fn() + Send + Clone + 'static,
    vitals: &Vitals,
) -> Result<Gate, BrokerError> {
    let sources = PolicySources { policy: config.auth.policy.clone(), keys: config.auth.keys.clone() };
    if config.registry.is_some() && !sources.any() {
        return Ok(Gate::public_with_local_control());
    }
    Ok(Gate::open(&sources, settle, vitals)?)
}

/// Whether these addresses may be served: beyond this host only with a policy, or when somebody has said that none is
/// wanted.
pub(super) fn check_addresses(config: &Config, addresses: impl Iterator<Item = SocketAddr>) -> Result<(), BrokerError> {
    let Some(address) = addresses.into_iter().find(|address| !address.ip().to_canonical().is_loopback()) else {
        return Ok(());
    };
    if !config.auth.any() && !config.insecure {
        return Err(BrokerError::NotLoopback { address });
    }
    if config.auth.any() && config.tls.cert.is_none() {
        tracing::warn!(%address, "passwords and keys cross the network in clear: give --tls-cert, or put a TLS proxy in front");
    }
    Ok(())
}

/// The kernel as the one that makes records, if a configuration wants TLS and that, and the kernel can.
pub(super) fn kernel(config: &Config) -> Option<KernelTls> {
    if config.tls.cert.is_none() || config.tls.kernel == KernelUse::Off {
        return None;
    }
    match KernelTls::probe() {
        Ok(kernel) => {
            tracing::info!(known = %kernel, "the kernel makes the records of readers");
            Some(kernel)
        }
        Err(error) => {
            tracing::info!(%error, "shards make the records of TLS");
            None
        }
    }
}

/// The certificates of a configuration, if it wants TLS; `for_kernel` if that is to make records.
pub(super) fn certificates(config: &Config, for_kernel: bool) -> Result<Option<Certificates>, BrokerError> {
    let (Some(cert), Some(key)) = (&config.tls.cert, &config.tls.key) else { return Ok(None) };
    let files = TlsFiles { cert: cert.clone(), key: key.clone(), client_ca: config.tls.client_ca.clone() };
    Ok(Some(Certificates::load(&files, for_kernel)?))
}

/// How a connection that has become a WebSocket goes on. The kernel gets the keys of those that read: they are many and get the
/// same bytes. Those that publish send a record for each frame, and may change their keys after some millions.
///
/// # Errors
/// When the kernel has taken one half of the keys, and not the other.
pub(super) fn encryption(
    kernel: Option<&KernelTls>,
    socket: &TcpStream,
    handshaken: Option<Handshaken>,
    reads: bool,
) -> std::io::Result<Encryption> {
    match (handshaken, kernel.filter(|_| reads)) {
        (None, _) => Ok(Encryption::Clear),
        (Some(handshaken), Some(kernel)) => kernel.take_over(socket, handshaken),
        (Some(handshaken), None) => Ok(Record::encryption(handshaken)),
    }
}

/// Whether there is anything to read again.
pub(super) fn can_reload(gate: &Gate, certificates: &Option<Certificates>) -> bool {
    gate.has_policy() || certificates.is_some()
}

/// Reloads on a thread that calls `settle` first, and which a directory that hangs may keep; on this one if there is no other.
pub(super) fn begin_reload(
    gate: &Gate,
    certificates: &Option<Certificates>,
    telemetry: &Arc<Telemetry>,
    file: Option<ConfigFile>,
    settle: impl FnOnce() + Send + 'static,
) -> Option<JoinHandle<()>> {
    let given = (gate.clone(), certificates.clone(), Arc::clone(telemetry));
    let begun = std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
        settle();
        reload(&given.0, &given.1, &given.2);
        // Last, for its directory may hang.
        if let Some(file) = &file {
            warn_of_change(file);
        }
    });
    begun.inspect_err(|_| reload(gate, certificates, telemetry)).ok()
}

/// Whoever has edited the configuration may think that a reload has put that in force.
fn warn_of_change(file: &ConfigFile) {
    if file.has_changed() {
        tracing::warn!(
            file = %file.path().display(),
            "the configuration file has changed since the start; SIGHUP does not put that in force, a restart does"
        );
    }
}

/// Reads policy and certificates again; what cannot be read leaves the old in force.
fn reload(gate: &Gate, certificates: &Option<Certificates>, telemetry: &Telemetry) {
    // It may hang.
    telemetry.is_reload_unfinished.store(true, Relaxed);
    let policy = gate.reload();
    match &policy {
        Ok(()) if gate.has_policy() => tracing::info!(target: "audit", "the policy was read again"),
        Ok(()) => {}
        Err(error) => {
            tracing::error!(target: "audit", %error, "a file of the policy cannot be read; the one from before stays, and the other counts as it is now")
        }
    }
    let certificates = certificates.as_ref().map(Certificates::reload);
    telemetry.is_reload_unfinished.store(policy.is_err() || matches!(certificates, Some(Err(_))), Relaxed);
    match certificates {
        None => {}
        Some(Ok(())) => tracing::info!(target: "audit", "the certificates were read again"),
        Some(Err(error)) => {
            tracing::error!(target: "audit", %error, "the certificates cannot be read; those from before stay");
        }
    }
}
