//! Authentication and TLS setup from the configuration, and the SIGHUP reload of policy, keys and certificates.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;

use streamcast_auth::{AuthPolicyPaths, Authenticator};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::{EstablishedTlsSession, KernelTls, ReloadableTlsConfig, RustlsRecordLayer, TlsFiles};
use streamcast_shards::TlsMode;
use streamcast_sys::{BrokerTelemetry, PanicMonitor};

use super::error::BrokerError;
use crate::config::{BrokerConfig, ConfigFile, KernelTlsMode};

/// Builds the authenticator for `config`. With a registry but no policy, only loopback clients may use the control API.
/// Credential-checking threads call `init_thread` when they start.
pub(crate) fn open_authenticator(
    config: &BrokerConfig,
    init_thread: impl Fn() + Send + Clone + 'static,
    panic_monitor: &PanicMonitor,
) -> Result<Authenticator, BrokerError> {
    let sources = AuthPolicyPaths { policy: config.auth.policy.clone(), keys: config.auth.keys.clone() };
    if config.registry.is_some() && !sources.is_configured() {
        return Ok(Authenticator::public_with_local_control());
    }
    Ok(Authenticator::open(&sources, init_thread, panic_monitor)?)
}

/// Rejects non-loopback listen addresses unless a policy is configured or `--insecure` is set.
pub(crate) fn check_addresses(
    config: &BrokerConfig,
    addresses: impl Iterator<Item = SocketAddr>,
) -> Result<(), BrokerError> {
    let Some(address) = addresses.into_iter().find(|address| !address.ip().to_canonical().is_loopback()) else {
        return Ok(());
    };
    if !config.auth.is_enabled() && !config.insecure {
        return Err(BrokerError::NotLoopback { address });
    }
    if config.auth.is_enabled() && config.tls.cert.is_none() {
        tracing::warn!(%address, "credentials are sent in plaintext; set --tls-cert or use a TLS proxy");
    }
    Ok(())
}

/// Probes for kernel TLS (kTLS). Returns `None` if TLS or kTLS is disabled, or if the kernel lacks support.
pub(crate) fn probe_kernel_tls(config: &BrokerConfig) -> Option<KernelTls> {
    if config.tls.cert.is_none() || config.tls.kernel == KernelTlsMode::Off {
        return None;
    }
    match KernelTls::probe() {
        Ok(ktls) => {
            tracing::info!(ciphers = %ktls, "using kernel TLS for subscribers");
            Some(ktls)
        }
        Err(error) => {
            tracing::info!(%error, "kernel TLS is unavailable; using user-space TLS");
            None
        }
    }
}

/// Loads the TLS certificates, or returns `None` if TLS is disabled. `for_ktls` enables key export to kernel TLS.
pub(crate) fn load_certificates(
    config: &BrokerConfig,
    for_ktls: bool,
) -> Result<Option<ReloadableTlsConfig>, BrokerError> {
    let (Some(cert), Some(key)) = (&config.tls.cert, &config.tls.key) else { return Ok(None) };
    let files = TlsFiles { cert: cert.clone(), key: key.clone(), client_ca: config.tls.client_ca.clone() };
    Ok(Some(ReloadableTlsConfig::load(&files, for_ktls)?))
}

/// Chooses the TLS record layer of an upgraded WebSocket connection.
///
/// Subscribers use kernel TLS, because many of them receive the same bytes. Publishers stay in user space: they send
/// one record per frame and may update their keys after a few million records.
///
/// # Errors
/// Fails if the kernel accepted the keys of only one direction, which leaves the socket unusable.
pub(crate) fn tls_mode(
    kernel: Option<&KernelTls>,
    socket: &TcpStream,
    tls_session: Option<EstablishedTlsSession>,
    is_subscriber: bool,
) -> std::io::Result<TlsMode> {
    match (tls_session, kernel.filter(|_| is_subscriber)) {
        (None, _) => Ok(TlsMode::Plaintext),
        (Some(tls_session), Some(kernel)) => kernel.offload(socket, tls_session),
        (Some(tls_session), None) => Ok(RustlsRecordLayer::tls_mode(tls_session)),
    }
}

/// Whether SIGHUP has a policy or certificates to reload.
pub(crate) fn can_reload(authenticator: &Authenticator, certificates: &Option<ReloadableTlsConfig>) -> bool {
    authenticator.has_policy() || certificates.is_some()
}

/// Reloads on a new thread, so that a hung file system cannot block the caller. Reloads inline if no thread can be
/// spawned.
pub(crate) fn spawn_reload(
    authenticator: &Authenticator,
    certificates: &Option<ReloadableTlsConfig>,
    telemetry: &Arc<BrokerTelemetry>,
    file: Option<ConfigFile>,
    init_thread: impl FnOnce() + Send + 'static,
) -> Option<JoinHandle<()>> {
    let handles = (authenticator.clone(), certificates.clone(), Arc::clone(telemetry));
    let spawned = std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
        init_thread();
        reload(&handles.0, &handles.1, &handles.2);
        // Check whether the configuration file was edited only after the credentials are reloaded, so that a hung read
        // of that file cannot delay the reload.
        if let Some(file) = &file {
            warn_if_config_changed(file);
        }
    });
    spawned.inspect_err(|_| reload(authenticator, certificates, telemetry)).ok()
}

/// Warns if the configuration file was edited: SIGHUP does not apply it, which an operator might assume.
fn warn_if_config_changed(file: &ConfigFile) {
    if file.has_changed() {
        tracing::warn!(
            file = %file.path().display(),
            "the configuration file has changed; SIGHUP does not apply it, a restart does"
        );
    }
}

/// Reloads the policy and the certificates. A file that fails to load leaves its previous version in effect.
fn reload(authenticator: &Authenticator, certificates: &Option<ReloadableTlsConfig>, telemetry: &BrokerTelemetry) {
    // Mark the credential reload as unfinished before it begins, so that a reload that hangs shows up in the broker's
    // telemetry.
    telemetry.is_reload_unfinished.store(true, Relaxed);
    let policy = authenticator.reload();
    match &policy {
        Ok(()) if authenticator.has_policy() => tracing::info!(target: "audit", "policy reloaded"),
        Ok(()) => {}
        Err(error) => {
            tracing::error!(target: "audit", error = %error.coded(), help = error.help_text(), "cannot reload a policy or key file; its previous version stays in effect")
        }
    }
    let certificates = certificates.as_ref().map(ReloadableTlsConfig::reload);
    telemetry.is_reload_unfinished.store(policy.is_err() || matches!(certificates, Some(Err(_))), Relaxed);
    match certificates {
        None => {}
        Some(Ok(())) => tracing::info!(target: "audit", "certificates reloaded"),
        Some(Err(error)) => {
            tracing::error!(target: "audit", error = %error.coded(), help = error.help_text(), "cannot reload the certificates; the previous ones stay in effect");
        }
    }
}
